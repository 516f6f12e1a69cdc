//! Decides which pods of a dead node get a spare. Pure.
//!
//! The node may only be cut off, with its pods still running. So a pod qualifies only if a second copy does no harm.
//! The pod is deleted once its spare is ready, which may cost no more than a restart of its containers.

use k8s_openapi::api::apps::v1::{Deployment, DeploymentStrategy, ReplicaSet};
use k8s_openapi::api::core::v1::{Node, Pod, PodSpec, Taint, Volume};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use pod_rules::placement;

pub const UNREACHABLE: &str = "node.kubernetes.io/unreachable";
const EFFECTS: [&str; 2] = ["NoSchedule", "NoExecute"];

/// Why a pod is left to Kubernetes' own timers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stays {
    NoReplicaSet,
    UnknownOwner,
    NoSurge,
    VolumeOrDevice,
    OwnToleration,
    NamedNode,
}

/// The objects that have the names of a pod's owners.
#[derive(Default)]
pub struct Owners {
    pub replica_set: Option<ReplicaSet>,
    pub deployment: Option<Deployment>,
}

pub fn controller(object: &ObjectMeta) -> Option<&OwnerReference> {
    object.owner_references.iter().flatten().find(|owner| owner.controller == Some(true))
}

fn controls(owner: &ObjectMeta, object: &ObjectMeta) -> bool {
    controller(object).is_some_and(|reference| Some(&reference.uid) == owner.uid.as_ref())
}

pub fn taints(node: &Node) -> &[Taint] {
    node.spec.as_ref().and_then(|spec| spec.taints.as_deref()).unwrap_or_default()
}

pub fn may_run_twice(pod: &Pod, owners: &Owners) -> Result<(), Stays> {
    let set = owners.replica_set.as_ref().filter(|set| controls(&set.metadata, &pod.metadata));
    let template = set.and_then(|set| set.spec.template.as_ref()?.spec.as_ref());
    let (Some(set), Some(template), Some(spec)) = (set, template, &pod.spec) else {
        return Err(Stays::NoReplicaSet);
    };

    if controller(&set.metadata).is_some() {
        let deployment = owners.deployment.as_ref().filter(|owner| controls(&owner.metadata, &set.metadata));
        let spec = &deployment.ok_or(Stays::UnknownOwner)?.spec;
        if spec.strategy.as_ref().is_some_and(forbids_surge) {
            return Err(Stays::NoSurge);
        }
    }

    if !spec.volumes.iter().flatten().all(is_reproducible) || !pod_rules::claims::entries(pod).is_empty() {
        return Err(Stays::VolumeOrDevice);
    }

    // Only the template shows the owner's choice: admission gives every pod a toleration, whose length is a flag.
    if tolerates_unreachable(template) {
        return Err(Stays::OwnToleration);
    }

    // The spare would bypass the scheduler, land on the dead node, and need a spare itself.
    if template.node_name.is_some() {
        return Err(Stays::NamedNode);
    }
    Ok(())
}

fn forbids_surge(strategy: &DeploymentStrategy) -> bool {
    let is_zero = |surge: &IntOrString| match surge {
        IntOrString::Int(pods) => *pods == 0,
        IntOrString::String(percent) => percent.trim_end_matches('%').parse::<u32>() == Ok(0),
    };
    let surge = strategy.rolling_update.as_ref().and_then(|update| update.max_surge.as_ref());
    strategy.type_.as_deref() == Some("Recreate") || surge.is_some_and(is_zero)
}

/// Whether a spare gets the same content. An `emptyDir` outlasts a restart of its containers, but not its pod.
fn is_reproducible(volume: &Volume) -> bool {
    volume.config_map.is_some()
        || volume.secret.is_some()
        || volume.projected.is_some()
        || volume.downward_api.is_some()
        || volume.image.is_some()
}

fn tolerates_unreachable(spec: &PodSpec) -> bool {
    let taints =
        EFFECTS.map(|effect| Taint { key: UNREACHABLE.into(), effect: effect.into(), ..Taint::default() });
    let mut tolerations = spec.tolerations.iter().flatten();
    tolerations.any(|toleration| taints.iter().any(|taint| placement::tolerates(toleration, taint)))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    fn toleration(seconds: u32) -> Value {
        json!([{"key": UNREACHABLE, "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": seconds}])
    }

    /// The verdict on a Deployment's plain pod, after one field of the objects was set.
    fn verdict(field: &str, value: Value) -> Option<Stays> {
        let owned_by =
            |uid: &str| json!([{"apiVersion": "", "kind": "", "name": "", "uid": uid, "controller": true}]);
        let mut objects = json!({
            "pod": {"metadata": {"ownerReferences": owned_by("set")},
                "spec": {"nodeName": "dead", "tolerations": toleration(300)}},
            "set": {"metadata": {"uid": "set", "ownerReferences": owned_by("deployment")},
                "spec": {"template": {"spec": {}}}},
            "deployment": {"metadata": {"uid": "deployment"}}});
        *field.split('.').fold(&mut objects, |object, key| &mut object[key]) = value;

        let owners = Owners {
            replica_set: from_value(objects["set"].take()).unwrap(),
            deployment: from_value(objects["deployment"].take()).unwrap(),
        };
        may_run_twice(&from_value(objects["pod"].take()).unwrap(), &owners).err()
    }

    #[test]
    fn only_volumes_that_a_pod_cannot_write_to_allow_a_spare() {
        for kind in ["configMap", "secret", "projected", "downwardAPI", "image"] {
            assert_eq!(verdict("pod.spec.volumes", json!([{kind: {}}])), None, "{kind}");
        }
        for kind in ["emptyDir", "persistentVolumeClaim", "hostPath", "nfs", "iscsi", "csi", "ephemeral"] {
            assert_eq!(
                verdict("pod.spec.volumes", json!([{kind: {}}])),
                Some(Stays::VolumeOrDevice),
                "{kind}"
            );
        }
    }

    #[test]
    fn owners_tolerations_and_placement_can_rule_out_a_spare() {
        for (field, value, want) in [
            ("set.metadata.ownerReferences", json!([]), None),
            ("pod.metadata.ownerReferences", json!([]), Some(Stays::NoReplicaSet)),
            ("set", Value::Null, Some(Stays::NoReplicaSet)),
            ("set.metadata.uid", json!("namesake"), Some(Stays::NoReplicaSet)),
            ("deployment", Value::Null, Some(Stays::UnknownOwner)),
            ("deployment.spec.strategy.type", json!("Recreate"), Some(Stays::NoSurge)),
            ("pod.spec.resourceClaims", json!([{"name": "gpu"}]), Some(Stays::VolumeOrDevice)),
            ("pod.spec.tolerations", toleration(120), None),
            ("pod.spec.tolerations", toleration(600), None),
            (
                "set.spec.template.spec.tolerations",
                json!([{"operator": "Exists"}]),
                Some(Stays::OwnToleration),
            ),
            ("set.spec.template.spec.tolerations", toleration(300), Some(Stays::OwnToleration)),
            ("set.spec.template.spec.tolerations", json!([{"key": "gpu", "operator": "Exists"}]), None),
            ("set.spec.template.spec.nodeName", json!("dead"), Some(Stays::NamedNode)),
            ("deployment.spec.strategy.rollingUpdate.maxSurge", json!(0), Some(Stays::NoSurge)),
            ("deployment.spec.strategy.rollingUpdate.maxSurge", json!("0%"), Some(Stays::NoSurge)),
            ("deployment.spec.strategy.rollingUpdate.maxSurge", json!("10%"), None),
        ] {
            assert_eq!(verdict(field, value.clone()), want, "{field}: {value}");
        }
    }
}
