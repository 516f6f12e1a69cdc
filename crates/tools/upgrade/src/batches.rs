//! Decides which machines restart together. Such a set is a batch.
//!
//! A server is always alone. Agents are divided by three rules:
//!
//! - A batch has no more agents of one kind than have passed before it, or one if none has. So a release that fails on
//!   a kind of machine, such as arm64 with the Debian package, is found by one agent.
//! - A batch is no larger than [`Scale::batch_max`].
//! - A batch has at most half of the machines that serve one address, unless only one does.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::discovery::v1::EndpointSlice;

use crate::machine::Machine;
use crate::scale::Scale;

const SERVICE_LABEL: &str = "kubernetes.io/service-name";
const EXCLUDED_LABEL: &str = "node.kubernetes.io/exclude-from-external-load-balancers";

/// The sets of machines that stand in for each other, because they serve one address.
#[derive(Clone, Debug, Default)]
pub struct ServingSets {
    /// For each set, how many of its machines may restart together.
    limits: Vec<usize>,
    /// For each machine, the indexes of its sets.
    by_machine: BTreeMap<String, Vec<usize>>,
}

impl ServingSets {
    /// There is a set for each Service, with the nodes of its ready pods, and one of the nodes that load balancers use.
    pub fn new(nodes: &[Node], slices: &[EndpointSlice]) -> ServingSets {
        let mut services: BTreeMap<_, BTreeSet<&str>> = BTreeMap::new();
        for slice in slices {
            let service = slice.metadata.labels.as_ref().and_then(|labels| labels.get(SERVICE_LABEL));
            let ready = slice.endpoints.iter().flatten().filter(|endpoint| {
                endpoint.conditions.as_ref().and_then(|conditions| conditions.ready) != Some(false)
            });
            let set = services.entry((&slice.metadata.namespace, service)).or_default();
            set.extend(ready.filter_map(|endpoint| endpoint.node_name.as_deref()));
        }

        let entries = nodes.iter().filter(|node| is_ready(node)).map(|node| &node.metadata);
        let entries = entries
            .filter(|node| !node.labels.as_ref().is_some_and(|labels| labels.contains_key(EXCLUDED_LABEL)))
            .filter_map(|node| node.name.as_deref());

        let distinct: BTreeSet<_> = services.into_values().chain([entries.collect()]).collect();
        let mut sets = ServingSets::default();
        for set in distinct.into_iter().filter(|set| set.len() > 1) {
            for &name in &set {
                sets.by_machine.entry(name.to_owned()).or_default().push(sets.limits.len());
            }
            sets.limits.push(set.len() / 2);
        }
        sets
    }

    fn of(&self, machine: &Machine) -> &[usize] {
        self.by_machine.get(&machine.name).map_or(&[], Vec::as_slice)
    }
}

/// Whether the node's condition `Ready` is true.
pub fn is_ready(node: &Node) -> bool {
    let mut conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True")
}

/// Divides machines into batches. Agents may overtake each other, but never a server.
pub fn split<'a>(machines: &[&'a Machine], scale: Scale, sets: &ServingSets) -> Vec<Vec<&'a Machine>> {
    let mut batches = Vec::new();
    for run in machines.chunk_by(|one, next| !one.is_server() && !next.is_server()) {
        let mut waiting = run.to_vec();
        let mut passed = BTreeMap::new();
        while !waiting.is_empty() {
            let batch = take_batch(&mut waiting, &passed, scale.batch_max(), sets);
            for machine in &batch {
                *passed.entry(kind(machine)).or_default() += 1;
            }
            batches.push(batch);
        }
    }
    batches
}

/// A machine's architecture and file. The file tells how the release is installed.
type Kind<'a> = Option<(&'a str, &'a str)>;

fn kind(machine: &Machine) -> Kind<'_> {
    machine.change.as_ref().map(|change| (change.architecture.as_str(), change.file.as_str()))
}

/// Removes the next batch from `waiting`. It always has the first machine.
fn take_batch<'a>(
    waiting: &mut Vec<&'a Machine>,
    passed: &BTreeMap<Kind<'a>, usize>,
    size_max: usize,
    sets: &ServingSets,
) -> Vec<&'a Machine> {
    let mut batch = Vec::new();
    let mut taken_of_kind: BTreeMap<Kind<'a>, usize> = BTreeMap::new();
    let mut room_in_set = sets.limits.clone();

    waiting.retain(|&machine| {
        let taken = taken_of_kind.entry(kind(machine)).or_default();
        let fits = batch.len() < size_max
            && *taken < passed.get(&kind(machine)).copied().unwrap_or(1)
            && sets.of(machine).iter().all(|&set| room_in_set[set] > 0);
        if fits {
            *taken += 1;
            sets.of(machine).iter().for_each(|&set| room_in_set[set] -= 1);
            batch.push(machine);
        }
        !fits
    });
    batch
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::fake::machines;

    fn names(machines: &[Machine], sets: &ServingSets) -> Vec<Vec<String>> {
        let batches = split(&machines.iter().collect::<Vec<_>>(), Scale::of(machines), sets);
        batches.iter().map(|batch| batch.iter().map(|machine| machine.name.clone()).collect()).collect()
    }

    /// The most machines of `set` that one batch has.
    fn most_together(batches: &[Vec<String>], set: &[&str]) -> usize {
        let counts =
            batches.iter().map(|batch| batch.iter().filter(|name| set.contains(&name.as_str())).count());
        counts.max().unwrap()
    }

    fn slice(service: &str, nodes: &[&str], is_ready: bool) -> EndpointSlice {
        let endpoints: Vec<_> = nodes
            .iter()
            .map(|node| json!({"addresses": [], "nodeName": node, "conditions": {"ready": is_ready}}))
            .collect();
        let metadata = json!({"namespace": "shop", "labels": {SERVICE_LABEL: service}});
        client::view(&json!({"metadata": metadata, "addressType": "IPv4", "endpoints": endpoints})).unwrap()
    }

    #[test]
    fn servers_and_small_clusters_go_one_by_one_and_other_batches_double_up_to_a_tenth() {
        for (servers, agents, want) in [
            (1, 0, vec![1]),
            (1, 4, vec![1; 5]),
            (7, 0, vec![1; 7]),
            (1, 5, vec![1, 1, 1, 2, 1]),
            (3, 47, [vec![1, 1, 1, 1, 1, 2, 4], vec![5; 7], vec![4]].concat()),
            (3, 497, [vec![1, 1, 1, 1, 1, 2, 4, 8, 16, 32], vec![50; 8], vec![33]].concat()),
        ] {
            let machines = machines(servers, agents);
            let batches = names(&machines, &ServingSets::default());

            assert_eq!(batches.iter().map(Vec::len).collect::<Vec<_>>(), want, "{servers} + {agents}");
            assert!(batches.concat().iter().eq(machines.iter().map(|machine| &machine.name)));
        }
    }

    #[test]
    fn skipped_machines_make_no_batch_larger() {
        let mut machines = machines(1, 99);
        machines[5..].iter_mut().for_each(|machine| machine.is_skipped = true);
        assert_eq!(Scale::of(&machines).batch_max(), 1);
    }

    #[test]
    fn the_first_agent_of_each_kind_passes_before_a_second_one_begins() {
        let mut machines = machines(1, 99);
        for machine in &mut machines[60..80] {
            machine.change.as_mut().unwrap().architecture = "arm64".into();
        }
        for machine in &mut machines[80..] {
            machine.change.as_mut().unwrap().file = "isopod.tar.gz".into();
        }

        let batches = names(&machines, &ServingSets::default());
        assert_eq!(batches[1], ["a001", "a060", "a080"]);
        assert_eq!(batches[2], ["a002", "a061", "a081"]);
        assert_eq!(batches.concat().len(), 100);
    }

    #[test]
    fn a_batch_leaves_half_of_the_machines_that_serve_an_address() {
        let pair = ["a050", "a051"];
        let five = ["a060", "a061", "a062", "a063", "a064"];
        let entries = ["a070", "a071"];
        let slices = [
            slice("in-two-slices", &pair[..1], true),
            slice("in-two-slices", &pair[1..], true),
            slice("in-two-slices", &["a001", "a002"], false),
            slice("five", &five, true),
            slice("alone", &["a090"], true),
        ];

        let machines = machines(1, 99);
        let nodes = machines.iter().map(|Machine { name, .. }| {
            let labels =
                if entries.contains(&name.as_str()) { json!({}) } else { json!({EXCLUDED_LABEL: ""}) };
            let status = json!({"conditions": [{"type": "Ready", "status": "True"}]});
            client::view(&json!({"metadata": {"name": name, "labels": labels}, "status": status})).unwrap()
        });
        let batches = names(&machines, &ServingSets::new(&nodes.collect::<Vec<Node>>(), &slices));

        assert_eq!([&pair[..], &five, &entries].map(|set| most_together(&batches, set)), [1, 2, 1]);
        assert_eq!(batches.concat().len(), 100);
    }
}
