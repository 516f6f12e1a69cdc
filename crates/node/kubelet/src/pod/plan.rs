//! Computes a pod's next actions: a pure function of its spec, the runtime's state and the worker's state.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap, HashSet};

use cri::api::ContainerState;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Container, Pod};

use crate::model::observed::{Instance, Observed, timestamp};
use crate::model::options;
use crate::model::spec::{self, Kind};

/// A container's CrashLoopBackOff delay is reset if more than this time has passed since the exit that last advanced
/// it.
const CRASH_LOOP_RESET: SignedDuration = SignedDuration::from_mins(10);
/// The first restart delay of a container with quick restarts, which replace CrashLoopBackOff's delays for the main
/// container of a Compose service, or of a pod with the option `quick_restarts`.
const QUICK_FIRST: SignedDuration = SignedDuration::from_millis(100);
/// The longest restart delay of a container with quick restarts, such as a Compose service's. The kubelet's longest
/// CrashLoopBackOff delay applies instead if it is shorter.
const QUICK_MAX: SignedDuration = SignedDuration::from_mins(1);
/// How long a container with quick restarts, such as a Compose service's, must run for its restart delay to be reset.
const QUICK_RESET: SignedDuration = SignedDuration::from_secs(10);

/// A container's CrashLoopBackOff state.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Backoff {
    /// How long the restart after the container's next exit is delayed.
    pub delay: SignedDuration,
    /// The exit time of the last run that advanced the back-off.
    pub at: Timestamp,
}

/// Why and how to kill a running container that has failed a probe.
#[derive(Clone, Debug, PartialEq)]
pub struct Unhealthy {
    /// The message of the event that reports the kill.
    pub message: String,
    /// The probe's own termination grace period in seconds. `None` means the pod's.
    pub grace: Option<i64>,
}

/// The input to [`plan`] that only the pod's worker knows, and the runtime does not: probe results, back-offs, and
/// operations under way.
pub struct Knowledge<'a> {
    pub now: Timestamp,
    /// The names of the containers that have an operation (such as a start or a kill) under way.
    pub busy: &'a HashSet<String>,
    /// True while a sandbox is being created or torn down, or volumes are being set up. Nothing is planned meanwhile.
    pub sandbox_busy: bool,
    /// The earliest time to try again after a failed start or resize, by container name. The empty name stands for the
    /// creation of the sandbox.
    pub not_before: &'a HashMap<String, Timestamp>,
    /// The CrashLoopBackOff state of each container that has been restarted, by container name.
    pub crash_loops: &'a HashMap<String, Backoff>,
    /// The first CrashLoopBackOff delay.
    pub crash_loop_first: SignedDuration,
    /// The longest CrashLoopBackOff delay.
    pub crash_loop_max: SignedDuration,
    /// Returns whether a running container has started up: it has no startup probe, or that probe has succeeded.
    pub started: &'a dyn Fn(&Container, &Instance) -> bool,
    /// The running containers that have failed a probe and must be killed, by container ID.
    pub unhealthy: &'a HashMap<String, Unhealthy>,
}

/// One thing that a plan asks the pod's worker to do in the runtime.
#[derive(Clone, Debug, PartialEq)]
pub enum Action {
    /// Creates the pod's sandbox. `attempt` is 0 for the first sandbox, and grows with each replacement.
    CreateSandbox { attempt: u32 },
    /// Stops unusable sandboxes and their containers, so that a new one can be created.
    ResetSandbox,
    /// Creates and starts an instance of a container. `restarts` is the restart count of the new instance.
    Start { kind: Kind, name: String, restarts: u32 },
    /// Runs the postStart hook of a running instance.
    PostStart { id: String, name: String },
    /// Stops a running instance. `grace` is the grace period in seconds; `None` means the pod's.
    Kill { id: String, name: String, message: String, grace: Option<i64> },
    /// Terminates the pod, because its containers have finished or one of its init containers has failed for good.
    Finish,
    /// Removes an old instance of a container from the runtime, with its logs.
    RemoveInstance { id: String },
    /// Removes an old sandbox that has no containers any more.
    RemoveSandbox { id: String },
}

/// The result of [`plan`]: what to do now, and what the pod's worker must remember.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Plan {
    pub actions: Vec<Action>,
    /// The waiting reason and message of each container that should be running but is not, by container name.
    pub waiting: BTreeMap<String, (String, String)>,
    /// When to plan again, unless an event arrives first. `None` if only an event can change the plan.
    pub wake_at: Option<Timestamp>,
    /// The back-offs that have changed, as container name and new value for [`Knowledge::crash_loops`].
    pub crash_loops: Vec<(String, Backoff)>,
}

impl Plan {
    /// Asks for another plan at `at`, unless an earlier time was asked for already.
    fn wake(&mut self, at: Timestamp) {
        self.wake_at = Some(self.wake_at.map_or(at, |w| w.min(at)));
    }
}

/// Identifies the last container exit that triggered `RestartAllContainers` (a "reset"); 0 if there was none. The
/// identifier is the exit's time in nanoseconds, but grows from reset to reset even if the clock goes back.
pub fn last_reset(pod: &Pod, observed: &Observed) -> i64 {
    let containers = spec::init_containers(pod).iter().chain(&spec::spec(pod).containers);
    let with_rules = containers.filter(|c| c.restart_policy_rules.is_some());
    let ends = with_rules.flat_map(|container| {
        let runs = observed.instances.iter().filter(|i| i.name == container.name && i.exited());
        runs.filter(|run| spec::restarts_all(container, run.exit_code))
    });

    // Only the first exit of a round (the instances started after the same reset) counts. The reset causes the other
    // exits, and would otherwise trigger itself. An instance without a recorded reset is a round of its own.
    let round = |run: &Instance| run.reset.unwrap_or(run.finished_at - 1);
    ends.max_by_key(|run| (round(run), Reverse(reset_by(run)))).map_or(0, |run| reset_by(run))
}

/// The identifier of the restart of all containers (`RestartAllContainers`) that this instance's exit would trigger:
/// the exit's time in nanoseconds, but above the identifier of the previous such restart. See [`last_reset`].
fn reset_by(run: &Instance) -> i64 {
    run.finished_at.max(run.reset.map_or(0, |reset| reset + 1))
}

/// Whether a container instance was created before the restart of all containers that `reset` identifies (see
/// [`last_reset`]). An instance without a recorded reset is judged by its creation time.
pub fn is_past(run: &Instance, reset: i64) -> bool {
    run.reset.unwrap_or(run.created_at) < reset
}

/// The last exit code, according to the pod's status, of a container that the runtime has forgotten, as happens at
/// `isopod down`. A container that was reported as running counts as killed (137). `None` if the status shows neither a
/// running nor a terminated container.
fn forgotten_exit(pod: &Pod, name: &str) -> Option<i32> {
    let state = spec::reported(pod, name)?.state.as_ref()?;
    state.terminated.as_ref().map(|ended| ended.exit_code).or(spec::is_reported_running(state).then_some(137))
}

/// The restart count of a container's next instance.
fn next_restarts(pod: &Pod, observed: &Observed, name: &str) -> u32 {
    match (observed.newest(name), spec::reported(pod, name)) {
        (Some(instance), _) => instance.next_restarts(),
        (None, Some(status)) => {
            // A run that was found missing is in the restart count already, and has no container ID.
            let last =
                status.last_state.as_ref().and_then(|last| last.terminated.as_ref()?.container_id.as_ref());
            u32::try_from(status.restart_count).unwrap_or(0)
                + u32::from(forgotten_exit(pod, name).is_some() || last.is_some())
        }
        (None, None) => 0,
    }
}

/// Decides the next steps of a pod that ought to run: first its sandbox, then its init containers, then the others.
///
/// `observed` is the pod's state in the runtime. `know` is the state that only the kubelet has, such as probe results.
pub fn plan(pod: &Pod, observed: &Observed, know: &Knowledge<'_>) -> Plan {
    let mut plan = Plan::default();
    if know.sandbox_busy {
        return plan;
    }

    let Some(sandbox) = observed.current() else {
        plan_sandbox(pod, observed, know, &mut plan);
        return plan;
    };

    let reset = last_reset(pod, observed);
    collect_garbage(pod, observed, know, reset, &mut plan);
    let context = Context { pod, observed, know, sandbox: &sandbox.id, reset };
    if context.stop_for_reset(&mut plan) {
        return plan;
    }

    // A container whose state the runtime has lost must not run beside its successor.
    for run in observed.instances.iter().filter(|run| run.state == ContainerState::Unknown) {
        context.kill(run, format!("Container {} is in an unknown state", run.name), None, &mut plan);
    }

    for e in spec::ephemeral_containers(pod) {
        // Ephemeral containers run once.
        let has_run = observed.newest(&e.name).is_some_and(|run| run.was_started());
        if !has_run && forgotten_exit(pod, &e.name).is_none() {
            context.start(Kind::Ephemeral, &e.name, &mut plan);
        }
    }

    // The pod is over if an init container has failed for good, or no container runs or will run again.
    let is_over = match context.init_containers(&mut plan) {
        Init::Pending => false,
        Init::Failed => true,
        Init::Done => {
            spec::spec(pod).containers.iter().filter(|c| context.main_container(c, &mut plan)).count() == 0
        }
    };
    if is_over {
        plan.actions = vec![Action::Finish];
    }
    plan
}

/// Plans for a pod without a ready sandbox: finishes the pod if nothing is left to run, and otherwise stops leftover
/// containers or creates a sandbox. After a failed creation, it only plans a wake-up until the retry is due.
fn plan_sandbox(pod: &Pod, observed: &Observed, know: &Knowledge<'_>, plan: &mut Plan) {
    let reset = last_reset(pod, observed);
    // The exit code of a container that does not run again.
    let final_exit = |c: &Container| match observed.newest(&c.name) {
        Some(i) => (i.exited() && !i.is_restarted(pod, c) && !is_past(i, reset)).then_some(i.exit_code),
        None => forgotten_exit(pod, &c.name).filter(|code| reset == 0 && !spec::restarts(pod, c, *code)),
    };
    let (init, main) = (spec::init_containers(pod), &spec::spec(pod).containers);
    let has_run = |c: &Container| next_restarts(pod, observed, &c.name) > 0;
    let over = spec::never_restarts(pod) && init.iter().chain(main).any(has_run)
        || main.iter().all(|c| final_exit(c).is_some())
        || init.iter().any(|c| final_exit(c).is_some_and(|code| code != 0));
    if over {
        plan.actions.push(Action::Finish);
        return;
    }

    if let Some(at) = know.not_before.get("").filter(|at| **at > know.now) {
        plan.wake(*at);
        return;
    }
    if observed.instances.iter().any(|i| i.may_run()) {
        plan.actions.push(Action::ResetSandbox);
    } else {
        let attempt = observed.sandboxes.first().map_or(0, |s| s.attempt + 1);
        plan.actions.push(Action::CreateSandbox { attempt });
    }
}

/// How far a pod's init containers have come.
#[derive(PartialEq)]
enum Init {
    Done,
    Pending,
    Failed,
}

/// The inputs for planning the containers of a pod that has a ready sandbox.
struct Context<'a> {
    pod: &'a Pod,
    observed: &'a Observed,
    know: &'a Knowledge<'a>,
    /// The ID of the pod's current sandbox.
    sandbox: &'a str,
    /// Identifies the last restart of all containers; 0 if there was none. See [`last_reset`].
    reset: i64,
}

impl Context<'_> {
    fn is_past(&self, run: &Instance) -> bool {
        is_past(run, self.reset)
    }

    /// Plans to kill an instance, unless its container has an operation under way. `message` is for the event, and
    /// `grace` is the grace period in seconds; `None` means the pod's.
    fn kill(&self, run: &Instance, message: String, grace: Option<i64>, plan: &mut Plan) {
        if !self.know.busy.contains(&run.name) {
            plan.actions.push(Action::Kill { id: run.id.clone(), name: run.name.clone(), message, grace });
        }
    }

    /// Plans to kill the instances of init and main containers that predate the last restart of all containers
    /// (`RestartAllContainers`). Returns true while any of them may still be running.
    fn stop_for_reset(&self, plan: &mut Plan) -> bool {
        const RESTARTING: (&str, &str) =
            ("RestartingAllContainers", "The container is removed because RestartAllContainers in place");
        let predates_reset = |run: &&std::sync::Arc<Instance>| {
            self.is_past(run) && matches!(spec::find(self.pod, &run.name), Some((Kind::Init | Kind::Main, _)))
        };

        let mut any_may_run = false;
        for run in self.observed.instances.iter().filter(|run| run.may_run()).filter(predates_reset) {
            any_may_run = true;
            self.kill(
                run,
                format!("Container {} restarts with all others of the pod", run.name),
                Some(0),
                plan,
            );
        }

        for container in spec::init_containers(self.pod).iter().chain(&spec::spec(self.pod).containers) {
            if self.observed.newest(&container.name).is_some_and(|run| run.exited() && self.is_past(run)) {
                plan.waiting.insert(container.name.clone(), (RESTARTING.0.into(), RESTARTING.1.into()));
            }
        }
        any_may_run
    }

    /// Whether the main container `name` must wait, because the postStart hook of an earlier main container has yet to
    /// return. Service meshes rely on this to hold an application back until its proxy works. A container whose start
    /// has failed does not delay the later ones.
    fn awaits_hook(&self, name: &str, plan: &Plan) -> bool {
        let earlier = spec::spec(self.pod).containers.iter().take_while(|c| c.name != name);
        earlier.filter(|c| spec::has_post_start(c) && !self.know.not_before.contains_key(&c.name)).any(|c| {
            self.know.busy.contains(&c.name)
                || plan.actions.iter().any(|action| {
                    matches!(action, Action::Start { name, .. } | Action::PostStart { name, .. } if *name == c.name)
                })
        })
    }

    /// Plans to start a container, unless it has an operation under way, waits for an earlier postStart hook, or has
    /// failed to start recently.
    fn start(&self, kind: Kind, name: &str, plan: &mut Plan) {
        if kind == Kind::Main && self.awaits_hook(name, plan) {
            return;
        }
        let restarts = next_restarts(self.pod, self.observed, name);
        self.attempt(name, Action::Start { kind, name: name.to_owned(), restarts }, plan);
    }

    /// Plans `action` for the container `name`, unless that has an operation under way, or has failed to start
    /// recently.
    fn attempt(&self, name: &str, action: Action, plan: &mut Plan) {
        if self.know.busy.contains(name) {
            return;
        }
        match self.know.not_before.get(name).filter(|at| **at > self.know.now) {
            Some(at) => plan.wake(*at),
            None => plan.actions.push(action),
        }
    }

    /// Plans to restart a container that is not running, and advances its back-off. If the container is in
    /// CrashLoopBackOff, this plans only a wake-up. `last` is the container's newest instance.
    fn restart(&self, kind: Kind, container: &Container, last: &Instance, plan: &mut Plan) {
        let name = &container.name;
        if self.know.busy.contains(name) {
            return;
        }

        if last.exited() {
            let ended = timestamp(last.finished_at);
            // A changed image starts with a back-off of its own.
            let last_backoff = self.know.crash_loops.get(name).filter(|_| !last.is_outdated(container));
            let is_quick = options::restarts_quickly(self.pod, name);
            let is_reset =
                |backoff: &Backoff| is_backoff_expired(backoff, ended) || is_quick && has_run_steadily(last);

            if let Some(backoff) = last_backoff {
                let until = ended + backoff.delay;
                if backoff.at != ended && (ended..until).contains(&self.know.now) && !is_reset(backoff) {
                    plan.waiting.insert(name.clone(), crash_loop_reason(self.pod, name, backoff.delay));
                    plan.wake(until);
                    return;
                }
            }

            if last_backoff.is_none_or(|b| b.at != ended) {
                let (first, max) = match is_quick {
                    true => (QUICK_FIRST, QUICK_MAX.min(self.know.crash_loop_max)),
                    false => (self.know.crash_loop_first, self.know.crash_loop_max),
                };
                let previous = last_backoff.filter(|b| !is_reset(b)).map(|b| b.delay.unsigned_abs());
                let delays = backoff::Backoff::exact(first.unsigned_abs(), max.unsigned_abs());
                let delay =
                    SignedDuration::try_from(delays.following(previous.unwrap_or_default())).unwrap_or(max);
                plan.crash_loops.push((name.clone(), Backoff { delay, at: ended }));
            }
        }
        self.start(kind, name, plan);
    }

    /// Plans to kill a running container that is unhealthy or differs from its spec, or else to run its outstanding
    /// postStart hook. Returns whether the container needs either.
    fn kill_or_run_hook(&self, container: &Container, running: &Instance, plan: &mut Plan) -> bool {
        let (message, grace) = if let Some(unhealthy) = self.know.unhealthy.get(&running.id) {
            (unhealthy.message.clone(), unhealthy.grace)
        } else if running.is_outdated(container) {
            (format!("Container {} definition changed", container.name), None)
        } else {
            if running.awaits_post_start {
                let hook = Action::PostStart { id: running.id.clone(), name: running.name.clone() };
                self.attempt(&running.name, hook, plan);
            }
            return running.awaits_post_start;
        };
        self.kill(running, message, grace, plan);
        true
    }

    /// Plans to start init containers and sidecars one at a time, in spec order. Returns how far they have come.
    fn init_containers(&self, plan: &mut Plan) -> Init {
        let is_seen = |c: &Container| {
            self.observed.newest(&c.name).is_some_and(|i| i.sandbox == self.sandbox && !self.is_past(i))
        };
        let main_seen = spec::spec(self.pod).containers.iter().any(is_seen);
        let init = spec::init_containers(self.pod);
        for (n, container) in init.iter().enumerate() {
            let sidecar = spec::is_sidecar(container);
            // Exited containers may be removed from the runtime. An instance of a later init container shows that this
            // one has succeeded.
            let later_seen = init[n + 1..].iter().any(is_seen);
            let was_removed = !is_seen(container) && later_seen;
            // A sidecar holds up the others only until it has started once.
            let is_passed = main_seen || sidecar && later_seen;
            if (main_seen || was_removed) && !sidecar {
                continue;
            }

            let newest = self.observed.newest(&container.name);
            let Some(instance) = newest.filter(|i| i.sandbox == self.sandbox && !self.is_past(i)) else {
                self.start(Kind::Init, &container.name, plan);
                if is_passed {
                    continue;
                }
                return Init::Pending;
            };
            let ready = match instance.state {
                // Init containers other than sidecars run to their end, even if their spec changes.
                ContainerState::Running => {
                    sidecar
                        && !self.kill_or_run_hook(container, instance, plan)
                        && (self.know.started)(container, instance)
                }
                ContainerState::Unknown => false,
                ContainerState::Exited if sidecar => {
                    self.restart(Kind::Init, container, instance, plan);
                    false
                }
                ContainerState::Exited if instance.has_initialized() => true,
                ContainerState::Exited if !instance.is_restarted(self.pod, container) => {
                    return Init::Failed;
                }
                _ => {
                    self.restart(Kind::Init, container, instance, plan);
                    false
                }
            };
            if !ready && !is_passed {
                return Init::Pending;
            }
        }
        Init::Done
    }

    /// Plans the start, restart or kill that a main container needs. Returns whether the container is running or will
    /// run.
    fn main_container(&self, container: &Container, plan: &mut Plan) -> bool {
        let Some(instance) = self.observed.newest(&container.name) else {
            let exit = forgotten_exit(self.pod, &container.name).filter(|_| self.reset == 0);
            if exit.is_some_and(|code| !spec::restarts(self.pod, container, code)) {
                return false;
            }
            self.start(Kind::Main, &container.name, plan);
            return true;
        };

        if self.is_past(instance) {
            self.start(Kind::Main, &container.name, plan);
            return true;
        }
        match instance.state {
            ContainerState::Running => {
                self.kill_or_run_hook(container, instance, plan);
                true
            }
            ContainerState::Exited => {
                if instance.is_restarted(self.pod, container) {
                    self.restart(Kind::Main, container, instance, plan);
                    true
                } else {
                    self.know.busy.contains(&container.name)
                }
            }
            ContainerState::Unknown => true,
            ContainerState::Created => {
                self.restart(Kind::Main, container, instance, plan);
                true
            }
        }
    }
}

/// Whether a back-off is old enough to be reset, for a container that exited at `ended`. That is so if more than
/// [`CRASH_LOOP_RESET`] lies between the exit that last advanced the back-off and `ended`.
fn is_backoff_expired(backoff: &Backoff, ended: Timestamp) -> bool {
    ended.duration_since(backoff.at) > CRASH_LOOP_RESET
}

/// Whether an exited instance ran for at least [`QUICK_RESET`], which resets the restart delay of a container with
/// quick restarts, such as a Compose service's.
fn has_run_steadily(run: &Instance) -> bool {
    run.started_at > 0 && SignedDuration::from_nanos(run.finished_at - run.started_at) >= QUICK_RESET
}

/// The waiting reason and message of a container in CrashLoopBackOff.
fn crash_loop_reason(pod: &Pod, container: &str, delay: SignedDuration) -> (String, String) {
    let message = format!(
        "back-off {} restarting failed container={container} pod={}_{}({})",
        crate::model::events::go_duration(delay),
        spec::name(pod),
        spec::namespace(pod),
        spec::uid(pod)
    );
    ("CrashLoopBackOff".into(), message)
}

/// Plans to remove old sandboxes that have no containers, and each container's instances beyond the newest two. An
/// instance stays if it may be running, if its container has an operation under way, or if its exit triggered `reset`,
/// the last restart of all containers.
fn collect_garbage(pod: &Pod, observed: &Observed, know: &Knowledge<'_>, reset: i64, plan: &mut Plan) {
    let mut count: HashMap<&str, usize> = HashMap::new();
    for instance in &observed.instances {
        let n = count.entry(&instance.name).or_default();
        *n += 1;
        let is_in_spec = spec::find(pod, &instance.name).is_some();
        // The instance that triggered a restart of all containers records when that happened.
        let is_needed = instance.may_run() || reset > 0 && reset_by(instance) == reset;
        if *n > 2 && is_in_spec && !is_needed && !know.busy.contains(&instance.name) {
            plan.actions.push(Action::RemoveInstance { id: instance.id.clone() });
        }
    }

    for sandbox in observed.sandboxes.iter().skip(1) {
        if !observed.instances.iter().any(|i| i.sandbox == sandbox.id) {
            plan.actions.push(Action::RemoveSandbox { id: sandbox.id.clone() });
        }
    }
}
