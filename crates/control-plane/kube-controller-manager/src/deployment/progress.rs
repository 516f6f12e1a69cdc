//! A deployment's status and conditions. Pure.

use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{Deployment, DeploymentCondition, DeploymentStatus, ReplicaSet};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use super::math::Targets;
use super::replica_sets::{name, replicas};

pub(crate) const AVAILABLE: &str = "Available";
pub(crate) const PROGRESSING: &str = "Progressing";
pub(crate) const REPLICA_FAILURE: &str = "ReplicaFailure";
pub(crate) const NEW_SET_AVAILABLE: &str = "NewReplicaSetAvailable";
pub(crate) const TIMED_OUT: &str = "ProgressDeadlineExceeded";

pub(crate) fn condition<'a>(status: &'a DeploymentStatus, kind: &str) -> Option<&'a DeploymentCondition> {
    status.conditions.as_ref()?.iter().find(|c| c.type_.as_deref() == Some(kind))
}

pub(crate) fn new_condition(
    kind: &str,
    status: &str,
    reason: &str,
    message: impl Into<String>,
    now: Timestamp,
) -> DeploymentCondition {
    DeploymentCondition {
        type_: Some(kind.to_owned()),
        status: Some(status.to_owned()),
        reason: Some(reason.to_owned()),
        message: Some(message.into()),
        last_update_time: Some(Time(now)),
        last_transition_time: Some(Time(now)),
    }
}

/// Sets a condition, unless one with the same status and reason exists.
pub(crate) fn set_condition(status: &mut DeploymentStatus, mut condition: DeploymentCondition) {
    let conditions = status.conditions.get_or_insert_default();
    if let Some(old) = conditions.iter().find(|c| c.type_ == condition.type_) {
        if old.status == condition.status && old.reason == condition.reason {
            return;
        }
        if old.status == condition.status {
            condition.last_transition_time = old.last_transition_time.clone();
        }
    }
    conditions.retain(|c| c.type_ != condition.type_);
    conditions.push(condition);
}

pub(crate) fn remove_condition(status: &mut DeploymentStatus, kind: &str) {
    status.conditions.get_or_insert_default().retain(|c| c.type_.as_deref() != Some(kind));
}

/// The progress deadline, if any.
pub(crate) fn deadline(deployment: &Deployment) -> Option<Duration> {
    let seconds = deployment.spec.progress_deadline_seconds?;
    (seconds != i32::MAX).then(|| Duration::from_secs(seconds.max(0) as u64))
}

/// Counts over all sets, and the Available condition.
pub(crate) fn counts(
    deployment: &Deployment,
    all: &[&ReplicaSet],
    new: Option<&ReplicaSet>,
    now: Timestamp,
) -> DeploymentStatus {
    let sum = |f: fn(&k8s_openapi::api::apps::v1::ReplicaSetStatus) -> i32| -> i32 {
        all.iter().filter_map(|s| s.status.as_ref()).map(f).sum()
    };
    let available = sum(|s| s.available_replicas.unwrap_or(0));
    let wanted: i32 = all.iter().map(|s| replicas(s)).sum();
    let old = deployment.status.clone().unwrap_or_default();
    let mut status = DeploymentStatus {
        observed_generation: deployment.metadata.generation,
        replicas: Some(sum(|s| s.replicas)),
        updated_replicas: Some(new.and_then(|n| n.status.as_ref()).map_or(0, |s| s.replicas)),
        ready_replicas: Some(sum(|s| s.ready_replicas.unwrap_or(0))),
        available_replicas: Some(available),
        unavailable_replicas: Some((wanted - available).max(0)),
        terminating_replicas: Some(sum(|s| s.terminating_replicas.unwrap_or(0))),
        collision_count: old.collision_count,
        conditions: old.conditions,
    };
    let enough = available >= Targets::of(deployment).min_available();
    set_condition(
        &mut status,
        match enough {
            true => new_condition(
                AVAILABLE,
                "True",
                "MinimumReplicasAvailable",
                "Deployment has minimum availability.",
                now,
            ),
            false => new_condition(
                AVAILABLE,
                "False",
                "MinimumReplicasUnavailable",
                "Deployment does not have minimum availability.",
                now,
            ),
        },
    );
    status
}

pub fn is_complete(deployment: &Deployment, status: &DeploymentStatus) -> bool {
    let wanted = Targets::of(deployment).replicas;
    [status.updated_replicas, status.replicas, status.available_replicas].map(|n| n.unwrap_or(0))
        == [wanted; 3]
        && status.observed_generation >= deployment.metadata.generation
}

fn is_progressing(old: &DeploymentStatus, new: &DeploymentStatus) -> bool {
    let n = |v: Option<i32>| v.unwrap_or(0);
    n(new.updated_replicas) > n(old.updated_replicas)
        || n(new.replicas) - n(new.updated_replicas) < n(old.replicas) - n(old.updated_replicas)
        || n(new.ready_replicas) > n(old.ready_replicas)
        || n(new.available_replicas) > n(old.available_replicas)
}

fn is_timed_out(deployment: &Deployment, status: &DeploymentStatus, now: Timestamp) -> bool {
    let (Some(deadline), Some(condition)) = (deadline(deployment), condition(status, PROGRESSING)) else {
        return false;
    };
    match condition.reason.as_deref() {
        Some(NEW_SET_AVAILABLE) => false,
        Some(TIMED_OUT) => true,
        _ => condition.last_update_time.as_ref().is_some_and(|t| t.0 + deadline < now),
    }
}

/// The status of a rollout: counts, availability, progress, failures.
pub(crate) fn rollout_status(
    deployment: &Deployment,
    all: &[&ReplicaSet],
    new: Option<&ReplicaSet>,
    now: Timestamp,
) -> DeploymentStatus {
    let mut status = counts(deployment, all, new, now);
    let old = deployment.status.clone().unwrap_or_default();
    if deadline(deployment).is_none() {
        remove_condition(&mut status, PROGRESSING);
    }
    let current = condition(&old, PROGRESSING).cloned();
    let was_complete = status.replicas == status.updated_replicas
        && current.as_ref().is_some_and(|c| c.reason.as_deref() == Some(NEW_SET_AVAILABLE));
    if deadline(deployment).is_some() && !was_complete {
        let subject = match new {
            Some(new) => format!("ReplicaSet {:?}", name(new)),
            None => format!("Deployment {:?}", deployment.metadata.name.as_deref().unwrap_or_default()),
        };
        if is_complete(deployment, &status) {
            let message = format!("{subject} has successfully progressed.");
            set_condition(&mut status, new_condition(PROGRESSING, "True", NEW_SET_AVAILABLE, message, now));
        } else if is_progressing(&old, &status) {
            let message = format!("{subject} is progressing.");
            let mut condition = new_condition(PROGRESSING, "True", "ReplicaSetUpdated", message, now);
            // Any progress extends the deadline, so the condition is always replaced.
            if let Some(current) = current.filter(|c| c.status.as_deref() == Some("True")) {
                condition.last_transition_time = current.last_transition_time;
            }
            remove_condition(&mut status, PROGRESSING);
            set_condition(&mut status, condition);
        } else if is_timed_out(deployment, &status, now) {
            let message = format!("{subject} has timed out progressing.");
            set_condition(&mut status, new_condition(PROGRESSING, "False", TIMED_OUT, message, now));
        }
    }
    match failure(all, new, now) {
        Some(condition) => set_condition(&mut status, condition),
        None => remove_condition(&mut status, REPLICA_FAILURE),
    }
    status
}

fn failure(all: &[&ReplicaSet], new: Option<&ReplicaSet>, now: Timestamp) -> Option<DeploymentCondition> {
    let of = |set: &ReplicaSet| {
        let conditions = set.status.as_ref()?.conditions.as_ref()?;
        let c = conditions.iter().find(|c| c.type_.as_deref() == Some(REPLICA_FAILURE))?;
        Some(DeploymentCondition {
            last_transition_time: c.last_transition_time.clone(),
            ..new_condition(
                REPLICA_FAILURE,
                c.status.as_deref().unwrap_or_default(),
                c.reason.as_deref().unwrap_or_default(),
                c.message.clone().unwrap_or_default(),
                now,
            )
        })
    };
    new.and_then(of).or_else(|| all.iter().find_map(|s| of(s)))
}

/// When to requeue in order to check the progress deadline.
pub(crate) fn requeue_after(
    deployment: &Deployment,
    status: &DeploymentStatus,
    now: Timestamp,
) -> Option<Duration> {
    let (deadline, condition) = (deadline(deployment)?, condition(status, PROGRESSING)?);
    if is_complete(deployment, status)
        || matches!(condition.reason.as_deref(), Some(TIMED_OUT | NEW_SET_AVAILABLE))
    {
        return None;
    }
    let at = condition.last_update_time.as_ref()?.0 + deadline + Duration::from_secs(1);
    Some(Duration::try_from(at.duration_since(now)).unwrap_or(Duration::ZERO).max(Duration::from_secs(1)))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn deployment(status: serde_json::Value) -> Deployment {
        apimachinery::object::typed(&json!({"metadata": {"name": "d", "generation": 2},
            "spec": {"replicas": 2, "progressDeadlineSeconds": 60, "selector": {}, "template": {}}, "status": status}))
        .unwrap()
    }

    fn set(replicas: i32, available: i32) -> ReplicaSet {
        apimachinery::object::typed(
            &json!({"metadata": {"name": "d-1"}, "spec": {"replicas": replicas, "selector": {}},
            "status": {"replicas": replicas, "readyReplicas": available, "availableReplicas": available}}),
        )
        .unwrap()
    }

    fn progress(status: &DeploymentStatus) -> (String, String) {
        let c = condition(status, PROGRESSING).unwrap();
        (c.status.clone().unwrap(), c.reason.clone().unwrap())
    }

    #[test]
    fn progressing_condition_reflects_the_rollout() {
        let now: Timestamp = "2026-01-01T00:10:00Z".parse().unwrap();
        let stuck = json!({"replicas": 2, "updatedReplicas": 2, "readyReplicas": 1, "availableReplicas": 1, "conditions": [
            {"type": "Progressing", "status": "True", "reason": "ReplicaSetUpdated",
             "lastUpdateTime": "2026-01-01T00:00:00Z", "lastTransitionTime": "2026-01-01T00:00:00Z"}]});
        for (d, s, want) in [
            (deployment(json!({})), set(2, 1), ("True", "ReplicaSetUpdated")),
            (deployment(json!({})), set(2, 2), ("True", NEW_SET_AVAILABLE)),
            (deployment(stuck.clone()), set(2, 1), ("False", TIMED_OUT)),
            (deployment(stuck), set(2, 2), ("True", NEW_SET_AVAILABLE)),
        ] {
            let status = rollout_status(&d, &[&s], Some(&s), now);
            let got = progress(&status);
            assert_eq!((got.0.as_str(), got.1.as_str()), want);
            assert_eq!(status.unavailable_replicas, Some(2 - status.available_replicas.unwrap()));
        }
    }

    #[test]
    fn requeues_after_the_progress_deadline() {
        let now: Timestamp = "2026-01-01T00:00:00Z".parse().unwrap();
        let d = deployment(json!({}));
        let status = rollout_status(&d, &[&set(2, 1)], Some(&set(2, 1)), now);
        assert_eq!(requeue_after(&d, &status, now), Some(Duration::from_secs(61)));
        let done = rollout_status(&d, &[&set(2, 2)], Some(&set(2, 2)), now);
        assert_eq!(requeue_after(&d, &done, now), None);
        // The deadline does not apply to pods that fail after the rollout.
        let (d, later) = (deployment(json!(done)), now + Duration::from_secs(600));
        let degraded = rollout_status(&d, &[&set(2, 1)], Some(&set(2, 1)), later);
        assert_eq!(requeue_after(&d, &degraded, later), None);
    }

    #[test]
    fn a_deployment_without_replicas_is_complete_although_its_status_omits_zeros() {
        let mut d = deployment(json!({"observedGeneration": 2}));
        let status = d.status.clone().unwrap();
        assert!(!is_complete(&d, &status));
        d.spec.replicas = Some(0);
        assert!(is_complete(&d, &status));
    }
}
