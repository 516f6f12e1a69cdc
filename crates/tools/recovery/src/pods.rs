//! Deletes pods, and waits until they have stopped.

use std::time::Duration;

use anyhow::{Context, Result};
use application::check::Check;
use client::JsonApi;
use serde_json::json;

use crate::say;
use crate::typed::Pod;
use crate::wait::{CONTROLLER_TIMEOUT, Wait, wait_until};

/// Requests the deletion of exactly this pod, by its UID, so that a later pod with the same name is safe. It does not
/// wait.
pub fn delete_pod(api: &JsonApi, pod: &Pod, grace_seconds: Option<u32>) -> Result<()> {
    let deleted = api.delete_object(pod, json!({"gracePeriodSeconds": grace_seconds})).wait();
    deleted.with_context(|| format!("delete the pod {}/{}", pod.namespace(), pod.name()))
}

/// Deletes the pods, and returns once their containers have ended. Their namespaces are first added to the health
/// `check`, which examines the applications there when the command ends.
pub fn stop_all(api: &JsonApi, check: &Check, pods: &[Pod]) -> Result<()> {
    pods.iter().try_for_each(|pod| check.cover(pod.namespace()).wait())?;
    stop_for_journal(api, pods)
}

/// As [`stop_all`], but without a health check. This is for a step that is saved in the journal, which the server may
/// complete after the step's command has ended.
pub fn stop_for_journal(api: &JsonApi, pods: &[Pod]) -> Result<()> {
    for pod in pods {
        say!(
            "stopping the pod {}/{}. If this command is interrupted, repeat it",
            pod.namespace(),
            pod.name()
        );
        // Without a grace period, the pod's object would be removed before its containers have ended.
        delete_pod(api, pod, (pod.spec().termination_grace_period_seconds == Some(0)).then_some(1))?;
    }

    pods.iter().try_for_each(|pod| await_deletion(api, pod))
}

/// Waits until a pod is gone, if it is being deleted.
pub fn await_deletion(api: &JsonApi, pod: &Pod) -> Result<()> {
    let limit = stop_timeout(pod.spec().termination_grace_period_seconds);
    wait_until(&format!("the pod {} has stopped", pod.name()), limit, || {
        Ok(api.refresh(pod).wait()?.is_none_or(|live| !live.is_terminating()))
    })
}

/// How long to wait for the end of a pod that has this grace period.
pub fn stop_timeout(grace_seconds: Option<i64>) -> Duration {
    Duration::from_secs(grace_seconds.unwrap_or(0).unsigned_abs()).saturating_add(CONTROLLER_TIMEOUT)
}
