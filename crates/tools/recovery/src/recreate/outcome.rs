//! Checks the outcome for restored objects, such as whether claims have their volumes.

use std::time::{Duration, Instant};

use client::{ApiError, JsonApi};
use k8s_openapi::api::apps::v1::StatefulSet;
use serde_json::Value;

use crate::object::{Id, JOB, POD, kind};
use crate::typed::Claim;

const BINDING_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Waits until the claims are bound to the volumes that they name. Returns the claims that are still unbound at the
/// timeout.
pub async fn await_binding(api: &JsonApi, claims: &[Claim]) -> Result<Vec<Id>, ApiError> {
    let began = Instant::now();
    let mut unbound = Vec::new();

    for claim in claims {
        let (namespace, name) = claim.key();
        while !api.find_object(Some(namespace), name).await?.is_some_and(|live| is_bound(claim, &live)) {
            if began.elapsed() > BINDING_TIMEOUT {
                unbound.push(Id::of(claim.json()));
                break;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
    Ok(unbound)
}

/// Whether the `live` claim is bound to the volume that `claim` names, and is not being deleted.
pub fn is_bound(claim: &Claim, live: &Claim) -> bool {
    live.phase() == "Bound" && live.volume_name() == claim.volume_name() && !live.is_terminating()
}

/// Whether the object is a pod, or of a kind that keeps pods running: a Deployment, a StatefulSet, a DaemonSet, or a
/// Job that is not suspended. The number of replicas does not matter.
pub fn keeps_pods(object: &Value) -> bool {
    match kind(object) {
        ("apps", "Deployment" | "StatefulSet" | "DaemonSet") | POD => true,
        JOB => object["spec"]["suspend"] != true,
        _ => false,
    }
}

/// Whether the object is a pod, a Deployment, a StatefulSet, a DaemonSet, a Job or a CronJob.
pub fn is_workload(object: &Value) -> bool {
    keeps_pods(object) || kind(object).0 == "batch"
}

/// How many of a StatefulSet's pods its update strategy deliberately leaves at an earlier revision: the partition, or
/// `i32::MAX` for `OnDelete`.
pub fn spared_pods(set: &StatefulSet) -> i32 {
    match &set.spec.update_strategy {
        Some(strategy) if strategy.type_.as_deref() == Some("OnDelete") => i32::MAX,
        strategy => strategy.as_ref().and_then(|own| own.rolling_update.as_ref()?.partition).unwrap_or(0),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing::typed;

    #[test]
    fn a_claim_that_is_being_deleted_again_is_not_back() {
        let claim = json!({"spec": {"volumeName": "v"}, "status": {"phase": "Bound"}});
        let mut live = claim.clone();
        assert!(is_bound(&typed(claim.clone()), &typed(live.clone())));

        live["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z".into();
        assert!(!is_bound(&typed(claim), &typed(live)));
    }
}
