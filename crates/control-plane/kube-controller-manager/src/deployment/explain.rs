//! Explains in the debug log how far a rollout is, and what it waits for.

use std::time::Duration;

use k8s_openapi::api::apps::v1::{Deployment, DeploymentStatus, ReplicaSet};

use super::math::{Size, Targets};
use super::progress;
use super::replica_sets::name;

/// Logs why a rolling update can scale no ReplicaSet. Silent once the rollout has nothing left to do.
pub(super) fn blocked(targets: Targets, new_set: &ReplicaSet, new: Size, old: &[Size]) {
    let old_replicas: i32 = old.iter().map(|size| size.wanted).sum();
    let why = if old_replicas == 0 {
        if new.available >= new.wanted {
            return;
        }
        "no old pods are left to replace"
    } else if new.wanted < targets.replicas {
        "maxSurge allows no more new pods, and maxUnavailable allows no fewer old pods"
    } else {
        "maxUnavailable allows no fewer old pods"
    };

    tracing::debug!(
        new_replica_set = name(new_set),
        desired = targets.replicas,
        new_replicas = new.wanted,
        new_available = new.available,
        old_replicas,
        old_available = old.iter().map(|size| size.available).sum::<i32>(),
        max_surge = targets.max_surge,
        max_unavailable = targets.max_unavailable,
        "the rollout is waiting for new pods to become available: {why}"
    );
}

/// Logs the status that was computed for a Deployment.
pub(super) fn status(deployment: &Deployment, status: &DeploymentStatus, deadline_in: Option<Duration>) {
    if !tracing::enabled!(tracing::Level::DEBUG) {
        return;
    }

    let reason = progress::condition(status, progress::PROGRESSING).and_then(|c| c.reason.as_deref());
    let failure = progress::condition(status, progress::REPLICA_FAILURE).and_then(|c| c.message.as_deref());
    let state = if progress::is_complete(deployment, status) {
        "is complete"
    } else if reason == Some(progress::TIMED_OUT) {
        "has exceeded its progress deadline"
    } else {
        "is not complete"
    };

    tracing::debug!(
        generation = deployment.metadata.generation,
        desired = Targets::of(deployment).replicas,
        pods = status.replicas,
        updated = status.updated_replicas,
        ready = status.ready_replicas,
        available = status.available_replicas,
        seconds_to_deadline = deadline_in.map(|left| left.as_secs()),
        replica_failure = failure,
        "the rollout {state}"
    );
}
