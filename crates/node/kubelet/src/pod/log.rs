//! What a pod's worker writes to the log. Only changes and failures are logged, so a healthy pod is silent.

use serde_json::Value;
use tracing::{Level, Span, debug, warn};

use super::operations::SandboxError;
use super::plan::Action;
use super::state::{Failure, Operation, Stage, State, Target, View};
use crate::model::observed::Observed;
use crate::model::pods::PodHandle;

/// The span of a pod's worker and its tasks. It has the error level because warnings rely on it to name the pod.
pub fn span(handle: &PodHandle) -> Span {
    tracing::error_span!(parent: None, "pod_worker", pod = %format_args!("{}/{}", handle.namespace, handle.name))
}

/// Logs an operation that begins, with the facts that led to it.
pub fn operation_begins(operation: &Operation, observed: &Observed) {
    match operation {
        Operation::Planned(action) => action_begins(action, observed),
        Operation::Resize { name, resources, .. } => debug!(
            container = name,
            requests = ?resources.requests,
            limits = ?resources.limits,
            "resizing the container in place"
        ),
        Operation::StopWithin { id, grace } => {
            debug!(id, grace_seconds = grace, "shortening the container's grace period");
        }
        Operation::Terminate { grace } => debug!(
            running_containers = observed.running().count(),
            grace_seconds = grace,
            "stopping the pod's containers and sandbox"
        ),
        Operation::Clean => debug!("the pod has stopped; unmounting its volumes and removing its cgroup"),
        Operation::DeleteObject => debug!("the pod's final status is written; deleting the Pod object"),
        Operation::Remove => debug!("the Pod object is gone; removing the pod's containers and logs"),
        // Healthy pods refresh their volumes periodically. `status_changed` logs the status.
        Operation::SyncVolumes | Operation::WriteStatus { .. } => {}
    }
}

fn action_begins(action: &Action, observed: &Observed) {
    match action {
        Action::CreateSandbox { attempt } => {
            debug!(attempt, "the pod has no ready sandbox; setting up volumes and creating a sandbox");
        }
        Action::ResetSandbox => debug!("the sandbox is no longer ready; stopping its containers"),
        Action::Start { kind, name, restarts } => debug!(
            container = name,
            ?kind,
            restarts,
            last_exit_code = observed.newest(name).filter(|last| last.exited()).map(|last| last.exit_code),
            "starting the container"
        ),
        Action::PostStart { name, .. } => debug!(container = name, "running the postStart hook"),
        Action::Kill { name, message, grace, .. } => {
            debug!(container = name, reason = message, grace_seconds = grace, "stopping the container");
        }
        Action::RemoveInstance { id } => debug!(id, "removing an old exited container"),
        Action::RemoveSandbox { id } => debug!(id, "removing an old sandbox that has no containers"),
        Action::Finish => {}
    }
}

/// Logs a failed operation, unless the failure is expected or was logged where it happened.
pub fn operation_failed(operation: &Operation, failure: &Failure) {
    let container = match operation.target() {
        Target::Container(name) => Some(name),
        _ => None,
    };
    let error: &dyn std::fmt::Display = match failure {
        Failure::NoObject | Failure::Quiet | Failure::Sandbox(SandboxError::NotAttached) => return,
        // Not a warning: it is also reported in the container's waiting reason and in an event.
        Failure::Start(error) => {
            debug!(
                container,
                reason = error.reason,
                error = %error.message,
                retry_at = %error.retry_at,
                "failed to start the container"
            );
            return;
        }
        Failure::Sandbox(error) => error,
        Failure::Other(error) => error,
    };

    warn!(container, %error, "failed to {}; will retry", operation.name());
}

/// Why a running pod is terminated, if `view` leads to that and the pod has no verdict.
pub fn termination_cause(view: &View<'_>) -> &'static str {
    if view.gone || view.pod.metadata.deletion_timestamp.is_some() {
        "the pod was deleted"
    } else if matches!(view.status.phase.as_deref(), Some("Failed" | "Succeeded")) {
        "the pod's phase is Failed or Succeeded"
    } else {
        "the pod's containers or sandbox have ended, and its restart policy allows no restart"
    }
}

/// Logs the decision to terminate a pod, if the step from the stage `before` took it.
pub fn termination(before: Stage, state: &State, cause: &str) {
    if before == Stage::Running && state.stage != Stage::Running {
        let reason = state.verdict.as_ref().map_or(cause, |verdict| verdict.message.as_str());
        debug!(reason, "terminating the pod");
    }
}

/// Logs the sandboxes and containers whose state in the runtime has changed.
pub fn runtime_changed(old: Option<&Observed>, new: &Observed) {
    if !tracing::enabled!(Level::DEBUG) {
        return;
    }

    match (old.and_then(Observed::current), new.current()) {
        (before, Some(sandbox)) if before != Some(sandbox) => {
            debug!(id = sandbox.id, ips = ?sandbox.ips, "the sandbox is ready");
        }
        (Some(sandbox), None) => debug!(id = sandbox.id, "the sandbox has stopped or lost its network"),
        _ => {}
    }

    for instance in new.instances.iter().rev() {
        let before = old.and_then(|old| old.by_id(&instance.id));
        if before.is_some_and(|before| before.state == instance.state) {
            continue;
        }

        let container = &instance.name;
        if instance.running() {
            debug!(container, id = instance.id, "the container is running");
        } else if instance.exited() {
            debug!(
                container,
                exit_code = instance.exit_code,
                reason = instance.reason,
                "the container exited"
            );
        }
    }
}

/// Logs how waiting reasons, conditions and the phase differ between two `PodStatus` values.
pub fn status_changed(old: &Value, new: &Value) {
    if !tracing::enabled!(Level::DEBUG) {
        return;
    }

    for list in ["initContainerStatuses", "containerStatuses", "ephemeralContainerStatuses"] {
        for (before, container) in paired(&old[list], &new[list], "name") {
            let waiting = &container["state"]["waiting"];
            if !waiting.is_null() && *waiting != before["state"]["waiting"] {
                debug!(
                    container = container["name"].as_str(),
                    reason = waiting["reason"].as_str(),
                    detail = waiting["message"].as_str(),
                    "the container is waiting"
                );
            }
        }
    }

    for (before, condition) in paired(&old["conditions"], &new["conditions"], "type") {
        if ["status", "reason", "message"].into_iter().any(|field| before[field] != condition[field]) {
            debug!(
                condition = condition["type"].as_str(),
                status = condition["status"].as_str(),
                reason = condition["reason"].as_str(),
                detail = condition["message"].as_str(),
                "a condition of the pod changed"
            );
        }
    }

    if old["phase"] != new["phase"] {
        debug!(from = old["phase"].as_str(), to = new["phase"].as_str(), "the pod's phase changed");
    }
}

/// Pairs each item of the list `new` with the item of `old` that has the same `key`, or with null. The old item is first.
fn paired<'a>(old: &'a Value, new: &'a Value, key: &'a str) -> impl Iterator<Item = (&'a Value, &'a Value)> {
    new.as_array().into_iter().flatten().map(move |item| {
        let before = old.as_array().into_iter().flatten().find(|before| before[key] == item[key]);
        (before.unwrap_or(&Value::Null), item)
    })
}
