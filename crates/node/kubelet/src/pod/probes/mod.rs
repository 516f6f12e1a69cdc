//! Liveness, readiness and startup probes: a task with a timer for each.

mod grpc;

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container, ExecAction, ObjectReference, Pod, Probe};
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tracing::Instrument;

use super::Dependencies;
use super::plan::Unhealthy;
use crate::host::{clock, net};
use crate::metrics::Probed;
use crate::model::observed::{Instance, Observed, timestamp};
use crate::model::pods::PodHandle;
use crate::model::spec;
use crate::runtime::lifecycle;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Kind {
    Startup,
    Readiness,
    Liveness,
}

impl Kind {
    fn name(self) -> &'static str {
        match self {
            Kind::Startup => "Startup",
            Kind::Readiness => "Readiness",
            Kind::Liveness => "Liveness",
        }
    }

    fn of(self, container: &Container) -> Option<&Probe> {
        match self {
            Kind::Startup => container.startup_probe.as_ref(),
            Kind::Readiness => container.readiness_probe.as_ref(),
            Kind::Liveness => container.liveness_probe.as_ref(),
        }
    }
}

/// A new container that is not ready is asked again after this long, then twice as long and so on up to the probe's period.
const FIRST_RETRY: Duration = Duration::from_millis(250);

/// The last result that reached its success or failure threshold, by container ID and probe type.
type Results = Arc<Mutex<HashMap<(String, Kind), (bool, String)>>>;

/// The probes of one pod.
#[derive(Default)]
pub struct Probes {
    results: Results,
    running: HashMap<(String, Kind), tokio::task::AbortHandle>,
    tasks: JoinSet<()>,
}

impl Probes {
    fn result(&self, id: &str, kind: Kind) -> Option<bool> {
        self.results.lock().get(&(id.to_owned(), kind)).map(|r| r.0)
    }

    pub fn started(&self, container: &Container, instance: &Instance) -> bool {
        container.startup_probe.is_none() || self.result(&instance.id, Kind::Startup) == Some(true)
    }

    pub fn ready(&self, container: &Container, instance: &Instance) -> bool {
        container.readiness_probe.is_none() || self.result(&instance.id, Kind::Readiness) == Some(true)
    }

    /// Restores a container's probe results from before the kubelet restarted.
    pub fn assume_ready(&self, id: &str, ready: bool, started: bool) {
        let mut results = self.results.lock();
        if ready {
            results.entry((id.to_owned(), Kind::Readiness)).or_insert((true, String::new()));
        }
        if started {
            results.entry((id.to_owned(), Kind::Startup)).or_insert((true, String::new()));
        }
    }

    /// Running containers whose liveness or startup probe has reached its failure threshold.
    pub fn unhealthy(&self, pod: &Pod, observed: &Observed) -> HashMap<String, Unhealthy> {
        let results = self.results.lock();
        let mut out = HashMap::new();
        for instance in observed.running() {
            let Some((_, container)) = spec::find(pod, &instance.name) else { continue };
            for (kind, word) in [(Kind::Liveness, "liveness"), (Kind::Startup, "startup")] {
                let Some(probe) = kind.of(&container) else { continue };
                if let Some((false, _)) = results.get(&(instance.id.clone(), kind)) {
                    out.insert(
                        instance.id.clone(),
                        Unhealthy {
                            message: format!(
                                "Container {} failed {word} probe, will be restarted",
                                instance.name
                            ),
                            grace: probe.termination_grace_period_seconds,
                        },
                    );
                }
            }
        }
        out
    }

    /// Starts and stops probes to match the running containers. A terminating pod keeps only its readiness probes.
    pub fn sync(
        &mut self,
        deps: &Arc<Dependencies>,
        handle: &Arc<PodHandle>,
        pod: &Pod,
        observed: &Observed,
        terminating: bool,
        is_settling: &dyn Fn(&Container, &Instance) -> bool,
    ) {
        let mut wanted: HashSet<(String, Kind)> = HashSet::new();
        for instance in observed.running() {
            let Some((role, container)) = spec::find(pod, &instance.name) else { continue };
            let started = self.started(&container, instance);
            for kind in [Kind::Startup, Kind::Readiness, Kind::Liveness] {
                let due = match kind {
                    Kind::Startup => !started && !terminating,
                    Kind::Liveness => started && !terminating,
                    Kind::Readiness => started,
                };
                let Some(probe) = kind.of(&container).filter(|_| due && !is_settling(&container, instance))
                else {
                    continue;
                };
                let key = (instance.id.clone(), kind);
                wanted.insert(key.clone());
                if self.running.contains_key(&key) {
                    continue;
                }
                let ips = if spec::host_network(pod) { &deps.node.host_ips() } else { observed.ips() };
                let task = Task {
                    deps: deps.clone(),
                    handle: handle.clone(),
                    reference: crate::model::events::container_reference(pod, role, &container.name),
                    pod_ip: ips.first().cloned(),
                    id: instance.id.clone(),
                    started_at: timestamp(instance.started_at),
                    results: self.results.clone(),
                    probe: probe.clone(),
                    container: container.clone(),
                    kind,
                };
                self.running.insert(key, self.tasks.spawn(task.run().in_current_span()));
            }
        }
        self.running.retain(|key, task| {
            let keep = wanted.contains(key);
            if !keep {
                task.abort();
            }
            keep
        });
        while self.tasks.try_join_next().is_some() {}
        self.results.lock().retain(|(id, _), _| observed.by_id(id).is_some());
    }
}

struct Task {
    deps: Arc<Dependencies>,
    handle: Arc<PodHandle>,
    reference: ObjectReference,
    pod_ip: Option<String>,
    id: String,
    started_at: Timestamp,
    results: Results,
    probe: Probe,
    container: Container,
    kind: Kind,
}

enum Outcome {
    Success,
    Warning(String),
    Failure(String),
    /// The probe could not be executed.
    Unknown(String),
}

fn seconds(value: Option<i32>, default: u64) -> Duration {
    Duration::from_secs(value.and_then(|v| u64::try_from(v).ok()).filter(|v| *v > 0).unwrap_or(default))
}

/// The last of the node's ticks, which are a second apart, up to `due`. Waking the kubelet costs more than a request does,
/// so probes that pass share these ticks. That shortens one period; those between failures keep their full length.
fn shared_tick(due: Instant) -> Instant {
    static FIRST: LazyLock<Instant> = LazyLock::new(Instant::now);
    due - Duration::new(0, due.duration_since(*FIRST).subsec_nanos())
}

/// An exec probe's command. Only variables that the spec states are expanded, so no secret reaches an event.
fn command(exec: &ExecAction, container: &Container) -> Result<Vec<String>, crate::model::env::Error> {
    crate::model::env::expand_all(exec.command.iter().flatten(), |name| {
        let variable = container.env.iter().flatten().rfind(|variable| variable.name == name)?;
        Some(variable.value.clone().unwrap_or_default())
    })
}

impl Task {
    async fn run(self) {
        let delay = Duration::from_secs(
            self.probe.initial_delay_seconds.and_then(|d| u64::try_from(d).ok()).unwrap_or(0),
        );
        tracing::debug!(
            container = self.container.name,
            probe = self.kind.name(),
            initial_delay = ?delay,
            "starting to probe the container"
        );

        let due = self.started_at + delay;
        if let Ok(wait) = Duration::try_from(due.duration_since(clock::now())) {
            // The clock may have gone back since the container started.
            tokio::time::sleep(wait.min(delay)).await;
        }
        let period = seconds(self.probe.period_seconds, 10);
        let successes_needed = self.probe.success_threshold.unwrap_or(1).max(1);
        let failures_needed = self.probe.failure_threshold.unwrap_or(3).max(1);
        let (mut successes, mut failures) = (0, 0);
        let mut timer = tokio::time::interval(period);
        timer.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let is_new =
            self.kind == Kind::Readiness && !self.results.lock().contains_key(&(self.id.clone(), self.kind));
        let mut retry = is_new.then_some(FIRST_RETRY);
        // The first tick is immediate; later probes follow at the configured period.
        for round in 0u64.. {
            timer.tick().await;
            let started_at = Instant::now();
            let Some(outcome) = self.probe_unless_frozen().await else { continue };
            self.count(&outcome, started_at.elapsed());
            self.log_failure(&outcome);
            let (ok, message) = match outcome {
                Outcome::Success => (true, String::new()),
                Outcome::Warning(text) => {
                    self.deps.events.warning(
                        &self.reference,
                        "ProbeWarning",
                        format!("{} probe warning: {text}", self.kind.name()),
                    );
                    (true, String::new())
                }
                // A container has a whole period for each failure that leads to its kill.
                Outcome::Failure(_) if round == 0 && self.kind != Kind::Readiness => continue,
                Outcome::Failure(text) => {
                    // Early retries would use up the pod's allowance of events.
                    if retry.is_none_or(|retry| retry == FIRST_RETRY || retry >= period) {
                        self.unhealthy(format!("{} probe failed: {text}", self.kind.name()));
                    }
                    (false, text)
                }
                Outcome::Unknown(text) => {
                    self.unhealthy(format!(
                        "{} probe errored and resulted in unknown state: {text}",
                        self.kind.name()
                    ));
                    continue;
                }
            };
            retry = retry
                .filter(|retry| !ok && *retry < period)
                .inspect(|retry| timer.reset_after(*retry))
                .map(|retry| retry * 2);
            if ok {
                (successes, failures) = (successes + 1, 0);
            } else {
                (successes, failures) = (0, failures + 1);
            }
            let verdict = if ok && successes >= successes_needed {
                true
            } else if !ok && failures >= failures_needed {
                false
            } else {
                continue;
            };
            let changed = {
                let mut results = self.results.lock();
                let key = (self.id.clone(), self.kind);
                let old = results.insert(key, (verdict, message));
                old.map(|o| o.0) != Some(verdict)
            };
            if changed {
                tracing::debug!(
                    container = self.container.name,
                    probe = self.kind.name(),
                    passing = verdict,
                    consecutive = successes + failures,
                    "the probe's result changed"
                );
                self.handle.notify();
            }
            match (self.kind, verdict) {
                // A startup result is final, and an unhealthy container will be killed.
                (Kind::Startup, _) | (Kind::Liveness, false) => return,
                // Commands are too costly to run at the same time.
                (_, true) if self.probe.exec.is_none() => timer.reset_at(shared_tick(started_at + period)),
                _ => {}
            }
        }
    }

    /// Logs every failure, so that a debug log which is turned on later still shows why a pod is not ready.
    fn log_failure(&self, outcome: &Outcome) {
        let (Outcome::Failure(text) | Outcome::Unknown(text)) = outcome else { return };
        // A command, its output and the URL in `Get "URL": cause` may contain secrets.
        let error = match self.probe.exec {
            Some(_) => "the command failed or timed out; the pod's events have its output",
            None => text.split_once("\": ").map_or(text.as_str(), |(_, cause)| cause),
        };
        tracing::debug!(
            container = self.container.name,
            probe = self.kind.name(),
            %error,
            "the probe failed"
        );
    }

    /// `None` if a backup froze the pod at any time during the probe, whose result then says nothing about the container.
    async fn probe_unless_frozen(&self) -> Option<Outcome> {
        let changes = || self.handle.freezes_and_thaws.load(std::sync::atomic::Ordering::SeqCst);
        let before = changes();
        if before % 2 == 1 {
            return None;
        }
        let outcome = self.probe().await;
        (changes() == before).then_some(outcome)
    }

    fn count(&self, outcome: &Outcome, took: Duration) {
        let result = match outcome {
            Outcome::Success | Outcome::Warning(_) => "successful",
            Outcome::Failure(_) => "failed",
            Outcome::Unknown(_) => "unknown",
        };
        let probed = Probed {
            kind: self.kind.name(),
            container: &self.container.name,
            pod: &self.handle.name,
            namespace: &self.handle.namespace,
            uid: &self.handle.uid,
        };
        self.deps.metrics.probed(&probed, result, took);
    }

    fn unhealthy(&self, message: String) {
        self.deps.events.warning(&self.reference, "Unhealthy", message);
    }

    async fn probe(&self) -> Outcome {
        let timeout = seconds(self.probe.timeout_seconds, 1);
        if let Some(exec) = &self.probe.exec {
            let command = match command(exec, &self.container) {
                Ok(command) => command,
                Err(error) => return Outcome::Unknown(error.to_string()),
            };
            return match self.deps.cri.exec_sync(&self.id, command, Some(timeout)).await {
                Ok(answer) if answer.exit_code == 0 => Outcome::Success,
                Ok(answer) => {
                    let mut output = answer.stdout;
                    output.extend(answer.stderr);
                    output.truncate(10 << 10);
                    Outcome::Failure(String::from_utf8_lossy(&output).into_owned())
                }
                Err(cri::CriError::Timeout(_)) => Outcome::Failure(format!(
                    "command timed out: {:?} timed out after {}s",
                    exec.command.as_deref().unwrap_or_default().join(" "),
                    timeout.as_secs()
                )),
                Err(error) => Outcome::Unknown(error.to_string()),
            };
        }
        let ip = self.pod_ip.as_deref();
        if let Some(action) = &self.probe.http_get {
            let target = match lifecycle::http_target(action, &self.container, ip, "kube-probe/1.37") {
                Ok(target) => target,
                Err(error) => return Outcome::Unknown(error.to_string()),
            };
            let shown = format!(
                "{}://{}{}",
                if target.https { "https" } else { "http" },
                net::host_port(&target.host, target.port),
                target.path
            );
            return match net::get(&target, timeout).await {
                Ok(answer) if answer.redirected_away => {
                    Outcome::Warning(format!("Probe terminated redirects, Response body: {}", answer.body))
                }
                Ok(answer) if (200..400).contains(&answer.status) => Outcome::Success,
                Ok(answer) => {
                    Outcome::Failure(format!("HTTP probe failed with statuscode: {}", answer.status))
                }
                Err(error) => Outcome::Failure(format!("Get \"{shown}\": {error}")),
            };
        }
        if let Some(action) = &self.probe.tcp_socket {
            let host = action.host.clone().filter(|h| !h.is_empty()).or_else(|| self.pod_ip.clone());
            let (Some(host), Ok(port)) = (host, lifecycle::port(&action.port, &self.container)) else {
                return Outcome::Unknown("no address or port to connect to".into());
            };
            return match net::connect(&host, port, timeout).await {
                Ok(()) => Outcome::Success,
                Err(error) => Outcome::Failure(error.to_string()),
            };
        }
        if let Some(action) = &self.probe.grpc {
            let (Some(host), Ok(port)) = (ip, u16::try_from(action.port)) else {
                return Outcome::Unknown("no address or port to connect to".into());
            };
            let service = action.service.clone().unwrap_or_default();
            return match grpc::check(host, port, service, timeout).await {
                Ok(()) => Outcome::Success,
                Err(error) => Outcome::Failure(error.to_string()),
            };
        }
        Outcome::Unknown(format!("missing probe handler for {}", self.container.name))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn probes_that_are_due_in_the_same_second_share_a_tick_and_then_keep_their_period() {
        let tick = shared_tick(Instant::now() + Duration::from_secs(86_400));
        for (due, expected) in [(0, 0), (1, 0), (999, 0), (1000, 1), (10_020, 10)] {
            assert_eq!(shared_tick(tick + Duration::from_millis(due)) - tick, Duration::from_secs(expected));
        }
    }

    #[test]
    fn an_exec_probe_sees_the_variables_of_the_spec() {
        let env = json!([{"name": "A", "value": "old"}, {"name": "A", "value": "new"}]);
        let container = apimachinery::object::typed(&json!({"name": "c", "env": env})).unwrap();
        let exec = apimachinery::object::typed(&json!({"command": ["$(A)", "$(B)"]})).unwrap();
        assert_eq!(command(&exec, &container).unwrap(), ["new", "$(B)"]);
    }
}
