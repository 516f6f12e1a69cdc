//! Checks what became of objects that were brought back: whether claims have their volumes, and workloads are ready.

use std::time::{Duration, Instant};

use client::{ApiError, JsonApi, view};
use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, StatefulSet};
use k8s_openapi::api::batch::v1::Job;
use serde_json::Value;
use terminal::command;

use crate::advice;
use crate::object::{Id, JOB, POD, STATEFUL_SET, kind};
use crate::recreate::select::is_finished_job;
use crate::typed::{Claim, Pod};

const BINDING_TIMEOUT: Duration = Duration::from_secs(120);
/// A container without a probe is ready for a moment even if it fails at once.
const STEADY_FOR: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Waits until the claims are bound to the volumes that they name. Returns those that are not.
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

/// Whether `live` has the volume that `claim` names, and is not about to lose it.
pub(crate) fn is_bound(claim: &Claim, live: &Claim) -> bool {
    live.phase() == "Bound" && live.volume_name() == claim.volume_name() && !live.is_terminating()
}

#[derive(Debug, Default)]
pub struct Readiness {
    pub ready: usize,
    pub unready: Vec<Id>,
}

impl Readiness {
    pub fn lines(&self) -> Vec<String> {
        let ready = (self.ready > 0).then(|| format!("Ready: {}", terminal::count(self.ready, "workload")));
        let describe = |id: &Id| {
            format!("Not ready: {id}. See {}", advice::isopod(command!("why -n", id.namespace, id)))
        };
        ready.into_iter().chain(self.unready.iter().map(describe)).collect()
    }
}

/// Waits for at most `limit` until the workloads among `objects` are ready.
pub async fn await_readiness(
    api: &JsonApi,
    objects: &[Value],
    limit: Duration,
) -> Result<Readiness, ApiError> {
    let workloads: Vec<&Value> =
        objects.iter().filter(|object| keeps_pods(object) && !is_finished_job(object)).collect();
    let began = Instant::now();
    let mut last_unready = began;

    loop {
        let mut readiness = Readiness::default();
        for workload in &workloads {
            match api.live(workload).await?.as_ref().map(is_ready).transpose()? {
                Some(true) => readiness.ready += 1,
                _ => readiness.unready.push(Id::of(workload)),
            }
        }

        if !readiness.unready.is_empty() {
            last_unready = Instant::now();
        }
        if workloads.is_empty() || last_unready.elapsed() >= STEADY_FOR || began.elapsed() >= limit {
            return Ok(readiness);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Whether the object keeps pods running, or is a pod.
pub(crate) fn keeps_pods(object: &Value) -> bool {
    match kind(object) {
        ("apps", "Deployment" | "StatefulSet" | "DaemonSet") | POD => true,
        JOB => object["spec"]["suspend"] != true,
        _ => false,
    }
}

/// Whether the object has pods, now or on occasion.
pub(crate) fn is_workload(object: &Value) -> bool {
    keeps_pods(object) || kind(object).0 == "batch"
}

/// How many pods of an earlier revision the strategy leaves on purpose.
pub(crate) fn spared_pods(set: &StatefulSet) -> i32 {
    match &set.spec.update_strategy {
        Some(strategy) if strategy.type_.as_deref() == Some("OnDelete") => i32::MAX,
        strategy => strategy.as_ref().and_then(|own| own.rolling_update.as_ref()?.partition).unwrap_or(0),
    }
}

/// Whether all pods of a workload are ready, and none of a replaced version is left.
fn is_ready(workload: &Value) -> Result<bool, ApiError> {
    Ok(match kind(workload) {
        ("apps", "Deployment") => {
            let Deployment { metadata, spec, status } = view(workload)?;
            let status = status.unwrap_or_default();
            let counts = [status.replicas, status.ready_replicas, status.updated_replicas];
            status.observed_generation >= metadata.generation
                && counts.map(Option::unwrap_or_default) == [spec.replicas.unwrap_or(1); 3]
        }
        STATEFUL_SET => {
            let set: StatefulSet = view(workload)?;
            let status = set.status.clone().unwrap_or_default();
            let replicas = set.spec.replicas.unwrap_or(1);
            status.observed_generation >= set.metadata.generation
                && [status.replicas, status.ready_replicas.unwrap_or(0)] == [replicas; 2]
                && status.updated_replicas.unwrap_or(0) >= replicas - spared_pods(&set)
        }
        ("apps", "DaemonSet") => {
            let DaemonSet { metadata, status, .. } = view(workload)?;
            let status = status.unwrap_or_default();
            let counts = [status.number_ready, status.updated_number_scheduled.unwrap_or(0)];
            status.observed_generation >= metadata.generation
                && counts == [status.desired_number_scheduled; 2]
        }
        JOB => {
            let Job { status, .. } = view(workload)?;
            status.is_some_and(|status| status.ready > Some(0) || status.completion_time.is_some())
        }
        _ => Pod::of(workload)?.is_some_and(|pod| pod.phase() == "Succeeded" || pod.is_ready()),
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::object::testing::{object, typed};

    #[test]
    fn a_claim_that_is_being_deleted_again_is_not_back() {
        let claim = json!({"spec": {"volumeName": "v"}, "status": {"phase": "Bound"}});
        let mut live = claim.clone();
        assert!(is_bound(&typed(claim.clone()), &typed(live.clone())));

        live["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z".into();
        assert!(!is_bound(&typed(claim), &typed(live)));
    }

    #[test]
    fn pods_of_the_replaced_version_do_not_make_a_workload_ready() {
        for (observed, replicas, ready, expected) in
            [(2, 1, 1, true), (1, 1, 1, false), (2, 2, 1, false), (2, 1, 0, false)]
        {
            let status = json!({"observedGeneration": observed, "replicas": replicas, "readyReplicas": ready, "updatedReplicas": 1});
            let web =
                object("apps/v1 Deployment web", json!({"metadata": {"generation": 2}, "status": status}));
            assert_eq!(is_ready(&web).ok(), Some(expected), "{web}");
        }
    }

    #[test]
    fn a_job_is_ready_while_it_runs_or_once_it_has_succeeded() {
        for (status, expected) in [
            (json!({"active": 1, "ready": 1}), true),
            (json!({"completionTime": "2026-01-01T00:00:00Z"}), true),
            (json!({"active": 1, "ready": 0}), false),
            (json!({"failed": 1}), false),
        ] {
            assert_eq!(is_ready(&object("batch/v1 Job bot", json!({"status": status}))).ok(), Some(expected));
        }
    }

    #[test]
    fn a_stateful_set_may_keep_old_pods_if_its_strategy_says_so() {
        for (strategy, expected) in [
            (json!({"type": "OnDelete"}), true),
            (json!({"rollingUpdate": {"partition": 1}}), true),
            (json!({}), false),
        ] {
            let fields =
                json!({"spec": {"updateStrategy": strategy}, "status": {"replicas": 1, "readyReplicas": 1}});
            assert_eq!(is_ready(&object("apps/v1 StatefulSet db", fields)).ok(), Some(expected));
        }
    }
}
