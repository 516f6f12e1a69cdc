//! The pod lifecycle as a state machine. [`step`] takes an event and returns actions; it does no I/O, never blocks and
//! reads no clock. `worker` observes the runtime, executes the actions, and reports each operation's result.

use std::collections::{BTreeMap, HashMap, HashSet};

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Container, Pod, PodStatus, ResourceRequirements};
use serde_json::Value;

use super::operations::{SandboxError, StartError};
use super::plan::{self, Backoff, Knowledge, Unhealthy};
use super::resize;
use crate::model::observed::{Instance, Observed};
use crate::model::spec;
use crate::model::verdict::Verdict;
use crate::resources::cgroup;

/// The longest back-off of a start. A later time is from before the clock went back.
const RETRY_MAX: SignedDuration = SignedDuration::from_mins(5);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// Containers are reconciled with the spec.
    Running,
    /// Containers are being stopped, within this many seconds.
    Terminating {
        grace: i64,
    },
    /// Containers and sandbox are stopped; volumes are being removed.
    Stopped,
    /// Nothing is left but records, until the API object is gone.
    Cleaned,
    Removed,
}

/// The target of an operation. Each has at most one operation running.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Target {
    Sandbox,
    Volumes,
    /// A container of the spec, by name.
    Container(String),
    /// A container or sandbox of the runtime, by id.
    Instance(String),
    /// The whole pod, during termination.
    Pod,
    /// The status in the API.
    Status,
    /// The object in the API.
    Object,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Operation {
    Planned(plan::Action),
    SyncVolumes,
    /// Resizes a running container in place.
    Resize {
        id: String,
        name: String,
        resources: ResourceRequirements,
        /// The pod-level resources, which also limit the container.
        whole: ResourceRequirements,
    },
    /// Shortens the grace period of a terminating container.
    StopWithin {
        id: String,
        grace: i64,
    },
    Terminate {
        grace: i64,
    },
    /// Unmounts volumes and removes the control group.
    Clean,
    /// Removes the remaining runtime objects and files.
    Remove,
    WriteStatus {
        object: ObjectId,
        patch: Value,
    },
    DeleteObject,
}

impl Operation {
    pub fn target(&self) -> Target {
        match self {
            Operation::Planned(action) => match action {
                plan::Action::CreateSandbox { .. } | plan::Action::ResetSandbox => Target::Sandbox,
                plan::Action::Start { name, .. }
                | plan::Action::PostStart { name, .. }
                | plan::Action::Kill { name, .. } => Target::Container(name.clone()),
                plan::Action::RemoveInstance { id } | plan::Action::RemoveSandbox { id } => {
                    Target::Instance(id.clone())
                }
                plan::Action::Finish => Target::Pod,
            },
            Operation::SyncVolumes => Target::Volumes,
            Operation::Resize { name, .. } => Target::Container(name.clone()),
            Operation::StopWithin { id, .. } => Target::Instance(id.clone()),
            Operation::Terminate { .. } | Operation::Clean | Operation::Remove => Target::Pod,
            Operation::WriteStatus { .. } => Target::Status,
            Operation::DeleteObject => Target::Object,
        }
    }
}

impl Operation {
    /// Completes "failed to" in the log.
    pub fn name(&self) -> &'static str {
        match self {
            Operation::Planned(action) => match action {
                plan::Action::CreateSandbox { .. } => "create the pod's sandbox",
                plan::Action::ResetSandbox => "stop unusable sandboxes",
                plan::Action::Start { .. } => "start a container",
                plan::Action::PostStart { .. } => "run a postStart hook",
                plan::Action::Kill { .. } => "stop a container",
                plan::Action::RemoveInstance { .. } => "remove a container",
                plan::Action::RemoveSandbox { .. } => "remove a sandbox",
                plan::Action::Finish => "finish",
            },
            Operation::SyncVolumes => "sync volumes",
            Operation::Resize { .. } => "resize a container",
            Operation::StopWithin { .. } => "shorten a grace period",
            Operation::Terminate { .. } => "stop the pod",
            Operation::Clean => "remove the pod's volumes and cgroup",
            Operation::Remove => "remove the pod's containers and logs",
            Operation::WriteStatus { .. } => "update the pod's status",
            Operation::DeleteObject => "delete the Pod object",
        }
    }
}

/// An object of the API at one revision.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ObjectId {
    pub namespace: String,
    pub name: String,
    pub uid: String,
    pub revision: u64,
}

/// Why an operation did not succeed.
#[derive(Clone, Debug, PartialEq)]
pub enum Failure {
    Start(StartError),
    Sandbox(SandboxError),
    /// The API object no longer exists.
    NoObject,
    /// Expected, or reported elsewhere: it is retried without a log message.
    Quiet,
    Other(String),
}

pub enum Event<'a> {
    /// The pod, its containers or the node may have changed, or a deadline has passed.
    Observed(View<'a>),
    /// The status has been computed: `patch` is what differs from the status of `object` in the API. A static pod without
    /// a mirror has no object.
    Computed {
        pod: &'a Pod,
        gone: bool,
        object: Option<ObjectId>,
        patch: Option<Value>,
    },
    Ended {
        operation: Operation,
        result: Result<(), Failure>,
    },
}

/// The pod's state in the API, the runtime and the rest of the kubelet.
pub struct View<'a> {
    /// With its allocated resources in the spec.
    pub pod: &'a Pod,
    /// The status in the API.
    pub status: &'a PodStatus,
    pub observed: &'a Observed,
    /// The API object or the manifest is gone.
    pub gone: bool,
    /// An external request to terminate the pod, with its grace period in seconds.
    pub verdict: Option<&'a (Verdict, Option<i64>)>,
    /// The machine is being shut down.
    pub shutting_down: bool,
    pub started: &'a dyn Fn(&Container, &Instance) -> bool,
    /// By container id.
    pub unhealthy: &'a HashMap<String, Unhealthy>,
    /// `None` while a volume operation is in progress.
    pub volumes: Option<Volumes>,
    /// An API object that the pod uses has changed, or a restore has released a volume.
    pub objects_changed: bool,
    /// The node has got something that a start may have lacked, such as an image or a driver.
    pub has_arrival: bool,
}

#[derive(Clone, Copy, Debug, Default)]
pub struct Volumes {
    pub mounted: usize,
    /// When a token has to be renewed.
    pub refresh_at: Option<Timestamp>,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Action {
    Begin(Operation),
    /// Aborts all operations under way.
    Abort,
    /// Reads the pod's containers from the runtime again.
    Observe,
    /// Releases the pod's node resources for other pods.
    ReleaseResources,
    /// A warning event about a container.
    Warn {
        container: String,
        reason: &'static str,
        message: String,
    },
    /// The next step is due at this time, if nothing happens before.
    WakeAt(Timestamp),
}

/// How far a pod's termination has been reported to the API.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Record {
    Current,
    /// The API has the final status.
    Final,
    Deleted,
}

/// What a downward API volume can show of a pod, and what may change.
#[derive(PartialEq)]
struct Shown {
    labels: Option<BTreeMap<String, String>>,
    annotations: Option<BTreeMap<String, String>>,
    resources: Vec<Option<ResourceRequirements>>,
}

impl Shown {
    fn of(pod: &Pod) -> Shown {
        let containers = spec::init_containers(pod).iter().chain(&spec::spec(pod).containers);
        Shown {
            labels: pod.metadata.labels.clone(),
            annotations: pod.metadata.annotations.clone(),
            resources: containers
                .map(|c| &c.resources)
                .chain([&spec::spec(pod).resources])
                .cloned()
                .collect(),
        }
    }
}

pub struct State {
    pub stage: Stage,
    /// Why the pod is terminated before its containers finish.
    pub verdict: Option<Verdict>,
    /// The waiting reason and message of containers that should be running.
    pub waiting: BTreeMap<String, (String, String)>,
    /// The resources of running containers, by container id.
    pub applied: HashMap<String, ResourceRequirements>,
    /// The pod-level resources last applied to each container, by container ID.
    applied_pod_level: HashMap<String, ResourceRequirements>,
    /// Containers that may have other resources than `applied`, because an update's outcome is unknown.
    unsure: HashSet<String>,
    /// A resize in progress: type, reason and message of its condition.
    pub resize: Option<(&'static str, &'static str, String)>,
    operations: BTreeMap<Target, Operation>,
    /// The earliest retry time after a failure, by container name; the empty name is the sandbox.
    not_before: HashMap<String, Timestamp>,
    sandbox_failures: u32,
    /// Whether the last attempt to create the sandbox has failed to set up a volume.
    awaits_volumes: bool,
    crash_loops: HashMap<String, Backoff>,
    /// The first and the longest CrashLoopBackOff delay.
    pub crash_loop_first: SignedDuration,
    pub crash_loop_max: SignedDuration,
    generation: Option<i64>,
    /// When to retry a failed pod-level operation.
    retry_at: Option<Timestamp>,
    /// What was last projected into volumes.
    shown: Option<Shown>,
    /// When volumes may be synced again after a failure.
    volumes_not_before: Option<Timestamp>,
    /// Projected data has changed since the volumes were last synced.
    volumes_outdated: bool,
    record: Record,
    /// The last status written, and to which revision of the pod.
    written: Option<(u64, Value)>,
    last_step: Timestamp,
}

/// Applies `event` and returns the resulting actions.
pub fn step(state: &mut State, event: Event<'_>, now: Timestamp) -> Vec<Action> {
    let mut actions = Vec::new();
    if now < std::mem::replace(&mut state.last_step, now) {
        // Retries would wait until the clock has caught up.
        state.not_before.clear();
        (state.retry_at, state.volumes_not_before) = (None, None);
    }
    match event {
        Event::Observed(view) => state.observed(&view, now, &mut actions),
        Event::Computed { pod, gone, object, patch } => {
            state.computed(gone, object, patch, &mut actions);
            state.finish(pod, gone, &mut actions);
        }
        Event::Ended { operation, result } => state.ended(operation, result, now, &mut actions),
    }
    actions
}

fn seconds(n: i64) -> SignedDuration {
    SignedDuration::from_secs(n)
}

/// When the pod's `activeDeadlineSeconds` expires.
fn active_until(pod: &Pod, status: &PodStatus) -> Option<Timestamp> {
    let limit = spec::spec(pod).active_deadline_seconds?;
    Some(status.start_time.as_ref()?.0 + seconds(limit))
}

fn has_ended(status: &PodStatus) -> bool {
    matches!(status.phase.as_deref(), Some("Failed" | "Succeeded"))
}

impl State {
    /// The initial state of a pod, which may have run or terminated before the kubelet restarted.
    pub fn new(pod: &Pod, status: &PodStatus, observed: &Observed) -> State {
        let was_resizing = status
            .observed_generation
            .is_some_and(|seen| Some(seen) < pod.metadata.generation)
            || status.conditions.iter().flatten().any(|condition| condition.type_ == "PodResizeInProgress");
        let over = has_ended(status) && observed.running().next().is_none() && observed.current().is_none();
        State {
            stage: if over { Stage::Stopped } else { Stage::Running },
            verdict: None,
            waiting: BTreeMap::new(),
            applied: HashMap::new(),
            applied_pod_level: HashMap::new(),
            unsure: if was_resizing {
                observed.running().map(|i| i.id.clone()).collect()
            } else {
                HashSet::new()
            },
            resize: None,
            operations: BTreeMap::new(),
            not_before: HashMap::new(),
            sandbox_failures: 0,
            awaits_volumes: false,
            crash_loops: HashMap::new(),
            crash_loop_first: crate::config::CRASH_LOOP_FIRST,
            crash_loop_max: crate::config::CRASH_LOOP_MAX,
            generation: None,
            retry_at: None,
            shown: None,
            volumes_not_before: None,
            volumes_outdated: false,
            record: Record::Current,
            written: None,
            last_step: Timestamp::MIN,
        }
    }

    /// Whether the container is being started.
    pub fn is_starting(&self, container: &str) -> bool {
        let operation = self.operations.get(&Target::Container(container.to_owned()));
        matches!(operation, Some(Operation::Planned(plan::Action::Start { .. })))
    }

    /// Whether the container's postStart hook, or its time to finish before a client attaches, is under way. Until then
    /// it is neither started nor probed.
    pub fn is_settling(&self, container: &Container, instance: &Instance) -> bool {
        instance.awaits_post_start || container.stdin_once == Some(true) && self.is_starting(&container.name)
    }

    fn is_free(&self, target: &Target) -> bool {
        !self.operations.contains_key(target)
    }

    fn begin(&mut self, operation: Operation, actions: &mut Vec<Action>) {
        let target = operation.target();
        if self.is_free(&target) {
            self.operations.insert(target, operation.clone());
            actions.push(Action::Begin(operation));
        }
    }

    fn observed(&mut self, view: &View<'_>, now: Timestamp, actions: &mut Vec<Action>) {
        if view.pod.metadata.generation != self.generation {
            // A spec change retries failed operations immediately.
            self.generation = view.pod.metadata.generation;
            self.not_before.clear();
            self.volumes_not_before = None;
        }
        self.retry_at = self.retry_at.filter(|at| *at > now);
        actions.extend(self.retry_at.map(Action::WakeAt));
        self.volumes_outdated |= view.objects_changed;
        self.end_back_offs(view, now);
        if self.verdict.is_none() {
            self.verdict = view.verdict.map(|(verdict, _)| verdict.clone());
        }
        if self.stage == Stage::Running {
            self.check_end(view, now);
        } else if self.stage == Stage::Cleaned
            && view.observed.current().is_some()
            && self.is_free(&Target::Pod)
        {
            // A call that had timed out has created a sandbox after all.
            self.end_within(spec::grace_seconds(view.pod));
        }
        match self.stage {
            // Containers that exit during a node shutdown restart after the next boot.
            Stage::Running if view.shutting_down => {}
            Stage::Running => self.keep_running(view, now, actions),
            Stage::Terminating { grace } => {
                if self.is_free(&Target::Pod) && self.retry_at.is_none() {
                    self.terminate(grace, actions);
                } else {
                    self.shorten(view, grace, actions);
                }
            }
            Stage::Stopped if self.retry_at.is_none() => {
                // A refresh may hang, or bring back what is removed.
                if !self.is_free(&Target::Volumes) {
                    self.abort(actions);
                }
                self.begin(Operation::Clean, actions)
            }
            Stage::Stopped | Stage::Cleaned | Stage::Removed => {}
        }

        // A container may need its token for days of grace. The node cannot read the objects of a pod that is gone.
        let uses_volumes = match self.stage {
            Stage::Running if !view.shutting_down => true,
            Stage::Running | Stage::Terminating { .. } => {
                !view.gone && view.observed.running().next().is_some()
            }
            Stage::Stopped | Stage::Cleaned | Stage::Removed => false,
        };
        if uses_volumes {
            self.refresh_volumes(view, now, actions);
        }
    }

    /// Makes failed starts due at once if what they lacked may have come, such as a Secret, an image or the end of a
    /// restore's hold. The back-offs of crashes and of pulls still apply.
    fn end_back_offs(&mut self, view: &View<'_>, now: Timestamp) {
        if view.has_arrival || view.objects_changed && self.awaits_volumes {
            self.sandbox_failures = 0;
            self.not_before.remove("");
        }
        if view.has_arrival || view.objects_changed {
            for name in self.waiting.keys() {
                // The entry stays, because a container that has failed holds up no later container.
                if let Some(at) = self.not_before.get_mut(name) {
                    *at = now;
                }
            }
        }
    }

    /// Decides whether the pod must terminate.
    fn check_end(&mut self, view: &View<'_>, now: Timestamp) {
        let ended = has_ended(view.status);
        let overdue = active_until(view.pod, view.status).is_some_and(|at| at <= now);
        if overdue && self.verdict.is_none() && !ended {
            self.verdict = Some(Verdict {
                reason: "DeadlineExceeded".into(),
                message: "Pod was active on the node longer than the specified deadline".into(),
                disruption: false,
            });
        }
        if view.pod.metadata.deletion_timestamp.is_some() || view.gone || self.verdict.is_some() || ended {
            let ordered = view.verdict.and_then(|(_, grace)| *grace);
            self.end_within(ordered.unwrap_or_else(|| spec::grace_seconds(view.pod)));
        }
    }

    fn end_within(&mut self, grace: i64) {
        self.stage = Stage::Terminating { grace };
        self.retry_at = None;
    }

    fn terminate(&mut self, grace: i64, actions: &mut Vec<Action>) {
        // In-flight operations could start containers that must now stop.
        let starts =
            |target: &Target| matches!(target, Target::Sandbox | Target::Volumes | Target::Container(_));
        if self.operations.keys().any(starts) {
            self.abort(actions);
        }
        self.begin(Operation::Terminate { grace }, actions);
    }

    fn abort(&mut self, actions: &mut Vec<Action>) {
        if !self.is_free(&Target::Status) {
            // It is unknown whether the write reached the API server.
            self.written = None;
        }
        self.volumes_outdated |= !self.is_free(&Target::Volumes);
        self.operations.clear();
        actions.push(Action::Abort);
    }

    /// Speeds up termination if the pod has since been deleted or evicted with a shorter grace period.
    fn shorten(&mut self, view: &View<'_>, grace: i64, actions: &mut Vec<Action>) {
        let of_deletion =
            view.pod.metadata.deletion_grace_period_seconds.map(|_| spec::grace_seconds(view.pod));
        let periods = of_deletion.into_iter().chain(view.verdict.and_then(|(_, grace)| *grace));
        let Some(wanted) = periods.min().filter(|wanted| *wanted < grace) else { return };
        self.stage = Stage::Terminating { grace: wanted };
        for instance in view.observed.running() {
            // A call with a longer grace period may be under way; the runtime takes the shorter one.
            self.operations.remove(&Target::Instance(instance.id.clone()));
            self.begin(Operation::StopWithin { id: instance.id.clone(), grace: wanted }, actions);
        }
    }

    fn keep_running(&mut self, view: &View<'_>, now: Timestamp, actions: &mut Vec<Action>) {
        let busy: HashSet<String> = self
            .operations
            .keys()
            .filter_map(|target| if let Target::Container(name) = target { Some(name.clone()) } else { None })
            .collect();
        let plan = plan::plan(
            view.pod,
            view.observed,
            &Knowledge {
                now,
                busy: &busy,
                sandbox_busy: !self.is_free(&Target::Sandbox),
                not_before: &self.not_before,
                crash_loops: &self.crash_loops,
                crash_loop_first: self.crash_loop_first,
                crash_loop_max: self.crash_loop_max,
                started: &|container, instance| {
                    !busy.contains(&container.name) && (view.started)(container, instance)
                },
                unhealthy: view.unhealthy,
            },
        );
        self.crash_loops.extend(plan.crash_loops);
        // A start that seemed to fail may have worked.
        self.waiting.retain(|name, _| !view.observed.newest(name).is_some_and(|i| i.running()));
        for (name, why) in plan.waiting {
            if why.0 == "CrashLoopBackOff" && self.waiting.get(&name) != Some(&why) {
                let message = format!(
                    "Back-off restarting failed container {name} in pod {}_{}({})",
                    spec::name(view.pod),
                    spec::namespace(view.pod),
                    spec::uid(view.pod)
                );
                actions.push(Action::Warn { container: name.clone(), reason: "BackOff", message });
            }
            self.waiting.insert(name, why);
        }
        actions.extend(plan.wake_at.map(Action::WakeAt));
        let mut finished = false;
        for action in plan.actions {
            match action {
                plan::Action::Finish => finished = true,
                action => self.begin(Operation::Planned(action), actions),
            }
        }
        if finished {
            let grace = spec::grace_seconds(view.pod);
            self.end_within(grace);
            self.terminate(grace, actions);
            return;
        }
        self.resize(view, now, actions);
        actions.extend(active_until(view.pod, view.status).map(Action::WakeAt));
    }

    /// Resizes running containers to match their allocated resources.
    fn resize(&mut self, view: &View<'_>, now: Timestamp, actions: &mut Vec<Action>) {
        let mut differing = Vec::new();
        let whole = spec::spec(view.pod).resources.clone().unwrap_or_default();
        for instance in view.observed.running() {
            let Some((kind, container)) = spec::find(view.pod, &instance.name) else { continue };
            let wanted = container.resources.clone().unwrap_or_default();
            let reported = spec::reported(view.pod, &instance.name)
                .filter(|s| s.container_id.as_deref().is_some_and(|id| id.ends_with(&instance.id)))
                .filter(|s| s.state.as_ref().is_some_and(|state| state.running.is_some()))
                .and_then(|s| s.resources.clone());
            // The spec may have changed while the container was starting.
            let first = reported.map(|own| (own, whole.clone())).or_else(|| instance.first_resources.clone());
            let (first, first_of_pod) = first.unwrap_or_else(|| (wanted.clone(), whole.clone()));
            let applied = self.applied.entry(instance.id.clone()).or_insert(first);
            let of_pod = self.applied_pod_level.entry(instance.id.clone()).or_insert(first_of_pod);
            let differs = resize::differs(applied, &wanted)
                || resize::differs(of_pod, &whole)
                || self.unsure.contains(&instance.id);
            if kind != spec::Kind::Ephemeral && differs {
                let old = cgroup::effective(applied, of_pod);
                differing.push((instance, container, old, wanted));
            }
        }
        self.applied.retain(|id, _| view.observed.by_id(id).is_some());
        self.applied_pod_level.retain(|id, _| view.observed.by_id(id).is_some());
        self.unsure.retain(|id| view.observed.by_id(id).is_some());
        if differing.is_empty() {
            self.resize = None;
            return;
        }
        // An error stays in the condition while the resize is tried again.
        self.resize.get_or_insert(("PodResizeInProgress", "", String::new()));
        for (instance, container, old, resources) in differing {
            let (id, name) = (instance.id.clone(), container.name.clone());
            let retry_at = self.not_before.get(&name).copied().filter(|at| *at > now);
            actions.extend(retry_at.map(Action::WakeAt));
            if retry_at.is_some() || !self.is_free(&Target::Container(name.clone())) {
                continue;
            }
            let new = cgroup::effective(&resources, &whole);
            let operation = if resize::restarts(&container, &old, &new) {
                let message = format!("Container {name} resize requires restart");
                Operation::Planned(plan::Action::Kill { id, name, message, grace: None })
            } else {
                Operation::Resize { id, name, resources, whole: whole.clone() }
            };
            self.begin(operation, actions);
        }
    }

    fn refresh_volumes(&mut self, view: &View<'_>, now: Timestamp, actions: &mut Vec<Action>) {
        if view.observed.current().is_none()
            || !self.is_free(&Target::Sandbox)
            || !self.is_free(&Target::Volumes)
        {
            return;
        }
        let volumes = spec::spec(view.pod).volumes.as_deref().unwrap_or_default();
        // Downward API volumes may be stale after a pod update.
        let shown = Shown::of(view.pod);
        if self.shown.as_ref() != Some(&shown) {
            self.shown = Some(shown);
            self.volumes_outdated |= volumes.iter().any(|volume| {
                let mut projections = volume.projected.iter().flat_map(|p| p.sources.iter().flatten());
                volume.downward_api.is_some() || projections.any(|s| s.downward_api.is_some())
            });
        }
        let due = view.volumes.is_some_and(|v| {
            v.refresh_at.is_some_and(|at| at <= now) || v.mounted < spec::used_volumes(view.pod).len()
        });
        if let Some(at) = self.volumes_not_before.filter(|at| *at > now) {
            actions.push(Action::WakeAt(at));
        } else if due || self.volumes_outdated {
            self.volumes_outdated = false;
            self.begin(Operation::SyncVolumes, actions);
        } else {
            actions.extend(view.volumes.and_then(|v| v.refresh_at).map(Action::WakeAt));
        }
    }

    /// Writes a status that differs from the API's, once for each revision of the object.
    fn computed(
        &mut self,
        gone: bool,
        object: Option<ObjectId>,
        patch: Option<Value>,
        actions: &mut Vec<Action>,
    ) {
        if !self.is_free(&Target::Status) || gone || self.retry_at.is_some() {
            return;
        }
        let Some(object) = object else {
            self.record(Record::Final);
            return;
        };
        if patch.is_none() {
            // A restored cluster may need the same write again.
            self.written = None;
        }
        let Some(patch) = patch.filter(|patch| {
            // The API may keep another value than the one written; writing it again would change nothing.
            self.written.as_ref() != Some(&(object.revision, patch.clone()))
        }) else {
            self.record(if self.stage == Stage::Cleaned { Record::Final } else { Record::Current });
            return;
        };
        self.written = Some((object.revision, patch.clone()));
        self.record(Record::Current);
        self.begin(Operation::WriteStatus { object, patch }, actions);
    }

    fn record(&mut self, record: Record) {
        if self.record != Record::Deleted {
            self.record = record;
        }
    }

    /// The final operations after a pod has terminated.
    fn finish(&mut self, pod: &Pod, gone: bool, actions: &mut Vec<Action>) {
        if self.stage != Stage::Cleaned || self.retry_at.is_some() {
            return;
        }
        if gone {
            self.begin(Operation::Remove, actions);
        } else if pod.metadata.deletion_timestamp.is_some() && self.record == Record::Final {
            self.begin(Operation::DeleteObject, actions);
        }
    }

    fn ended(
        &mut self,
        operation: Operation,
        result: Result<(), Failure>,
        now: Timestamp,
        actions: &mut Vec<Action>,
    ) {
        self.operations.remove(&operation.target());
        let soon = now + seconds(1);
        match (operation, result) {
            (Operation::Planned(plan::Action::CreateSandbox { .. }), result) => {
                actions.push(Action::Observe);
                self.awaits_volumes = matches!(result, Err(Failure::Sandbox(SandboxError::Volumes(_))));
                let Err(failure) = result else {
                    self.sandbox_failures = 0;
                    self.not_before.remove("");
                    return;
                };
                // Volume failures are often transient: an object was just created, or a permission just granted.
                let late =
                    matches!(failure, Failure::Sandbox(SandboxError::Volumes(_) | SandboxError::NotAttached));
                let first = std::time::Duration::from_millis(if late { 50 } else { 500 });
                let delays = backoff::Backoff::exact(first, std::time::Duration::from_secs(30));
                self.sandbox_failures += 1;
                self.not_before.insert(String::new(), now + delays.after(self.sandbox_failures));
            }
            (
                Operation::Planned(plan::Action::Start { name, .. } | plan::Action::PostStart { name, .. }),
                result,
            ) => {
                actions.push(Action::Observe);
                self.not_before.remove(&name);
                match result {
                    Ok(()) => {
                        self.waiting.remove(&name);
                    }
                    Err(Failure::Start(error)) => {
                        self.not_before.insert(name.clone(), error.retry_at.min(now + RETRY_MAX));
                        self.waiting.insert(name, (error.reason.to_owned(), error.message));
                    }
                    Err(_) => {
                        self.not_before.insert(name, soon);
                    }
                }
            }
            (Operation::Planned(_) | Operation::StopWithin { .. }, _) => actions.push(Action::Observe),
            (Operation::SyncVolumes, Ok(())) => {}
            (Operation::SyncVolumes, Err(_)) => {
                self.volumes_not_before = Some(now + seconds(5));
                self.volumes_outdated = true;
            }
            (Operation::Resize { id, resources, whole, .. }, Ok(())) => {
                self.unsure.remove(&id);
                self.applied.insert(id.clone(), resources);
                self.applied_pod_level.insert(id, whole);
                self.resize = None;
            }
            (Operation::Resize { id, name, .. }, Err(failure)) => {
                self.unsure.insert(id);
                self.not_before.insert(name, now + seconds(5));
                let message = if let Failure::Other(text) = failure { text } else { String::new() };
                self.resize = Some(("PodResizeInProgress", "Error", message));
            }
            (Operation::Terminate { .. }, result) => {
                actions.push(Action::Observe);
                if result.is_ok() {
                    self.stage = Stage::Stopped;
                    actions.push(Action::ReleaseResources);
                } else {
                    self.retry_at = Some(soon);
                }
            }
            (Operation::Clean, Ok(())) => self.stage = Stage::Cleaned,
            (Operation::Remove, Ok(())) => self.stage = Stage::Removed,
            (Operation::WriteStatus { .. }, Ok(())) => {}
            (Operation::WriteStatus { .. }, Err(Failure::NoObject)) => self.record(Record::Final),
            (Operation::DeleteObject, Ok(())) => self.record = Record::Deleted,
            (Operation::WriteStatus { .. }, Err(_)) => {
                self.written = None;
                self.retry_at = Some(soon);
            }
            (Operation::Clean | Operation::Remove | Operation::DeleteObject, Err(_)) => {
                self.retry_at = Some(soon);
            }
        }
    }
}
