//! Computes a pod's next actions: a pure function of its spec, the runtime's state and the worker's state.

use std::collections::{BTreeMap, HashMap, HashSet};

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Container, Pod};

use crate::model::observed::{Instance, Observed, timestamp};
use crate::model::spec::{self, Kind};
use crate::runtime::cri::api::ContainerState;

/// The back-off is reset after a container has run this long.
const CRASH_LOOP_RESET: SignedDuration = SignedDuration::from_mins(10);

/// A container's CrashLoopBackOff state.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Backoff {
    pub delay: SignedDuration,
    /// The exit time of the last run that advanced the back-off.
    pub at: Timestamp,
}

/// A running container that must be killed.
#[derive(Clone, Debug, PartialEq)]
pub struct Unhealthy {
    pub message: String,
    pub grace: Option<i64>,
}

/// The worker's state, as input to the plan.
pub struct Knowledge<'a> {
    pub now: Timestamp,
    /// Containers with an operation under way.
    pub busy: &'a HashSet<String>,
    /// A sandbox is being created or torn down, or volumes are being set up.
    pub sandbox_busy: bool,
    /// The earliest retry time after a failure, by container name; the empty name is the sandbox.
    pub not_before: &'a HashMap<String, Timestamp>,
    pub crash_loops: &'a HashMap<String, Backoff>,
    /// The first and the longest CrashLoopBackOff delay.
    pub crash_loop_first: SignedDuration,
    pub crash_loop_max: SignedDuration,
    /// Containers that have started up: no startup probe, or one that succeeded. By container id.
    pub started: &'a dyn Fn(&Container, &Instance) -> bool,
    /// By container id.
    pub unhealthy: &'a HashMap<String, Unhealthy>,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Action {
    CreateSandbox {
        attempt: u32,
    },
    /// Stops unusable sandboxes and their containers, so that a new one can be created.
    ResetSandbox,
    Start {
        kind: Kind,
        name: String,
        restarts: u32,
    },
    Kill {
        id: String,
        name: String,
        message: String,
        grace: Option<i64>,
    },
    /// All containers have finished: terminate the pod.
    Finish,
    RemoveInstance {
        id: String,
    },
    RemoveSandbox {
        id: String,
    },
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Plan {
    pub actions: Vec<Action>,
    /// The waiting reason and message of containers that should be running.
    pub waiting: BTreeMap<String, (String, String)>,
    /// When to plan again, unless an event arrives first.
    pub wake_at: Option<Timestamp>,
    /// New values for `crash_loops`.
    pub crash_loops: Vec<(String, Backoff)>,
}

impl Plan {
    fn wake(&mut self, at: Timestamp) {
        self.wake_at = Some(self.wake_at.map_or(at, |w| w.min(at)));
    }
}

/// When a container's exit last triggered `RestartAllContainers`, in nanoseconds; 0 if never. Instances created earlier
/// are obsolete.
pub fn last_reset(pod: &Pod, observed: &Observed) -> i64 {
    let containers = spec::init_containers(pod).iter().chain(&spec::spec(pod).containers);
    let with_rules = containers.filter(|c| c.restart_policy_rules.is_some());
    let ends = with_rules.flat_map(|container| {
        let runs = observed.instances.iter().filter(|i| i.name == container.name && i.exited());
        runs.filter(|run| spec::restarts_all(container, run.exit_code)).map(|run| run.finished_at)
    });
    ends.max().unwrap_or(0)
}

/// The next steps of a pod that ought to run.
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
    for e in spec::ephemeral_containers(pod) {
        // Ephemeral containers run once, also if the runtime has forgotten them.
        let mut reported = pod.status.iter().flat_map(|s| s.ephemeral_container_statuses.iter().flatten());
        let ended =
            reported.any(|s| s.name == e.name && s.state.as_ref().is_some_and(|s| s.terminated.is_some()));
        if !ended && observed.newest(&e.name).is_none() {
            context.start(Kind::Ephemeral, &e.name, 0, &mut plan);
        }
    }
    let initialized = context.init_containers(&mut plan);
    if initialized == Init::Failed {
        plan.actions.push(Action::Finish);
        return plan;
    }
    if initialized == Init::Pending {
        return plan;
    }
    let mut left = 0;
    for container in &spec::spec(pod).containers {
        if context.main_container(container, &mut plan) {
            left += 1;
        }
    }
    if left == 0 {
        plan.actions.push(Action::Finish);
    }
    plan
}

fn plan_sandbox(pod: &Pod, observed: &Observed, know: &Knowledge<'_>, plan: &mut Plan) {
    let runs_again = |c: &Container| match observed.newest(&c.name) {
        Some(i) if i.exited() => i.is_restarted(pod, c),
        _ => true,
    };
    let attempt = observed.sandboxes.first().map_or(0, |s| s.attempt + 1);
    let containers = &spec::spec(pod).containers;
    let over = attempt > 0
        && ((spec::never_restarts(pod)
            && containers.iter().any(|c| observed.newest(&c.name).is_some_and(|i| i.was_started())))
            || !containers.iter().any(runs_again)
            || spec::init_containers(pod).iter().any(|c| {
                !spec::is_sidecar(c)
                    && observed.newest(&c.name).is_some_and(|i| {
                        i.exited() && i.exit_code != 0 && !spec::restarts(pod, c, i.exit_code)
                    })
            }));
    if over {
        plan.actions.push(Action::Finish);
        return;
    }
    if let Some(at) = know.not_before.get("").filter(|at| **at > know.now) {
        plan.wake(*at);
        return;
    }
    if observed.running().next().is_some() {
        plan.actions.push(Action::ResetSandbox);
    } else {
        plan.actions.push(Action::CreateSandbox { attempt });
    }
}

#[derive(PartialEq)]
enum Init {
    Done,
    Pending,
    Failed,
}

struct Context<'a> {
    pod: &'a Pod,
    observed: &'a Observed,
    know: &'a Knowledge<'a>,
    sandbox: &'a str,
    /// See [`last_reset`].
    reset: i64,
}

impl Context<'_> {
    /// Whether an instance predates the last restart of all containers.
    fn is_past(&self, run: &Instance) -> bool {
        run.created_at < self.reset
    }

    /// Stops the instances that predate a restart of all containers. Returns true while any is running.
    fn stop_for_reset(&self, plan: &mut Plan) -> bool {
        const RESTARTING: (&str, &str) =
            ("RestartingAllContainers", "The container is removed because RestartAllContainers in place");
        let known = |run: &&std::sync::Arc<Instance>| {
            self.is_past(run) && matches!(spec::find(self.pod, &run.name), Some((Kind::Init | Kind::Main, _)))
        };
        let mut any = false;
        for run in self.observed.running().filter(known) {
            any = true;
            if !self.know.busy.contains(&run.name) {
                plan.actions.push(Action::Kill {
                    id: run.id.clone(),
                    name: run.name.clone(),
                    message: format!("Container {} restarts with all others of the pod", run.name),
                    grace: Some(0),
                });
            }
        }
        for container in spec::init_containers(self.pod).iter().chain(&spec::spec(self.pod).containers) {
            if self.observed.newest(&container.name).is_some_and(|run| run.exited() && self.is_past(run)) {
                plan.waiting.insert(container.name.clone(), (RESTARTING.0.into(), RESTARTING.1.into()));
            }
        }
        any
    }

    fn start(&self, kind: Kind, name: &str, restarts: u32, plan: &mut Plan) {
        if self.know.busy.contains(name) {
            return;
        }
        if let Some(at) = self.know.not_before.get(name).filter(|at| **at > self.know.now) {
            plan.wake(*at);
            return;
        }
        plan.actions.push(Action::Start { kind, name: name.to_owned(), restarts });
    }

    /// Restarts an exited container, unless it is in back-off.
    fn restart(&self, kind: Kind, container: &Container, last: &Instance, plan: &mut Plan) {
        let name = &container.name;
        if self.know.busy.contains(name) {
            return;
        }
        // A changed image resets the back-off.
        let same = last.hash.is_empty() || last.hash == spec::container_hash(container);
        if last.exited() && same {
            let ended = timestamp(last.finished_at);
            let known = self.know.crash_loops.get(name);
            if let Some(backoff) = known {
                let until = ended + backoff.delay;
                if backoff.at != ended && until > self.know.now && !expired(backoff, ended) {
                    plan.waiting.insert(name.clone(), crash_loop(self.pod, name, backoff.delay));
                    plan.wake(until);
                    return;
                }
            }
            if known.is_none_or(|b| b.at != ended) {
                let (first, max) = (self.know.crash_loop_first, self.know.crash_loop_max);
                let previous = known.filter(|b| !expired(b, ended)).map(|b| b.delay.unsigned_abs());
                let delays = backoff::Backoff::exact(first.unsigned_abs(), max.unsigned_abs());
                let delay =
                    SignedDuration::try_from(delays.following(previous.unwrap_or_default())).unwrap_or(max);
                plan.crash_loops.push((name.clone(), Backoff { delay, at: ended }));
            }
        }
        self.start(kind, name, last.next_restarts(), plan);
    }

    /// Kills a running container that is unhealthy or differs from its spec; returns true in that case.
    fn replace(&self, container: &Container, running: &Instance, plan: &mut Plan) -> bool {
        let (message, grace) = if let Some(unhealthy) = self.know.unhealthy.get(&running.id) {
            (unhealthy.message.clone(), unhealthy.grace)
        } else if !running.hash.is_empty() && running.hash != spec::container_hash(container) {
            (format!("Container {} definition changed", container.name), None)
        } else {
            return false;
        };
        if !self.know.busy.contains(&container.name) {
            plan.actions.push(Action::Kill {
                id: running.id.clone(),
                name: container.name.clone(),
                message,
                grace,
            });
        }
        true
    }

    /// Starts init containers and sidecars one at a time, in spec order.
    fn init_containers(&self, plan: &mut Plan) -> Init {
        let main_seen = spec::spec(self.pod).containers.iter().any(|c| {
            self.observed.newest(&c.name).is_some_and(|i| i.sandbox == self.sandbox && !self.is_past(i))
        });
        for container in spec::init_containers(self.pod) {
            let sidecar = spec::is_sidecar(container);
            if main_seen && !sidecar {
                continue;
            }
            let newest = self.observed.newest(&container.name);
            let restarts = newest.map_or(0, |i| i.next_restarts());
            let Some(instance) = newest.filter(|i| i.sandbox == self.sandbox && !self.is_past(i)) else {
                self.start(Kind::Init, &container.name, restarts, plan);
                if main_seen {
                    continue;
                }
                return Init::Pending;
            };
            let ready = match instance.state {
                ContainerState::Running => {
                    let leaving = self.replace(container, instance, plan);
                    sidecar && !leaving && (self.know.started)(container, instance)
                }
                ContainerState::Exited if sidecar => {
                    self.restart(Kind::Init, container, instance, plan);
                    false
                }
                ContainerState::Exited if instance.exit_code == 0 => true,
                ContainerState::Exited if !spec::restarts(self.pod, container, instance.exit_code) => {
                    return Init::Failed;
                }
                _ => {
                    self.restart(Kind::Init, container, instance, plan);
                    false
                }
            };
            if !ready && !main_seen {
                return Init::Pending;
            }
        }
        Init::Done
    }

    /// Returns whether the container is running or will run.
    fn main_container(&self, container: &Container, plan: &mut Plan) -> bool {
        let Some(instance) = self.observed.newest(&container.name) else {
            if has_finished(self.pod, container) {
                return false;
            }
            self.start(Kind::Main, &container.name, 0, plan);
            return true;
        };
        if self.is_past(instance) {
            self.start(Kind::Main, &container.name, instance.next_restarts(), plan);
            return true;
        }
        match instance.state {
            ContainerState::Running => {
                self.replace(container, instance, plan);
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
            _ => {
                self.restart(Kind::Main, container, instance, plan);
                true
            }
        }
    }
}

/// Whether the pod's status says that a container has ended for good. The runtime forgets that at `isopod down`.
fn has_finished(pod: &Pod, container: &Container) -> bool {
    let mut statuses = pod.status.iter().flat_map(|status| status.container_statuses.iter().flatten());
    let ended = statuses
        .find(|status| status.name == container.name)
        .and_then(|s| s.state.as_ref()?.terminated.as_ref());
    !spec::could_restart_all(pod)
        && ended.is_some_and(|ended| !spec::restarts(pod, container, ended.exit_code))
}

fn expired(backoff: &Backoff, ended: Timestamp) -> bool {
    ended.duration_since(backoff.at) > CRASH_LOOP_RESET
}

fn crash_loop(pod: &Pod, container: &str, delay: SignedDuration) -> (String, String) {
    let message = format!(
        "back-off {} restarting failed container={container} pod={}_{}({})",
        crate::model::events::go_duration(delay),
        spec::name(pod),
        spec::namespace(pod),
        spec::uid(pod)
    );
    ("CrashLoopBackOff".into(), message)
}

/// Removes old sandboxes, and all but the newest two instances of each container.
fn collect_garbage(pod: &Pod, observed: &Observed, know: &Knowledge<'_>, reset: i64, plan: &mut Plan) {
    let mut count: HashMap<&str, usize> = HashMap::new();
    for instance in &observed.instances {
        let n = count.entry(&instance.name).or_default();
        *n += 1;
        let known = spec::find(pod, &instance.name).is_some();
        // The instance that triggered a restart of all containers records when that happened.
        let needed = instance.running() || reset > 0 && instance.finished_at == reset;
        if *n > 2 && known && !needed && !know.busy.contains(&instance.name) {
            plan.actions.push(Action::RemoveInstance { id: instance.id.clone() });
        }
    }
    for sandbox in observed.sandboxes.iter().skip(1) {
        if !observed.instances.iter().any(|i| i.sandbox == sandbox.id) {
            plan.actions.push(Action::RemoveSandbox { id: sandbox.id.clone() });
        }
    }
}
