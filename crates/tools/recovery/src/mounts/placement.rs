//! Schedules a holder (the pod that mounts a volume for a command) like an application's pod that does not exist yet,
//! such as a StatefulSet's second replica. This matters because a new volume may be tied to its holder's node for good.
//! Pure.

use k8s_openapi::api::core::v1::{PodAffinityTerm, WeightedPodAffinityTerm};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;

use crate::rebind::obstacle;
use crate::typed::{Node, Pod};
use crate::volumes::{HOSTNAME, short_hash};

/// The label of a holder pod (which mounts a volume for a command) that identifies, by a hash of its name, the
/// application pod for which the holder stands in.
const POD: &str = "isopod.io/holder-for-pod";
/// The label of a holder pod (which mounts a volume for a command) that identifies, by a hash of its name, the workload
/// of the application pod for which the holder stands in.
const WORKLOAD: &str = "isopod.io/holder-for-workload";

/// Labels a holder pod (which mounts a volume for a command) with the application pod `user` that it stands in for, and
/// with that pod's workload. Other holders can then be scheduled in relation to this holder.
pub fn label(holder: &mut Pod, user: &Pod) {
    let workload = user.controller().map_or(user.name(), |owner| owner.name.as_str());
    let labels =
        [(POD, user.name()), (WORKLOAD, workload)].map(|(key, name)| (key.to_owned(), short_hash(&[name])));
    holder.edit(|pod| pod.metadata.labels.get_or_insert_default().extend(labels));
}

fn term(topology: &str, label_selector: Option<LabelSelector>) -> PodAffinityTerm {
    PodAffinityTerm { topology_key: topology.into(), label_selector, ..PodAffinityTerm::default() }
}

/// Gives a holder pod (which mounts a volume for a command) the scheduling rules of the application pod `user`. The
/// holder then runs with the holders of that pod's other volumes, preferably apart from other replicas, and on a node
/// that `user` may run on, if one of the `ready_nodes` is such a node. [`label`] must have been called first.
pub fn imitate(holder: &mut Pod, user: &Pod, ready_nodes: &[Node]) {
    let holders_with = |key: &str, topology: &str| {
        let labels = [(key.to_owned(), holder.label(key).unwrap_or_default().to_owned())];
        term(topology, Some(LabelSelector { match_labels: Some(labels.into()), match_expressions: None }))
    };
    let wanted = user.spec().affinity.clone().unwrap_or_default();
    let together = holders_with(POD, HOSTNAME);

    // These are only preferences, because the pod itself may appear first, and must not keep its holder away.
    let mut avoided = vec![holders_with(WORKLOAD, HOSTNAME)];
    let apart =
        wanted.pod_anti_affinity.and_then(|rules| rules.required_during_scheduling_ignored_during_execution);
    for rule in apart.into_iter().flatten() {
        avoided.extend([
            term(&rule.topology_key, rule.label_selector),
            holders_with(WORKLOAD, &rule.topology_key),
        ]);
    }
    let avoided = avoided
        .into_iter()
        .map(|pod_affinity_term| WeightedPodAffinityTerm { weight: 100, pod_affinity_term });

    holder.edit(|pod| {
        let spec = pod.spec.get_or_insert_default();
        let affinity = spec.affinity.get_or_insert_default();
        affinity.pod_affinity.get_or_insert_default().required_during_scheduling_ignored_during_execution =
            Some(vec![together]);
        affinity
            .pod_anti_affinity
            .get_or_insert_default()
            .preferred_during_scheduling_ignored_during_execution = Some(avoided.collect());

        // The stored rules may name only nodes that are lost.
        if ready_nodes.iter().any(|node| obstacle(user, node).is_none()) {
            affinity.node_affinity = wanted.node_affinity;
            spec.node_selector.clone_from(&user.spec().node_selector);
            spec.tolerations.clone_from(&user.spec().tolerations);
        }
    });
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::testing::typed;

    fn node(disk: &str) -> Node {
        typed(json!({"metadata": {"name": disk, "labels": {"disk": disk}}}))
    }

    fn holder_for(replica: &str, nodes: &[Node]) -> Pod {
        let user = json!({"metadata": {"name": replica, "ownerReferences": [{"name": "db", "controller": true}]},
            "spec": {"containers": [], "nodeSelector": {"disk": "fast"}}});
        let (mut holder, user) = (Pod::default(), typed(user));
        label(&mut holder, &user);
        imitate(&mut holder, &user, nodes);
        holder
    }

    #[test]
    fn a_volume_is_made_where_its_pod_may_run_unless_no_such_node_is_left() {
        let nodes = [node("slow"), node("fast")];
        let holder = holder_for("db-1", &nodes);

        assert!(obstacle(&holder, &nodes[0]).is_some() && obstacle(&holder, &nodes[1]).is_none());
        assert!(obstacle(&holder_for("db-1", &nodes[..1]), &nodes[0]).is_none());
    }

    #[test]
    fn the_volumes_of_a_replica_stay_together_and_avoid_those_of_other_replicas() {
        let [own, other] = ["db-1", "db-2"].map(|replica| Value::from(holder_for(replica, &[])));
        let selects = |term: &Value, holder: &Value| {
            let mut labels = term["labelSelector"]["matchLabels"].as_object().unwrap().iter();
            labels.all(|(key, value)| holder["metadata"]["labels"][key] == *value)
        };

        let affinity = &own["spec"]["affinity"];
        let together = &affinity["podAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"][0];
        assert!(selects(together, &own) && !selects(together, &other));
        let apart = &affinity["podAntiAffinity"]["preferredDuringSchedulingIgnoredDuringExecution"][0];
        assert!(selects(&apart["podAffinityTerm"], &other));
    }
}
