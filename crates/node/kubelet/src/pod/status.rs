//! Generates a pod's API status: a pure function of its spec, the runtime's state and the worker's state.

use std::collections::BTreeMap;

use cri::api::ContainerState as RuntimeState;
use erased::Sort;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{
    Container, ContainerState, ContainerStateRunning, ContainerStateTerminated, ContainerStateWaiting,
    ContainerStatus, ContainerUser, HostIP, LinuxContainerUser, Pod, PodCondition, PodIP, PodStatus,
    ResourceRequirements, ResourceStatus, VolumeMountStatus,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use pod_rules::Asks;

use super::plan::{is_past, last_reset};
use crate::model::observed::{Instance, Observed, timestamp};
use crate::model::spec::{self, Kind};
use crate::model::verdict::Verdict;

/// The maximum size of all termination messages of a pod together. Each container gets an equal share.
const MESSAGES_BYTES_MAX: usize = 12 << 10;

/// Everything that [`generate`] computes a pod's status from.
pub struct Inputs<'a> {
    pub pod: &'a Pod,
    /// The pod's current status in the API.
    pub old: &'a PodStatus,
    /// The pod's sandboxes and containers in the runtime.
    pub observed: &'a Observed,
    pub now: Timestamp,
    /// The waiting reason and message of each container that should be running but is not, by container name.
    pub waiting: &'a BTreeMap<String, (String, String)>,
    /// Returns whether a running container counts as ready, by its readiness probe.
    pub ready: &'a dyn Fn(&Container, &Instance) -> bool,
    /// Returns whether a running container has started up, by its startup probe.
    pub started: &'a dyn Fn(&Container, &Instance) -> bool,
    pub host_ips: &'a [String],
    /// Returns the resources that a container runs with. They differ from its spec until a resize is applied.
    pub resources: &'a dyn Fn(&Container, &Instance) -> Option<ResourceRequirements>,
    /// Returns the health of the devices that are allocated to a container.
    pub devices: &'a dyn Fn(&Container) -> Vec<ResourceStatus>,
    /// True while the pod has yet to be stopped, or its devices have yet to be unprepared. No terminal phase is
    /// reported until then, because that would give the pod's resources to other pods.
    pub holds_resources: bool,
    /// The type, reason and message of the condition for a resize in progress. `None` if no resize is in progress.
    pub resize: Option<&'a (&'static str, &'static str, String)>,
    /// The reason and message of the `PodResizePending` condition. `None` unless a resize is waiting to be accepted.
    pub resize_pending: Option<&'a super::resize_admission::Pending>,
    /// The runtime's name, such as `containerd`, which is the prefix of container IDs in the status.
    pub runtime: &'a str,
    /// True if the pod is being stopped or has been stopped, so that its containers are not started any more.
    pub terminating: bool,
    /// True while the machine is being shut down.
    pub shutting_down: bool,
    /// Why the kubelet rejected or ended the pod, such as an eviction. If this is set, the pod fails.
    pub verdict: Option<&'a Verdict>,
}

/// Computes a pod's status from its containers in the runtime: its phase, conditions, addresses and resources.
pub fn generate(i: &Inputs<'_>) -> PodStatus {
    let pod = i.pod;
    let has_init = !spec::init_containers(pod).is_empty();
    let mut init = container_statuses(i, Kind::Init, spec::init_containers(pod), has_init);
    let mut main = container_statuses(i, Kind::Main, &spec::spec(pod).containers, has_init);
    let ephemeral: Vec<Container> = spec::ephemeral_containers(pod).iter().map(spec::as_container).collect();
    let ephemeral = container_statuses(i, Kind::Ephemeral, &ephemeral, false);

    let is_refused = i.verdict.is_some() || old_phase(i) == "Failed";
    if is_refused && i.observed.instances.is_empty() && i.old.container_statuses.is_none() {
        // A rejected pod has no containers to report.
        init.clear();
        main.clear();
    }

    let reset = unfinished_reset(i);
    let phase = phase_with_restarts(i, phase(pod, &init, &main, i.terminating), reset);
    let running = |s: &ContainerStatus| s.state.as_ref().is_some_and(|s| s.running.is_some());
    let any_running =
        init.iter().chain(&main).any(running) || i.observed.instances.iter().any(|run| run.awaits_post_start);
    let ReportedPhase { phase, reason, message } = reported_phase(i, phase, any_running);

    let ended = is_terminal(phase);
    if ended && i.terminating {
        mark_waiting_containers_lost(&mut init, &mut main);
    }

    let conditions = pod_conditions(i, &init, &main, phase, reset.is_some());
    let ips = pod_ips(i, ended);
    let allocated = allocated_resources(pod);
    let requests = allocated.requests.clone();
    // The pod has its old resources until a resize is applied.
    let resources = i.resize.and_then(|_| i.old.resources.clone()).unwrap_or(allocated);

    let some = |v: Vec<ContainerStatus>| Some(v).filter(|v| !v.is_empty());
    PodStatus {
        phase: Some(phase.to_owned()),
        reason,
        message,
        conditions: Some(conditions),
        container_statuses: some(main),
        init_container_statuses: some(init),
        ephemeral_container_statuses: some(ephemeral),
        host_ip: i.host_ips.first().cloned(),
        host_ips: Some(i.host_ips.iter().map(|ip| HostIP { ip: ip.clone() }).collect::<Vec<_>>())
            .filter(|v| !v.is_empty()),
        pod_ip: ips.first().cloned(),
        pod_ips: Some(ips.into_iter().map(|ip| PodIP { ip }).collect::<Vec<_>>()).filter(|v| !v.is_empty()),
        start_time: i.old.start_time.clone().or(Some(Time(whole_seconds(i.now)))),
        qos_class: Some(spec::qos(pod).name().to_owned()),
        observed_generation: pod.metadata.generation,
        resources: Some(resources),
        allocated_resources: requests,
        nominated_node_name: i.old.nominated_node_name.clone(),
        resize: i.old.resize.clone(),
        resource_claim_statuses: i.old.resource_claim_statuses.clone(),
        extended_resource_claim_status: i.old.extended_resource_claim_status.clone(),
        node_allocatable_resource_claim_statuses: i.old.node_allocatable_resource_claim_statuses.clone(),
        volume_health: None,
    }
}

/// The phase in the pod's current API status, or `Pending` if that status has none.
fn old_phase<'a>(i: &Inputs<'a>) -> &'a str {
    i.old.phase.as_deref().unwrap_or("Pending")
}

fn is_terminal(phase: &str) -> bool {
    matches!(phase, "Failed" | "Succeeded")
}

/// Identifies the `RestartAllContainers` action that is in progress, as [`last_reset`] does. `None` if there was no
/// such action, or if no container's newest instance predates it.
fn unfinished_reset(i: &Inputs<'_>) -> Option<i64> {
    let pod = i.pod;
    let reset = if spec::could_restart_all(pod) { last_reset(pod, i.observed) } else { 0 };
    let containers = spec::init_containers(pod).iter().chain(&spec::spec(pod).containers);
    let mut newest = containers.filter_map(|c| i.observed.newest(&c.name));
    (reset > 0 && newest.any(|run| is_past(run, reset))).then_some(reset)
}

/// Corrects the `phase` that the containers' exit codes give, for restarts that those codes do not show: the restart
/// of all containers (`reset`, from [`unfinished_reset`]), and the restart of an interrupted container.
fn phase_with_restarts(i: &Inputs<'_>, mut phase: &'static str, reset: Option<i64>) -> &'static str {
    let pod = i.pod;
    if let Some(reset) = reset {
        if !i.terminating && is_terminal(phase) {
            // Containers that were stopped for the restart of all containers have not failed.
            phase = if old_phase(i) == "Pending" { "Pending" } else { "Running" };
        }
        let mut init_runs = spec::init_containers(pod).iter().filter_map(|c| i.observed.newest(&c.name));
        if phase == "Succeeded" && init_runs.any(|run| run.ran_out_of_memory() && !is_past(run, reset)) {
            // The exit codes of the main containers are from before the restart.
            phase = "Failed";
        }
    }

    let is_restarted = |c: &Container| i.observed.newest(&c.name).is_some_and(|run| run.is_restarted(pod, c));
    if is_terminal(phase) && !i.terminating && spec::spec(pod).containers.iter().any(is_restarted) {
        // A container exited only because it was interrupted, and will run again.
        phase = "Running";
    }
    phase
}

/// The values for the `phase`, `reason` and `message` fields of a pod's status.
struct ReportedPhase {
    phase: &'static str,
    reason: Option<String>,
    message: Option<String>,
}

/// Decides which phase to report, given the `phase` of the containers. The kubelet's rejection or ending of the pod
/// (such as an eviction) fails it, a terminal phase in the API is kept, and a new terminal phase waits until the pod
/// has stopped.
fn reported_phase(i: &Inputs<'_>, mut phase: &'static str, any_running: bool) -> ReportedPhase {
    let (mut reason, mut message) = (None, None);
    if let Some(verdict) = i.verdict {
        phase = "Failed";
        reason = Some(verdict.reason.clone());
        message = Some(verdict.message.clone());
    }

    let old_phase = old_phase(i);
    if is_terminal(old_phase) {
        // A terminal phase and its reason never change.
        phase = if old_phase == "Failed" { "Failed" } else { "Succeeded" };
        if reason.is_none() {
            (reason, message) = (i.old.reason.clone(), i.old.message.clone());
        }
    } else if is_terminal(phase) && (any_running || i.holds_resources) {
        // A terminal phase is reported only after every container has exited.
        phase = if old_phase == "Pending" { "Pending" } else { "Running" };
        (reason, message) = (i.old.reason.clone(), i.old.message.clone());
    }
    ReportedPhase { phase, reason, message }
}

/// Computes the kubelet's conditions of a pod from the statuses of its `init` and `main` containers, and keeps the
/// conditions that others have set. `resetting` is true while `RestartAllContainers` is in progress.
fn pod_conditions(
    i: &Inputs<'_>,
    init: &[ContainerStatus],
    main: &[ContainerStatus],
    phase: &str,
    resetting: bool,
) -> Vec<PodCondition> {
    let pod = i.pod;
    let mut conditions = Conditions { inputs: i, list: vec![] };
    let obstacle = match i.observed.sandboxes.first() {
        None => "no pod sandbox exists",
        Some(sandbox) if !sandbox.ready => "pod sandbox is not ready",
        Some(_) => "",
    };
    let reason = if obstacle.is_empty() { "" } else { "PodSandboxNotReady" };
    conditions.put("PodReadyToStartContainers", obstacle.is_empty(), reason, obstacle.to_owned());
    let (status, why, text) = initialized(pod, init, main, phase);
    conditions.put("Initialized", status, why, text);

    let ready = containers_ready(pod, init, main, phase);
    let gates = unmet_readiness_gates(pod, i.old);
    if !ready.0 || gates.is_empty() {
        conditions.put("Ready", ready.0, ready.1, ready.2.clone());
    } else {
        conditions.put("Ready", false, "ReadinessGatesNotReady", gates.join(", "));
    }
    conditions.put("ContainersReady", ready.0, ready.1, ready.2);
    conditions.put("PodScheduled", true, "", String::new());

    if spec::could_restart_all(pod) {
        let (why, text) = match (phase, resetting) {
            ("Succeeded", _) => ("PodCompleted", ""),
            ("Failed", _) => ("PodFailed", ""),
            (_, true) => ("RestartAllContainersStarted", "container exited with restart policy rule"),
            _ => ("", ""),
        };
        let running = why == "RestartAllContainersStarted";
        conditions.put("AllContainersRestarting", running, why, text.to_owned());
    }

    if let Some(message) = disruption_message(i) {
        conditions.put("DisruptionTarget", true, "TerminationByKubelet", message);
    }
    if let Some((reason, message)) = i.resize_pending {
        conditions.put("PodResizePending", true, reason, message.clone());
    }
    if let Some((kind, reason, message)) = i.resize {
        conditions.put(kind, true, reason, message.clone());
    }

    // Keep the conditions that others have set, such as readiness gates.
    let mut list = conditions.list;
    for foreign in i.old.conditions.as_deref().unwrap_or_default() {
        let over = matches!(foreign.type_.as_str(), "PodResizePending" | "PodResizeInProgress");
        if !over && !list.iter().any(|c| c.type_ == foreign.type_) {
            list.push(foreign.clone());
        }
    }
    list
}

/// The message of the `DisruptionTarget` condition: the kubelet ends the pod for a reason that counts as a disruption,
/// or the machine's shutdown ends a running pod with `restartPolicy: Never`. `None` otherwise.
fn disruption_message(i: &Inputs<'_>) -> Option<String> {
    if let Some(verdict) = i.verdict.filter(|verdict| verdict.disruption) {
        return Some(verdict.message.clone());
    }

    // This pod does not restart after the boot, and its Job need not count that as a failure.
    let ends_with_shutdown = i.shutting_down
        && !is_terminal(old_phase(i))
        && spec::spec(i.pod).restart_policy.as_deref() == Some("Never")
        && i.observed.instances.iter().any(|run| run.running() || run.interrupted);
    ends_with_shutdown.then(|| "The node is shutting down.".to_owned())
}

/// The pod's IP addresses. A pod that has `ended` or is terminating keeps its reported addresses after its sandbox
/// has stopped.
fn pod_ips(i: &Inputs<'_>, ended: bool) -> Vec<String> {
    if spec::host_network(i.pod) {
        i.host_ips.to_vec()
    } else if i.observed.ips().is_empty() && (ended || i.terminating) {
        i.old.pod_ips.iter().flatten().map(|p| p.ip.clone()).collect()
    } else {
        i.observed.ips().to_vec()
    }
}

/// The total requests of a pod's spec, and its total CPU and memory limits.
fn allocated_resources(pod: &Pod) -> ResourceRequirements {
    let some_amounts = |amounts: BTreeMap<String, Quantity>| Some(amounts).filter(|a| !a.is_empty());
    let requests = Asks::of(pod, |r| r.requests.as_ref()).total().to_typed();
    let totals = crate::model::totals::pod_totals(pod);
    let limits = pod_rules::Resources {
        milli_cpu: totals.cpu_limit.unwrap_or(0),
        memory: totals.memory_limit.unwrap_or(0),
        ..pod_rules::Resources::default()
    };
    ResourceRequirements {
        claims: None,
        requests: some_amounts(requests),
        limits: some_amounts(limits.to_typed()),
    }
}

/// Reports the containers of an ended pod that still wait for their start as terminated (`ContainerStatusUnknown`).
/// Containers that are behind an unfinished init container stay waiting.
fn mark_waiting_containers_lost(init: &mut [ContainerStatus], main: &mut [ContainerStatus]) {
    let waits = |s: &ContainerStatus| s.state.as_ref().is_some_and(|state| state.waiting.is_some());
    let had_turn = |s: &ContainerStatus| !waits(s) || last_exit_code(s).is_some();
    let is_initialized = init.last().is_none_or(|last| last.ready) || main.iter().any(had_turn);
    let reached = init.iter().rposition(had_turn).unwrap_or(0) + 1;
    let due = init.iter_mut().take(reached).chain(main.iter_mut().filter(|_| is_initialized));
    for status in due.filter(|status| waits(status)) {
        status.state = Some(lost_state(None));
    }
}

/// The terminated state of a container whose fate is unknown: `ContainerStatusUnknown`, with exit code 137.
fn lost_state(container_id: Option<String>) -> ContainerState {
    terminated_state(ContainerStateTerminated {
        container_id,
        exit_code: 137,
        reason: Some("ContainerStatusUnknown".into()),
        message: Some("The container could not be located when the pod was terminated".into()),
        ..ContainerStateTerminated::default()
    })
}

/// Truncates a time to whole seconds, the API's precision. A fraction would look like a change of the status.
fn whole_seconds(at: Timestamp) -> Timestamp {
    Timestamp::from_second(at.as_second()).unwrap_or(at)
}

/// Builds a pod's list of conditions.
struct Conditions<'a> {
    inputs: &'a Inputs<'a>,
    list: Vec<PodCondition>,
}

impl Conditions<'_> {
    /// Appends a condition. It keeps its old `lastTransitionTime` unless its status has changed.
    fn put(&mut self, type_: &str, status: bool, reason: &str, message: String) {
        let status = if status { "True" } else { "False" };
        let old = self.inputs.old.conditions.iter().flatten().find(|c| c.type_ == type_);
        let since = match old {
            Some(old) if old.status == status => old.last_transition_time.clone(),
            _ => None,
        };
        self.list.push(PodCondition {
            type_: type_.to_owned(),
            status: status.to_owned(),
            reason: Some(reason.to_owned()).filter(|r| !r.is_empty()),
            message: Some(message).filter(|m| !m.is_empty()),
            last_transition_time: since.or(Some(Time(whole_seconds(self.inputs.now)))),
            last_probe_time: None,
            observed_generation: self.inputs.pod.metadata.generation,
        });
    }
}

fn status_of<'a>(list: &'a [ContainerStatus], name: &str) -> Option<&'a ContainerStatus> {
    list.iter().find(|s| s.name == name)
}

fn bracketed(names: &[&str]) -> String {
    format!("[{}]", names.join(" "))
}

/// The status, reason and message of the `Initialized` condition.
fn initialized(
    pod: &Pod,
    init: &[ContainerStatus],
    main: &[ContainerStatus],
    phase: &str,
) -> (bool, &'static str, String) {
    if phase == "Succeeded" {
        return (true, "PodCompleted", String::new());
    }

    let main_started = main.iter().any(|s| {
        s.started == Some(true)
            || s.state.as_ref().is_some_and(|s| s.running.is_some() || s.terminated.is_some())
    });
    if main_started {
        return (true, "", String::new());
    }

    let incomplete: Vec<&str> = spec::init_containers(pod)
        .iter()
        .filter(|c| {
            status_of(init, &c.name)
                .is_none_or(|s| if spec::is_sidecar(c) { s.started != Some(true) } else { !s.ready })
        })
        .map(|c| c.name.as_str())
        .collect();
    if incomplete.is_empty() {
        return (true, "", String::new());
    }
    (
        false,
        "ContainersNotInitialized",
        format!("containers with incomplete status: {}", bracketed(&incomplete)),
    )
}

/// The status, reason and message of the `ContainersReady` condition.
fn containers_ready(
    pod: &Pod,
    init: &[ContainerStatus],
    main: &[ContainerStatus],
    phase: &str,
) -> (bool, &'static str, String) {
    match phase {
        "Succeeded" => return (false, "PodCompleted", String::new()),
        "Failed" => return (false, "PodFailed", String::new()),
        _ => {}
    }

    let sidecars = spec::init_containers(pod)
        .iter()
        .filter(|c| spec::is_sidecar(c))
        .filter(|c| status_of(init, &c.name).is_none_or(|s| !s.ready));
    let mains =
        spec::spec(pod).containers.iter().filter(|c| status_of(main, &c.name).is_none_or(|s| !s.ready));
    let unready: Vec<&str> = sidecars.chain(mains).map(|c| c.name.as_str()).collect();
    if unready.is_empty() {
        return (true, "", String::new());
    }
    (false, "ContainersNotReady", format!("containers with unready status: {}", bracketed(&unready)))
}

/// Whether a kubelet has reported that the pod ended. This reads the `ContainersReady` condition, because other
/// components may set a terminal phase, but leave that condition alone.
pub fn has_own_end(status: &PodStatus) -> bool {
    let mut ready = status.conditions.iter().flatten().filter(|c| c.type_ == "ContainersReady");
    ready.any(|c| matches!(c.reason.as_deref(), Some("PodCompleted" | "PodFailed")))
}

/// Returns a message for each of the pod's readiness gates that is not met.
fn unmet_readiness_gates(pod: &Pod, old: &PodStatus) -> Vec<String> {
    let mut unmet = Vec::new();
    for gate in spec::spec(pod).readiness_gates.as_deref().unwrap_or_default() {
        let kind = &gate.condition_type;
        match old.conditions.iter().flatten().find(|c| c.type_ == *kind) {
            None => {
                unmet.push(format!("corresponding condition of pod readiness gate {kind:?} does not exist."))
            }
            Some(c) if c.status != "True" => unmet
                .push(format!("the status of pod readiness gate {kind:?} is not \"True\", but {}", c.status)),
            _ => {}
        }
    }
    unmet
}

/// The last exit code of a container that is not running. `None` if the container is running or has never exited.
fn last_exit_code(status: &ContainerStatus) -> Option<i32> {
    let exit_code = |s: &Option<ContainerState>| s.as_ref()?.terminated.as_ref().map(|t| t.exit_code);
    match status.state.as_ref() {
        Some(s) if s.terminated.is_some() => exit_code(&status.state),
        Some(s) if s.waiting.is_some() => exit_code(&status.last_state),
        _ => None,
    }
}

/// The pod's phase as it follows from its containers' states and restart policies alone.
fn phase(pod: &Pod, init: &[ContainerStatus], main: &[ContainerStatus], terminating: bool) -> &'static str {
    let running = |s: &ContainerStatus| s.state.as_ref().is_some_and(|s| s.running.is_some());
    let main_started = main.iter().any(|s| running(s) || last_exit_code(s).is_some());
    let mut initializing = false;
    for container in spec::init_containers(pod) {
        let Some(status) = status_of(init, &container.name) else { continue };
        if spec::is_sidecar(container) {
            initializing |= status.started != Some(true) && last_exit_code(status).is_none();
        } else {
            match last_exit_code(status) {
                Some(0) => {}
                Some(code) if !spec::restarts(pod, container, code) => return "Failed",
                Some(_) => initializing = true,
                None => initializing = true,
            }
        }
    }

    if initializing && !main_started {
        return if terminating { terminal_before_start(pod) } else { "Pending" };
    }

    let (mut running_count, mut waiting, mut stopped, mut succeeded, mut restarting) = (0, 0, 0, 0, 0);
    for container in &spec::spec(pod).containers {
        let Some(status) = status_of(main, &container.name) else { continue };
        if running(status) {
            running_count += 1;
        } else if let Some(code) = last_exit_code(status) {
            stopped += 1;
            succeeded += usize::from(code == 0);
            restarting += usize::from(spec::restarts(pod, container, code));
        } else {
            waiting += 1;
        }
    }

    match (waiting, running_count, stopped) {
        (1.., 0, _) if terminating => terminal_before_start(pod),
        (1.., ..) => "Pending",
        (_, 1.., _) => "Running",
        (_, 0, 1..) if terminating || restarting == 0 => {
            if stopped == succeeded {
                "Succeeded"
            } else {
                "Failed"
            }
        }
        (_, 0, 1..) => "Running",
        _ => "Pending",
    }
}

/// The phase of a pod that was terminated before its containers ran.
fn terminal_before_start(_pod: &Pod) -> &'static str {
    "Failed"
}

/// The statuses of a pod's `containers` of one kind. Init containers are in spec order, and the others are sorted by
/// name. If `has_init`, containers that are not created yet wait with the reason `PodInitializing` instead of
/// `ContainerCreating`.
fn container_statuses(
    i: &Inputs<'_>,
    kind: Kind,
    containers: &[Container],
    has_init: bool,
) -> Vec<ContainerStatus> {
    let old = match kind {
        Kind::Init => &i.old.init_container_statuses,
        Kind::Main => &i.old.container_statuses,
        Kind::Ephemeral => &i.old.ephemeral_container_statuses,
    };
    let old = old.as_deref().unwrap_or_default();
    let mains_started = spec::spec(i.pod).containers.iter().any(|c| i.observed.newest(&c.name).is_some());

    let mut out: Vec<ContainerStatus> = containers
        .iter()
        .map(|c| {
            let mut status = match i.observed.newest(&c.name) {
                Some(instance) => status_from_instance(i, kind, c, instance, status_of(old, &c.name)),
                None => status_without_instance(i, kind, c, status_of(old, &c.name), has_init, mains_started),
            };

            if let Some(old) = status_of(old, &c.name) {
                status.restart_count = status.restart_count.max(old.restart_count);
                // A finished container keeps its old status. The API would refuse the whole pod status if the container
                // left the terminated state, as when an init container runs again after a reboot.
                if spec::has_finished(i.pod, c)
                    && status.state.as_ref().is_none_or(|s| s.terminated.is_none())
                {
                    return old.clone();
                }
            }

            if kind != Kind::Ephemeral
                && let Some(resources) = resources_of(i, c)
            {
                status.allocated_resources = resources.requests.clone();
                status.resources = Some(resources);
            }
            let recursive = i.observed.newest(&c.name).map(|run| run.recursively_read_only.as_slice());
            status.volume_mounts = volume_mounts(c, recursive.unwrap_or_default());
            if kind == Kind::Main {
                status.allocated_resources_status =
                    Some((i.devices)(c)).filter(|d| !d.is_empty()).or(status.allocated_resources_status);
            }
            status
        })
        .collect();

    if kind != Kind::Init {
        out.order_by(|a, b| a.name.cmp(&b.name));
    }
    out
}

/// The resources that a container runs with, or would start with. `None` if the pod is terminating and the container
/// has no instance. After a kubelet restart, this part of the status is the only record of what is allocated.
fn resources_of(i: &Inputs<'_>, container: &Container) -> Option<ResourceRequirements> {
    let resources = match i.observed.newest(&container.name) {
        Some(instance) if instance.running() || i.terminating => (i.resources)(container, instance),
        None if i.terminating => return None,
        _ => container.resources.clone(),
    };
    Some(resources.unwrap_or_default())
}

/// The statuses of a container's volume mounts. `recursive_paths` are the paths in the container that the runtime has
/// mounted recursively read-only.
fn volume_mounts(container: &Container, recursive_paths: &[String]) -> Option<Vec<VolumeMountStatus>> {
    let mounts: Vec<_> = container
        .volume_mounts
        .iter()
        .flatten()
        .map(|m| {
            let read_only = m.read_only.unwrap_or(false);
            VolumeMountStatus {
                name: m.name.clone(),
                mount_path: m.mount_path.clone(),
                read_only: read_only.then_some(true),
                // A container that requires a recursive read-only mount never runs without it.
                recursive_read_only: read_only.then(|| {
                    let path = std::path::Path::new("/").join(&m.mount_path);
                    let recursive = m.recursive_read_only.as_deref() == Some("Enabled")
                        || recursive_paths.iter().any(|other| path == std::path::Path::new(other));
                    if recursive { "Enabled" } else { "Disabled" }.to_owned()
                }),
                volume_status: None,
            }
        })
        .collect();
    Some(mounts).filter(|m| !m.is_empty())
}

/// The status of a container that has no instance in the runtime: it was not created yet, or has been removed. `old` is
/// its status in the API. `has_init` selects the waiting reason `PodInitializing`. `mains_started` says that a main
/// container has an instance, so that a regular init container counts as completed.
fn status_without_instance(
    i: &Inputs<'_>,
    kind: Kind,
    container: &Container,
    old: Option<&ContainerStatus>,
    has_init: bool,
    mains_started: bool,
) -> ContainerStatus {
    let mut status = ContainerStatus {
        name: container.name.clone(),
        image: container.image.clone().unwrap_or_default(),
        started: Some(false),
        ..ContainerStatus::default()
    };

    let was = old.and_then(|o| o.state.as_ref());
    if let (Some(old), Some(state)) = (old, was)
        && state.terminated.is_some()
    {
        // The runtime has removed an instance whose termination was already reported.
        return ContainerStatus {
            started: Some(false),
            ready: old.ready && kind == Kind::Init,
            ..old.clone()
        };
    }

    if let Some(old) = old {
        status.restart_count = old.restart_count;
        status.last_state = old.last_state.clone();
    }

    if kind == Kind::Init && !spec::is_sidecar(container) && mains_started {
        status.state = Some(terminated_state(ContainerStateTerminated {
            exit_code: 0,
            reason: Some("Completed".into()),
            message: Some(
                "Unable to get init container status from container runtime and pod has been initialized, treat it as exited normally"
                    .into(),
            ),
            ..ContainerStateTerminated::default()
        }));
        status.ready = true;
        return status;
    }

    if was.is_some_and(spec::is_reported_running) {
        if kind == Kind::Ephemeral || !spec::restarts(i.pod, container, 137) {
            return ContainerStatus { state: Some(lost_state(None)), ..status };
        }
        status.last_state = Some(terminated_state(ContainerStateTerminated {
            exit_code: 137,
            reason: Some("ContainerStatusUnknown".into()),
            message: Some(
                "The container could not be located when the pod was deleted.  The container used to be Running"
                    .into(),
            ),
            ..ContainerStateTerminated::default()
        }));
        if i.pod.metadata.deletion_timestamp.is_none() {
            status.restart_count += 1;
        }
    }

    let default = if has_init { "PodInitializing" } else { "ContainerCreating" };
    let (reason, message) = match i.waiting.get(&container.name) {
        Some((reason, message)) => (reason.clone(), Some(message.clone()).filter(|m| !m.is_empty())),
        None => (default.to_owned(), None),
    };
    status.state = Some(waiting_state(reason, message));
    status
}

fn waiting_state(reason: String, message: Option<String>) -> ContainerState {
    ContainerState {
        waiting: Some(ContainerStateWaiting { reason: Some(reason), message }),
        ..ContainerState::default()
    }
}

fn terminated_state(terminated: ContainerStateTerminated) -> ContainerState {
    ContainerState { terminated: Some(terminated), ..ContainerState::default() }
}

/// Converts a runtime timestamp, in nanoseconds since the epoch, to an API time.
fn time(nanos: i64) -> Option<Time> {
    // A container that never started has no such time; the API shows the epoch then, as upstream does.
    Some(Time(whole_seconds(timestamp(nanos.max(0)))))
}

/// The terminated state of an exited instance, with its message cut to the container's share of [`MESSAGES_BYTES_MAX`].
fn terminated(i: &Inputs<'_>, instance: &Instance) -> ContainerState {
    let containers = spec::init_containers(i.pod).len()
        + spec::spec(i.pod).containers.len()
        + spec::ephemeral_containers(i.pod).len();
    let share = MESSAGES_BYTES_MAX / containers.max(1);
    let message = (0..=share.min(instance.message.len())).rev().find_map(|end| instance.message.get(..end));

    terminated_state(ContainerStateTerminated {
        container_id: Some(format!("{}://{}", i.runtime, instance.id)),
        exit_code: instance.exit_code,
        reason: Some(instance.reason.clone()).filter(|r| !r.is_empty()),
        message: message.filter(|m| !m.is_empty()).map(str::to_owned),
        started_at: time(instance.started_at),
        finished_at: time(instance.finished_at),
        signal: None,
    })
}

/// The status of a container whose newest instance in the runtime is `instance`. `old` is the container's current
/// status in the API.
fn status_from_instance(
    i: &Inputs<'_>,
    kind: Kind,
    container: &Container,
    instance: &Instance,
    old: Option<&ContainerStatus>,
) -> ContainerStatus {
    let running = instance.running();
    let started = running && (i.started)(container, instance);
    let mut status = ContainerStatus {
        name: container.name.clone(),
        image: instance.image.clone(),
        image_id: instance.image_id.clone(),
        container_id: Some(format!("{}://{}", i.runtime, instance.id)),
        restart_count: instance.restarts as i32,
        started: Some(started),
        stop_signal: super::container::stop_signal_name(instance.stop_signal).map(str::to_owned),
        ready: match kind {
            Kind::Init if !spec::is_sidecar(container) => instance.has_initialized(),
            Kind::Ephemeral => false,
            _ => running && started && (i.ready)(container, instance),
        },
        last_state: i.observed.previous(&container.name).filter(|p| p.exited()).map(|p| terminated(i, p)),
        user: instance.user.clone().map(|(uid, gid, groups)| ContainerUser {
            linux: Some(LinuxContainerUser {
                uid,
                gid,
                supplemental_groups: Some(groups).filter(|g| !g.is_empty()),
            }),
        }),
        ..ContainerStatus::default()
    };

    if status.last_state.is_none() {
        // The previous instance may have been removed; keep its last reported state.
        status.last_state = old
            .filter(|o| o.restart_count == status.restart_count)
            .and_then(|o| o.last_state.clone())
            .filter(|s| s.terminated.as_ref().is_some_and(|t| t.container_id != status.container_id));
    }

    status.state = Some(match instance.state {
        // A terminating pod has given up its hooks.
        RuntimeState::Running if instance.awaits_post_start && !i.terminating => {
            waiting_state("ContainerCreating".into(), Some(pod_report::POST_START_RUNS.into()))
        }
        RuntimeState::Running => ContainerState {
            running: Some(ContainerStateRunning { started_at: time(instance.started_at) }),
            ..ContainerState::default()
        },
        RuntimeState::Exited => terminated(i, instance),
        RuntimeState::Created => {
            let reason = i.waiting.get(&container.name);
            waiting_state(
                reason.map_or_else(|| "ContainerCreating".to_owned(), |r| r.0.clone()),
                reason.map(|r| r.1.clone()),
            )
        }
        RuntimeState::Unknown => lost_state(status.container_id.clone()),
    });

    // The API lets no container leave the terminated state if its exit code rules out a restart. A container that
    // restarts anyway, such as an interrupted one, is therefore reported as waiting from the start.
    let restarts_despite_exit_code =
        instance.is_restarted(i.pod, container) && !spec::restarts(i.pod, container, instance.exit_code);
    // Only a regular init container is ready after its exit.
    let runs_again = instance.is_restarted(i.pod, container) && !status.ready
        || is_past(instance, last_reset(i.pod, i.observed));
    let restarting = ("ContainerCreating".to_owned(), String::new());
    if instance.exited()
        && !i.terminating
        && runs_again
        && kind != Kind::Ephemeral
        && let Some((reason, message)) =
            i.waiting.get(&container.name).or(restarts_despite_exit_code.then_some(&restarting))
    {
        // The container will restart, so its termination becomes the last state.
        status.last_state = status.state.take();
        status.state = Some(waiting_state(reason.clone(), Some(message.clone()).filter(|m| !m.is_empty())));
    }
    status
}
