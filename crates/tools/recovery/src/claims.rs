//! The claims that a workload needs. Pure.

use api::value::Read;
use jiff::Timestamp;
use serde_json::Value;

use crate::object::{CLAIM, Id, STATEFUL_SET, created, kind, name, namespace};
use crate::references::pod_specs;

/// The most replicas of a StatefulSet for which claims are listed.
const REPLICAS_MAX: u64 = 1000;

/// A claim that the pods of a workload mount.
pub struct NeededClaim {
    pub id: Id,
    /// True if the claim belongs to a StatefulSet's replica that had a pod. If such a claim is missing, the StatefulSet
    /// creates an empty claim in its place.
    pub would_be_replaced: bool,
    /// When the workload was created.
    pub since: Timestamp,
}

/// The claims that the pods of a workload mount, whether or not they exist. For a StatefulSet, this includes each
/// replica's claims from the `volumeClaimTemplates`.
pub fn needed_claims(workload: &Value) -> Vec<NeededClaim> {
    let claim = |name: &str, would_be_replaced| NeededClaim {
        id: Id::new(CLAIM, namespace(workload), name),
        would_be_replaced,
        since: created(workload),
    };
    let spec = &workload["spec"];

    let mut claims: Vec<NeededClaim> = pod_specs(workload)
        .into_iter()
        .flat_map(|pod| pod.list("volumes"))
        .filter_map(|volume| Some(claim(volume["persistentVolumeClaim"]["claimName"].as_str()?, false)))
        .collect();

    if kind(workload) == STATEFUL_SET {
        let start = spec["ordinals"]["start"].as_u64().unwrap_or(0);
        let pods = workload["status"]["replicas"].as_u64().unwrap_or(0);
        for index in 0..spec["replicas"].as_u64().unwrap_or(1).min(REPLICAS_MAX) {
            for template in spec.list("volumeClaimTemplates") {
                claims.push(claim(
                    &format!("{}-{}-{}", name(template), name(workload), start + index),
                    index < pods,
                ));
            }
        }
    }
    claims
}
