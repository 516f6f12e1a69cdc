//! One task per pod: observes the runtime, executes the actions from `state`, and reports the pod's status.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Container, Node, Pod, PodStatus};
use pod_report::{Progress, Work};
use pod_rules::placement::{NodeView, node_matches};
use tokio::task::{Id, JoinError, JoinSet};
use tokio_util::sync::CancellationToken;
use tracing::Instrument;

use super::operations::PodContext;
use super::probes::Probes;
use super::resize_admission::{self, Resize};
use super::starts::Starts;
use super::state::{Action, Event, Failure, ObjectId, Operation, Stage, State, View, Volumes, step};
use super::{Dependencies, failures, log, plan, status, stops, user_namespace};
use crate::host::clock;
use crate::model::api_error::RequestError;
use crate::model::observed::{Instance, Observed};
use crate::model::pods::{PodHandle, Update};
use crate::model::verdict::Verdict;
use crate::model::{admission, spec, sysctls};
use crate::runtime::observer::Observer;

/// The result of an operation's task.
type Ended = Result<(), Failure>;

/// How often a pod resize that the node has no room for is considered again, in case the node's allocatable resources
/// have changed. A pod that frees resources wakes the worker at once, without this delay.
const RESIZE_RETRY: SignedDuration = SignedDuration::from_secs(30);

/// The name under which the kubelet's report on a pod (for `isopod why`) shows the step that reads the runtime's state.
const OBSERVING: &str = "list the pod's containers";

/// The state of the task that manages one pod on this node.
struct Worker {
    context: PodContext,
    observer: Observer,
    /// The pod's sandboxes and containers as last read from the runtime. `None` until the runtime's first response; the
    /// worker does nothing until then.
    observed: Option<Arc<Observed>>,
    /// The pod's state machine. `None` until the runtime's first response.
    state: Option<State>,
    probes: Probes,
    resize: Resize,
    user_namespace: user_namespace::Start,
    /// The tasks of the operations that are under way.
    tasks: JoinSet<Ended>,
    /// The operation that each of `tasks` executes, by task ID.
    operations: HashMap<Id, Operation>,
    /// The IDs of the containers and sandboxes whose exit event has arrived, but which the runtime's status does not
    /// show as exited yet.
    expected_exits: Vec<String>,
    /// How many reads of the runtime in a row have not yet shown an exit that an event has announced
    /// (`expected_exits`). The delay before the next read grows with it.
    stale_reads: u32,
}

/// Registers a new pod and spawns its worker. If the pod returns to the API while it is being removed, another worker
/// is started afterwards.
pub fn start(deps: &Arc<Dependencies>, handle: Arc<PodHandle>) {
    deps.pods.insert(handle.clone());
    let (tasks, deps) = (&deps.tasks, deps.clone());
    let stop = tasks.shutdown.child_token();
    tasks.spawn(async move {
        let uid = handle.uid.clone();
        run(deps.clone(), handle.clone(), stop).instrument(log::span(&handle)).await;
        if !deps.tasks.shutdown.is_cancelled() {
            deps.pods.remove(&uid);
            if let Some(pod) = handle.take_returned().filter(|_| deps.pods.get(&uid).is_none()) {
                start(&deps, Arc::new(PodHandle::new(pod, false)));
            }
        }
    });
}

/// The loop of a pod's worker: syncs, and waits for an event or a timer. Runs until the pod is fully removed, or the
/// kubelet stops.
async fn run(deps: Arc<Dependencies>, handle: Arc<PodHandle>, stop: CancellationToken) {
    let Some(pod) = handle.decode() else {
        tracing::error!("failed to decode the Pod object; the pod will not run");
        return;
    };
    let context = PodContext {
        deps,
        handle: handle.clone(),
        pod: Arc::new(pod),
        volumes: Arc::default(),
        refreshing: Arc::default(),
        starts: Starts::default(),
        stopped_sandboxes: Arc::default(),
    };

    let mut worker = Worker {
        context,
        observer: Observer::default(),
        observed: None,
        state: None,
        probes: Probes::default(),
        resize: Resize::default(),
        user_namespace: Default::default(),
        tasks: JoinSet::new(),
        operations: HashMap::new(),
        expected_exits: vec![],
        stale_reads: 0,
    };

    let mut pace = Pace::new();
    let mut timer = wall_clock::Timer::new();
    loop {
        let (started_at, is_first) = (Instant::now(), worker.state.is_none());
        let wake_at = Box::pin(worker.sync()).await;
        worker.context.deps.metrics.worked(is_first, started_at.elapsed());
        // Rate-limited, so that a bug here cannot starve other tasks of CPU.
        pace.throttle().await;

        let now = clock::now();
        let pause = wake_at.map(|at| Duration::try_from(at.duration_since(now)).unwrap_or_default());
        tokio::select! {
            biased;
            _ = stop.cancelled() => return,
            _ = handle.woken() => {}
            Some(ended) = worker.tasks.join_next_with_id() => worker.operation_ended(ended),
            _ = timer.sleep(pause.unwrap_or_default()), if pause.is_some() => {}
        }
        while let Some(ended) = worker.tasks.try_join_next_with_id() {
            worker.operation_ended(ended);
        }

        if worker.state.as_ref().is_some_and(|state| state.stage == Stage::Removed) {
            tracing::debug!("removed the pod from the node");
            worker.context.deps.images.forget(&handle.uid);
            worker.context.deps.metrics.forget_pod(&handle.uid, &handle.namespace, &handle.name);
            return;
        }
    }
}

/// Rate-limits a worker's syncs.
struct Pace {
    /// When the current one-second window began.
    since: tokio::time::Instant,
    /// The number of syncs in the current window.
    syncs: u32,
}

/// How many syncs a worker may run within a second before each further one is delayed.
const SYNCS_PER_SECOND_MAX: u32 = 100;

impl Pace {
    fn new() -> Pace {
        Pace { since: tokio::time::Instant::now(), syncs: 0 }
    }

    /// Counts a sync, and sleeps briefly if the worker is over [`SYNCS_PER_SECOND_MAX`].
    async fn throttle(&mut self) {
        if self.since.elapsed() > Duration::from_secs(1) {
            *self = Pace::new();
        }
        self.syncs += 1;
        if self.syncs > SYNCS_PER_SECOND_MAX {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
}

fn sooner(a: Option<Timestamp>, b: Option<Timestamp>) -> Option<Timestamp> {
    a.into_iter().chain(b).min()
}

impl Worker {
    fn handle(&self) -> &Arc<PodHandle> {
        &self.context.handle
    }

    /// Runs one round of a pod's worker: reads the pod's containers from the runtime, acts where they differ from the
    /// spec, and reports the pod's status. Returns the latest time for the next round, or `None` if only an event needs
    /// one.
    async fn sync(&mut self) -> Option<Timestamp> {
        let update = self.handle().take();
        self.expected_exits.extend(update.ended.iter().cloned());

        let observe_at = match self.observe().await {
            Ok(again_at) => again_at,
            // Do not go on with the previous observation: it may lack the effects of operations that have ended since.
            Err(error) => {
                tracing::warn!(%error, "failed to read the pod's containers from the runtime; will retry");
                self.handle().progress.failed(OBSERVING, &error.to_string(), true);
                self.handle().runtime_changed.store(true, Ordering::Release);
                return Some(clock::now() + SignedDuration::from_secs(1));
            }
        };
        let Some(observed) = self.observed.clone() else { return observe_at };

        let desired = update.pod.decode::<Pod>().unwrap_or_else(|error| {
            tracing::error!(%error, "failed to decode the updated Pod object; using the previous version");
            Pod::clone(&self.context.pod)
        });
        let old = self.old_status(&update, &desired);
        let mut state = match self.state.take() {
            Some(state) => state,
            None => self.take_over(&desired, &old, &observed, &update).await,
        };

        // Gather the inputs of the pure function `step`.
        let deps = self.context.deps.clone();
        let pod = self.resize.admit(&deps, &self.context.handle, &self.context.pod, desired);
        self.context.pod = pod.clone();
        let shutting_down = deps.node.going_down.load(Ordering::Acquire);
        let volumes = self.context.volumes.try_lock().ok();
        let volumes = volumes.map(|v| Volumes { mounted: v.mounted().len(), refresh_at: v.refresh_at() });
        let view = View {
            pod: &pod,
            status: &old,
            observed: &observed,
            gone: update.gone,
            verdict: update.verdict.as_ref(),
            shutting_down,
            started: &|container, instance| self.probes.started(container, instance),
            unhealthy: &self.probes.unhealthy(&pod, &observed),
            volumes,
            objects_changed: self.handle().volume_objects_changed.swap(false, Ordering::AcqRel),
            has_arrival: self.handle().has_arrival.swap(false, Ordering::AcqRel),
        };

        // Decide, and begin the operations. They run in tasks, whose end causes another round.
        let stage = state.stage;
        let cause = log::termination_cause(&view);
        let actions = step(&mut state, Event::Observed(view), clock::now());
        log::termination(stage, &state, cause);

        let mut wake_at = sooner(observe_at, self.carry_out(actions));
        if state.stage != Stage::Running {
            self.resize.abandon();
        } else if state.resize.is_none() {
            self.resize.applied(&deps, &pod);
        }
        if self.resize.pending().is_some() {
            wake_at = sooner(wake_at, Some(clock::now() + RESIZE_RETRY));
        }

        let terminating = state.stage != Stage::Running || shutting_down;
        let handle = self.handle().clone();
        self.probes.sync(&deps, &handle, &pod, &observed, terminating, &|c, i| state.is_settling(c, i));

        // Report the status.
        let (object, patch) = self.status(&state, &observed, &update, &old);
        let computed = Event::Computed { pod: &pod, gone: update.gone, object, patch };
        let actions = step(&mut state, computed, clock::now());
        wake_at = sooner(wake_at, self.carry_out(actions));
        self.state = Some(state);
        wake_at
    }

    /// Reads the pod's containers from the runtime if they may have changed. Returns when to read again if the
    /// runtime's status still lacks an exit that an event has announced. Otherwise returns `None`.
    async fn observe(&mut self) -> cri::Result<Option<Timestamp>> {
        let runtime_changed = self.handle().runtime_changed.swap(false, Ordering::AcqRel);
        // An event may have arrived since the update was taken.
        if !runtime_changed && self.expected_exits.is_empty() {
            return Ok(None);
        }

        let deps = self.context.deps.clone();
        let waiting = self.context.handle.progress.begin(Work::Runtime(OBSERVING.into()));
        let began = std::time::Instant::now();
        let observed =
            self.observer.observe(&deps.cri, &deps.node.host_ips(), &self.context.handle.uid).await;
        deps.metrics.listed_containers(began.elapsed());
        let mut observed = observed?;
        drop(waiting);
        self.handle().progress.succeeded(OBSERVING);

        self.context.mark_unusable_sandboxes(&mut observed).await;
        self.context.note_post_start_markers(&mut observed);
        log::runtime_changed(self.observed.as_deref(), &observed);
        if let Some(recorder) = deps.config.evidence.as_ref().filter(|recorder| recorder.is_on())
            && !deps.node.going_down.load(Ordering::Acquire)
        {
            Box::pin(failures::record(recorder, &self.context.handle, self.observed.as_deref(), &observed))
                .await;
        }

        let observed = Arc::new(observed);
        self.handle().set_observed(observed.clone());
        deps.pods.own(self.handle(), &observed);
        // The runtime sends an exit event shortly before its status shows the exit, or even the start; under load this
        // delay can be long.
        self.expected_exits.retain(|id| {
            observed.by_id(id).is_some_and(|i| !i.exited())
                || observed.sandboxes.iter().any(|s| s.id == *id && s.ready)
        });
        self.observed = Some(observed);

        if self.expected_exits.is_empty() {
            self.stale_reads = 0;
            return Ok(None);
        }
        self.stale_reads += 1;
        let pause =
            backoff::Backoff::exact(Duration::from_millis(4), Duration::from_secs(1)).after(self.stale_reads);
        self.handle().runtime_changed.store(true, Ordering::Release);
        Ok(Some(clock::now() + pause))
    }

    /// The pod's current status in the API. For a static pod, it is the status of the mirror pod, without a terminal
    /// phase that another component has set while the pod still runs.
    fn old_status(&self, update: &Update, pod: &Pod) -> PodStatus {
        let source = if self.handle().is_static {
            let mirror = update.mirror.as_ref().and_then(|m| m.decode::<Pod>().ok());
            let is_running =
                self.state.as_ref().is_none_or(|s| s.stage == Stage::Running && s.verdict.is_none());
            let can_finish = spec::spec(pod).restart_policy.as_deref() != Some("Always");
            mirror.and_then(|p| p.status).map(|mut status| {
                // Other components mark a mirror pod as failed, as when its node is deleted. That does not end the
                // static pod.
                let has_finished = can_finish && status::has_own_end(&status);
                status.phase.take_if(|phase| {
                    is_running && !has_finished && matches!(phase.as_str(), "Failed" | "Succeeded")
                });
                status
            })
        } else {
            pod.status.clone()
        };
        source.unwrap_or_default()
    }

    /// Builds the worker's initial state for a pod, which may have been running since before a kubelet restart. Runs
    /// the kubelet's admission unless the pod is terminal or terminating.
    async fn take_over(&mut self, pod: &Pod, old: &PodStatus, observed: &Observed, update: &Update) -> State {
        for status in old.container_statuses.iter().chain(&old.init_container_statuses).flatten() {
            let id = status.container_id.as_deref().and_then(|id| id.split_once("://")).map(|(_, id)| id);
            if let Some(id) = id
                && observed.by_id(id).is_some_and(|i| i.running())
            {
                self.probes.assume_ready(id, status.ready, status.started == Some(true));
            }
        }

        let pod = Arc::new(resize_admission::as_reported(pod));
        if pod.metadata.generation > Some(1) {
            // The pod cgroup may still lack a resize that the previous kubelet accepted.
            self.handle().set_resized(pod.clone());
        }
        self.context.pod = pod.clone();
        Box::pin(self.context.adopt_files(observed)).await;

        let mut state = State::new(&pod, old, observed);
        state.crash_loop_first = self.context.deps.config.crash_loop_first;
        state.crash_loop_max = self.context.deps.config.crash_loop_max;
        if state.stage == Stage::Running && update.verdict.is_none() {
            state.verdict = self.admit(&pod, old, observed).await;
            if state.verdict.is_none() {
                self.context.keep_objects();
            }
        }

        self.context.deps.pods.admission_ended(self.handle());
        self.context.deps.resources.balance_classes();
        state
    }

    /// Runs the kubelet's admission for the pod, and reserves its node resources. Returns why the pod is rejected, or
    /// `None` if it is admitted. A static pod, or one that ran here before, is not checked against taints, node labels
    /// and node pressure. A critical pod may preempt others.
    async fn admit(&mut self, pod: &Pod, old: &PodStatus, observed: &Observed) -> Option<Verdict> {
        let deps = &self.context.deps;
        let reference = crate::model::events::pod_reference(pod);
        let is_deleted = pod.metadata.deletion_timestamp.is_some();
        let is_established = self.handle().is_static
            || self.handle().ran_before
            || !observed.sandboxes.is_empty()
            || is_deleted;
        // A new pod waits until the pods from before the kubelet's start have claimed their resources again.
        while !is_established
            && deps.pods.are_being_adopted()
            && deps.tasks.pause(Duration::from_millis(20)).await
        {}

        let has_ended = is_deleted || matches!(old.phase.as_deref(), Some("Failed" | "Succeeded"));
        let taints =
            deps.node_informer.get_typed("", &deps.config.node_name).and_then(|node| node.spec?.taints);
        let mut allowed =
            if is_established { Ok(()) } else { admission::admit_tainted(&taints.unwrap_or_default(), pod) };
        if allowed.is_ok() && observed.sandboxes.is_empty() {
            allowed = self.check_support(pod, is_established).await;
        }

        let is_critical = self.handle().is_static || spec::is_critical(pod);
        let may_preempt = allowed.is_ok() && !has_ended && observed.sandboxes.is_empty() && is_critical;
        let has_room = may_preempt && Box::pin(super::preemption::make_room(deps, self.handle(), pod)).await;

        let pressure = *deps.node.pressure.lock();
        let allowed_under_pressure =
            if is_established { Ok(()) } else { admission::admit_under(pressure, pod) };
        let allocated = match allowed_under_pressure.and(allowed) {
            Ok(()) if !has_ended => deps.resources.allocate(pod, observed).await,
            outcome => outcome,
        };

        let name = &deps.config.node_name;
        let labels = if is_established { None } else { node_labels(deps, pod).await };
        let node = labels.as_ref().map(|labels| NodeView { name, labels });
        let admit = |()| {
            deps.pods.admit(self.handle(), pod, is_established || has_room, &deps.node.allocatable, node)
        };
        if let Err(refusal) = allocated.and_then(admit) {
            tracing::info!(reason = refusal.reason, detail = refusal.message, "rejected the pod");
            deps.events.warning(&reference, &refusal.reason, refusal.message.clone());
            return Some(Verdict { reason: refusal.reason, message: refusal.message, disruption: false });
        }

        tracing::debug!(
            uid = self.handle().uid,
            is_static = self.handle().is_static,
            is_critical,
            checked_resources = !is_established,
            node_pressure = ?pressure.names(),
            "admitted the pod"
        );
        None
    }

    /// Rejects a pod with settings that this node cannot honour: forbidden sysctls, or a `supplementalGroupsPolicy`
    /// that the runtime lacks. The latter is not checked if `is_established`, as for a static pod or one that ran
    /// before.
    async fn check_support(&self, pod: &Pod, is_established: bool) -> Result<(), admission::Refusal> {
        let refuse = |reason: &str, why: String| {
            Err(admission::Refusal { reason: reason.into(), message: format!("Pod was rejected: {why}") })
        };
        if let Some(why) = sysctls::refusal(pod, &self.context.deps.config.allowed_unsafe_sysctls) {
            return refuse("SysctlForbidden", why);
        }
        // A rejection is final, so a runtime that does not answer causes none. It is asked again before each sandbox.
        if !is_established && let Ok(Some(why)) = self.context.groups_refusal().await {
            return refuse("SupplementalGroupsPolicyNotSupported", why);
        }
        Ok(())
    }

    /// Performs the actions that `step` has returned. Returns the earliest wake-up time that they ask for, if any.
    fn carry_out(&mut self, actions: Vec<Action>) -> Option<Timestamp> {
        let mut wake_at = None;
        for action in actions {
            match action {
                Action::Begin(operation) => self.begin(operation),
                Action::Abort => {
                    self.tasks.abort_all();
                    self.tasks = JoinSet::new();
                    self.operations.clear();
                }
                Action::Observe => self.handle().runtime_changed.store(true, Ordering::Release),
                Action::ReleaseResources => {
                    self.context.deps.pods.release(self.handle());
                    self.context.deps.resources.balance_classes();
                    self.context.deps.resources.release(&self.handle().uid);
                }
                Action::Warn { container, reason, message } => {
                    let pod = &self.context.pod;
                    let kind = spec::find(pod, &container).map_or(spec::Kind::Main, |(kind, _)| kind);
                    let reference = crate::model::events::container_reference(pod, kind, &container);
                    self.context.deps.events.warning(&reference, reason, message);
                }
                Action::WakeAt(at) => wake_at = sooner(wake_at, Some(at)),
            }
        }
        wake_at
    }

    /// Spawns the task that executes an operation.
    fn begin(&mut self, operation: Operation) {
        let (context, observed) = (self.context.clone(), self.observed.clone().unwrap_or_default());
        log::operation_begins(&operation, &observed);
        let task =
            self.tasks.spawn(Box::pin(execute(context, observed, operation.clone())).in_current_span());
        self.operations.insert(task.id(), operation);
    }

    /// Passes the result of a finished operation to the state machine, and performs the resulting actions.
    fn operation_ended(&mut self, ended: Result<(Id, Ended), JoinError>) {
        let (id, result) = match ended {
            Ok((id, result)) => (id, result),
            Err(error) => (error.id(), Err(Failure::Other(error.to_string()))),
        };
        let Some(operation) = self.operations.remove(&id) else { return };
        let Some(mut state) = self.state.take() else { return };

        if let Operation::Planned(action) = &operation
            && let Some(worked) = self.user_namespace.after(&self.context.pod, action, result.is_ok())
        {
            self.context.deps.metrics.user_namespace_started(worked);
        }
        record_progress(&self.handle().progress, &operation, &result);
        if let Err(failure) = &result {
            log::operation_failed(&operation, failure);
        }

        let actions = step(&mut state, Event::Ended { operation, result }, clock::now());
        self.state = Some(state);
        // The next sync follows at once and computes the wake-up time.
        self.carry_out(actions);
    }

    /// Computes the pod's status, and stores it in the pod's handle. Returns the API object to write it to (`None` for
    /// a static pod without a mirror), and the patch (`None` if nothing has changed).
    fn status(
        &self,
        state: &State,
        observed: &Observed,
        update: &Update,
        old: &PodStatus,
    ) -> (Option<ObjectId>, Option<serde_json::Value>) {
        let deps = &self.context.deps;
        let pod = &*self.context.pod;
        let uid = &self.context.handle.uid;
        let started = |c: &Container, i: &Instance| !state.is_settling(c, i) && self.probes.started(c, i);
        let ready = |c: &Container, i: &Instance| !state.is_settling(c, i) && self.probes.ready(c, i);
        let resources =
            |c: &Container, i: &Instance| state.applied.get(&i.id).cloned().or_else(|| c.resources.clone());
        let devices = |c: &Container| {
            let mut health = deps.resources.devices.health(uid, &c.name);
            health.extend(deps.resources.dra.health(pod, c));
            health
        };

        // The machine's shutdown stops pods without their workers.
        let shutting_down = deps.node.going_down.load(Ordering::Acquire);
        let is_stopped = !matches!(state.stage, Stage::Running | Stage::Terminating { .. }) || shutting_down;
        let new = status::generate(&status::Inputs {
            shutting_down,
            devices: &devices,
            holds_resources: !is_stopped || deps.resources.dra.holds(uid),
            resources: &resources,
            resize: state.resize.as_ref(),
            resize_pending: self.resize.pending(),
            pod,
            old,
            observed,
            now: clock::now(),
            waiting: &state.waiting,
            ready: &ready,
            started: &started,
            host_ips: &deps.node.host_ips(),
            runtime: &deps.runtime.name,
            terminating: state.stage != Stage::Running,
            verdict: state.verdict.as_ref(),
        });

        let target = if self.handle().is_static { update.mirror.as_ref() } else { Some(&update.pod) };
        let object = target.map(|object| ObjectId {
            namespace: object.namespace().to_owned(),
            name: object.name().to_owned(),
            uid: object.uid().to_owned(),
            revision: object.resource_version,
        });
        let (Ok(new), Ok(old)) = (serde_json::to_value(&new), serde_json::to_value(old)) else {
            return (object, None);
        };

        let new = Arc::new(new);
        let before = self.handle().set_status(new.clone());
        deps.pods.changes.send_replace(());
        log::status_changed(before.as_deref().unwrap_or(&old), &new);
        deps.metrics.status_changed(before.as_deref().unwrap_or(&old), &new, self.handle().seen_since);
        (object, crate::model::status_patch::difference(&old, &new))
    }
}

/// The node's labels, for checking the pod's node selector and affinity. `None` if the Node is not cached. If the
/// cached labels do not suit the pod, they are read from the API again, because a rejection is final.
async fn node_labels(deps: &Dependencies, pod: &Pod) -> Option<BTreeMap<String, String>> {
    let (name, spec) = (&deps.config.node_name, spec::spec(pod));
    let labels = deps.node_informer.get_typed("", name)?.metadata.labels.unwrap_or_default();
    let (selector, node) =
        (spec.node_selector.clone().unwrap_or_default(), NodeView { name, labels: &labels });
    if node_matches(&selector, spec.affinity.as_ref(), node) {
        return Some(labels);
    }
    let live = deps.client.all::<Node>().get(name).await;
    Some(live.ok().and_then(|node| node.metadata.labels).unwrap_or(labels))
}

/// Records an operation's result for the kubelet's report on the pod (for `isopod why`): keeps the error of a failed
/// container start, sandbox creation or teardown, or clears the error after a success.
fn record_progress(progress: &Progress, operation: &Operation, result: &Ended) {
    let step = operation.name();
    let is_teardown = matches!(
        operation,
        Operation::Planned(plan::Action::ResetSandbox) | Operation::Terminate { .. } | Operation::Clean
    );

    match result {
        Ok(())
            if matches!(
                operation,
                Operation::Planned(plan::Action::CreateSandbox { .. }) | Operation::Terminate { .. }
            ) =>
        {
            progress.recovered()
        }
        Ok(()) => progress.succeeded(step),
        // The message may quote a command or a subPath in which a Secret's value was expanded.
        Err(Failure::Start(error)) => progress.failed(step, error.reason, false),
        Err(Failure::Sandbox(error)) => progress.failed(step, &error.to_string(), false),
        Err(Failure::Other(message)) if is_teardown => progress.failed(step, message, true),
        Err(_) => {}
    }
}

fn failed(error: impl std::fmt::Display) -> Failure {
    Failure::Other(error.to_string())
}

/// Converts the error of an API request. An unreachable API server gives [`Failure::Quiet`], which is retried without a
/// log message.
fn request_failed(error: RequestError) -> Failure {
    if matches!(error, RequestError::Unreachable) { Failure::Quiet } else { failed(error) }
}

/// Executes one operation on a pod. This is the body of the operation's task.
async fn execute(context: PodContext, observed: Arc<Observed>, operation: Operation) -> Ended {
    let deps = &context.deps;
    let _step = context.handle.progress.begin(Work::Step(operation.name().into()));
    match operation {
        Operation::Planned(action) => return execute_planned(&context, &observed, action).await,
        Operation::SyncVolumes => {
            // Failures are reported as events.
            context.sync_volumes(&observed).await.map_err(|_| Failure::Quiet)
        }
        Operation::Resize { id, name, .. } => match spec::find(&context.pod, &name) {
            Some((_, container)) => {
                let began = Instant::now();
                let outcome = context.resize(&id, &container).await;
                deps.metrics.resizes.applied(outcome.is_ok(), began.elapsed());
                outcome.map_err(|error| {
                    let error = error.to_string();
                    let text = resize_admission::summary("error", &context.pod, &error);
                    deps.events.warning(
                        &crate::model::events::pod_reference(&context.pod),
                        "ResizeError",
                        text,
                    );
                    Failure::Other(error)
                })
            }
            None => Ok(()),
        },
        Operation::StopWithin { id, grace } => {
            context.signal(&id, grace).await;
            Ok(())
        }
        Operation::Terminate { grace } => {
            // Leftovers of aborted operations belong to the pod too.
            context.starts.close().await;
            let observed = context.observe().await.map_err(failed)?;
            context.terminate(&observed, grace).await.map_err(failed)
        }
        Operation::Clean => context.clean().await.map_err(failed),
        Operation::Remove => context.remove().await.map_err(failed),
        Operation::WriteStatus { object, patch } => {
            match deps.patch_status(&object.namespace, &object.name, &object.uid, patch).await {
                Ok(Some(answer)) => {
                    context.handle.written(answer);
                    Ok(())
                }
                Ok(None) => Err(Failure::NoObject),
                Err(error) => Err(request_failed(error)),
            }
        }
        Operation::DeleteObject => deps.delete_pod(&context.pod).await.map_err(request_failed),
    }
}

/// Executes one action of a plan.
async fn execute_planned(context: &PodContext, observed: &Observed, action: plan::Action) -> Ended {
    // Pauses after a failure, because these actions are planned again as soon as they have ended.
    let paced = async |outcome: Result<(), super::operations::Error>| {
        if outcome.is_err() {
            tokio::time::sleep(stops::PAUSE).await;
        }
        outcome.map_err(failed)
    };
    match action {
        plan::Action::CreateSandbox { attempt } => {
            let created = context.create_sandbox(attempt, observed).await;
            context.deps.metrics.pod_started(created.is_ok());
            created.map_err(Failure::Sandbox)?;
        }
        plan::Action::ResetSandbox => paced(context.reset().await).await?,
        plan::Action::Start { kind, name, restarts } => {
            let started = context.start(kind, &name, restarts, observed).await;
            let reason = started.as_ref().err().map(|error| error.reason);
            context.deps.metrics.container_started(kind, reason);
            started.map_err(Failure::Start)?;
        }
        plan::Action::PostStart { id, .. } => {
            if let Some(instance) = observed.by_id(&id) {
                context.post_start(instance, observed).await.map_err(Failure::Start)?;
            }
        }
        plan::Action::Kill { id, message, grace, .. } => {
            if let Some(instance) = observed.by_id(&id) {
                context.kill(instance, &message, grace).await;
            }
        }
        plan::Action::RemoveInstance { id } => {
            if let Some(instance) = observed.by_id(&id) {
                paced(context.remove_instance(instance).await).await?;
            }
        }
        plan::Action::RemoveSandbox { id } => paced(context.remove_sandbox(&id).await).await?,
        // `state` turns it into the pod's termination.
        plan::Action::Finish => {}
    }
    Ok(())
}
