//! How far a service has come, from its workload and its pods. Pure.

use application::{Readiness, Workload};
use jiff::SignedDuration;
use k8s_openapi::api::core::v1::{ContainerStateTerminated, ContainerStatus, Pod};

use crate::names::{REVISION, STOPPED};
use crate::object::{Meta, main_container, revision};

/// An application often exits once or twice while its database starts.
const RESTARTS_MAX: i32 = 3;
/// The first restarts follow each other within seconds, so their number alone says little.
const CRASHING_MAX: SignedDuration = SignedDuration::from_secs(25);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum State {
    Failed,
    Starting,
    /// Its health check does not pass.
    Running,
    Ready,
    Completed,
}

impl State {
    pub fn meets(self, condition: &str) -> bool {
        self >= match condition {
            "service_completed_successfully" => State::Completed,
            "service_healthy" => State::Ready,
            _ => State::Running,
        }
    }
}

/// Whether all its containers pass their health checks.
fn is_ready(pod: &Pod) -> bool {
    let mut conditions = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True")
}

/// The status of the service's own container.
pub fn container_status(pod: &Pod) -> Option<&ContainerStatus> {
    pod.status.as_ref()?.container_statuses.iter().flatten().find(|status| status.name == pod.member())
}

/// Empty if the service's container has not run yet.
pub fn container_id(pod: &Pod) -> &str {
    container_status(pod).and_then(|status| status.container_id.as_deref()).unwrap_or_default()
}

/// How the service's container has ended, unless it runs or waits again.
pub fn exit(pod: &Pod) -> Option<&ContainerStateTerminated> {
    container_status(pod)?.state.as_ref()?.terminated.as_ref()
}

/// How a container's latest run has ended, or else the one before.
pub fn last_exit(status: &ContainerStatus) -> Option<&ContainerStateTerminated> {
    status.state.iter().chain(&status.last_state).find_map(|state| state.terminated.as_ref())
}

pub fn waiting_reason(status: &ContainerStatus) -> Option<&str> {
    status.state.as_ref()?.waiting.as_ref()?.reason.as_deref()
}

pub fn pod_phase(pod: &Pod) -> &str {
    pod.status.as_ref().and_then(|status| status.phase.as_deref()).unwrap_or_default()
}

pub fn has_ended(pod: &Pod) -> bool {
    matches!(pod_phase(pod), "Succeeded" | "Failed")
}

pub fn is_running(pod: &Pod) -> bool {
    container_status(pod)
        .and_then(|status| status.state.as_ref())
        .is_some_and(|state| state.running.is_some())
}

/// Whether a workload is a Job that has ended.
pub fn has_finished(workload: &Workload) -> bool {
    matches!(workload.readiness, Readiness::Completed | Readiness::Failed)
}

/// A service whose file asks for no replicas is not stopped.
pub fn is_stopped(workload: &Workload) -> bool {
    workload.readiness == Readiness::Stopped
        && (workload.kind() == "Job" || !workload.annotation(STOPPED).is_empty())
}

/// Whether it has no pod that runs, and is not meant to.
pub fn is_idle(workload: &Workload) -> bool {
    is_stopped(workload) || has_finished(workload)
}

/// Whether a container's last run ended soon after its pod had been set up.
fn is_early(pod: &Pod, status: &ContainerStatus) -> bool {
    let ended = last_exit(status).and_then(|exit| exit.finished_at.as_ref());
    let mut conditions = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let initialized = conditions.find(|condition| condition.type_ == "Initialized");
    let begun = initialized.and_then(|condition| condition.last_transition_time.as_ref());
    begun.zip(ended).is_some_and(|(begun, ended)| ended.0.duration_since(begun.0) < CRASHING_MAX)
}

/// Whether the service's `post_start` has yet to end. Beside a startup probe, the pod's status does not show that.
fn runs_post_start(pod: &Pod) -> bool {
    let Some(container) = main_container(&pod.spec) else { return false };
    container.lifecycle.as_ref().is_some_and(|hooks| hooks.post_start.is_some())
        && container.startup_probe.is_none()
        && container_status(pod).is_some_and(|status| status.started != Some(true))
}

pub fn of_pod(pod: &Pod) -> State {
    let lists =
        pod.status.iter().flat_map(|status| [&status.init_container_statuses, &status.container_statuses]);
    let is_stuck = lists.flatten().flatten().any(|status| {
        let reason = waiting_reason(status).unwrap_or_default();
        let exit = status.state.as_ref().and_then(|state| state.terminated.as_ref());
        let has_crashed = reason == "CrashLoopBackOff" || exit.is_some_and(|exit| exit.exit_code != 0);
        matches!(reason, "ImagePullBackOff" | "InvalidImageName")
            || has_crashed && status.restart_count >= RESTARTS_MAX && !is_early(pod, status)
    });

    match is_running(pod) {
        true if is_ready(pod) => State::Ready,
        true if runs_post_start(pod) => State::Starting,
        true => State::Running,
        false if is_stuck => State::Failed,
        false => State::Starting,
    }
}

/// How often the containers of a workload's pods have restarted.
pub fn restarts(workload: &Workload, pods: &[Pod]) -> i32 {
    let own = pods.iter().filter(|pod| pod.member() == workload.name());
    own.filter_map(container_status).map(|status| status.restart_count).sum()
}

pub fn of_workload(workload: &Workload, pods: &[Pod]) -> State {
    let wanted = match workload.readiness {
        Readiness::Completed => return State::Completed,
        Readiness::Failed => return State::Failed,
        Readiness::Stopped => 0,
        Readiness::Ready | Readiness::NotReady => workload.desired_pods.max(1),
    };

    let own = pods
        .iter()
        .filter(|pod| pod.member() == workload.name() && !pod.is_being_deleted() && !has_ended(pod));
    let states: Vec<State> =
        own.filter(|pod| pod.annotation(REVISION) == revision(workload)).map(of_pod).collect();
    let missing = ((states.len() as i32) < wanted).then_some(State::Starting);
    states.into_iter().chain(missing).min().unwrap_or(State::Ready)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::names::SERVICE_LABEL;
    use crate::testing::{self, typed};

    #[test]
    fn a_service_that_crashes_while_its_database_starts_has_not_failed_yet() {
        for (ended, want) in
            [("2026-01-01T00:00:05Z", State::Starting), ("2026-01-01T00:00:30Z", State::Failed)]
        {
            let status = json!({"restartCount": 5, "state": {"waiting": {"reason": "CrashLoopBackOff"}},
                "lastState": {"terminated": {"finishedAt": ended}}});
            let pod = json!({"status": {"containerStatuses": [status],
                "conditions": [{"type": "Initialized", "lastTransitionTime": "2026-01-01T00:00:00Z"}]}});
            assert_eq!(of_pod(&typed(pod)), want, "{ended}");
        }
    }

    #[test]
    fn a_service_has_not_started_before_its_post_start_hook_has_ended() {
        for (started, expected) in [(false, State::Starting), (true, State::Running)] {
            let pod = json!({"metadata": {"labels": {SERVICE_LABEL: "db"}},
                "spec": {"containers": [{"name": "db", "lifecycle": {"postStart": {}}}]},
                "status": {"containerStatuses": [{"name": "db", "state": {"running": {}}, "started": started}]}});
            assert_eq!(of_pod(&typed(pod)), expected);
        }
    }

    #[test]
    fn only_pods_of_the_current_revision_count() {
        let template = json!({"metadata": {"annotations": {REVISION: "new"}}});
        let workload = testing::workload(json!({"metadata": {"name": "db"}, "spec": {"template": template}}));
        let running = json!({"running": {}});
        let crashing = json!({"waiting": {"reason": "CrashLoopBackOff"}});
        for (revision, state, ready, restarts, want) in [
            ("new", &running, "True", 9, State::Ready),
            ("new", &running, "False", 0, State::Running),
            ("old", &running, "True", 0, State::Starting),
            ("old", &crashing, "False", 9, State::Starting),
            ("new", &crashing, "False", 1, State::Starting),
            ("new", &crashing, "False", 3, State::Failed),
        ] {
            let pod = json!({"metadata": {"labels": {SERVICE_LABEL: "db"}, "annotations": {REVISION: revision}},
                "status": {"conditions": [{"type": "Ready", "status": ready}],
                    "containerStatuses": [{"name": "db", "state": state, "restartCount": restarts}]}});
            assert_eq!(of_workload(&workload, &[typed(pod)]), want, "{revision} {state} {restarts}");
        }
    }
}
