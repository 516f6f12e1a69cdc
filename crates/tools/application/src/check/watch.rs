//! Decides from a series of observations when to stop waiting for applications.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use client::JsonApi;

use super::{DEFAULT_TIMEOUT, rest};
use crate::object_ref::ObjectRef;
use crate::verdict::{Fault, Observation, State};
use crate::workload::Workload;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long to wait before a crash loop fails the command. Programs often crash while their database starts, but after
/// this time and [`CRASHES_MIN`] restarts, that is no longer the reason.
const CRASH_PATIENCE: Duration = Duration::from_secs(60);
/// How often a pod that is not ready must have restarted to count as being in a crash loop.
const CRASHES_MIN: i32 = 3;
/// How long a page may keep failing while all pods of its namespace are idle. After that it is not going to recover,
/// and the command's wait for its applications ends early, unless the user has allowed more than [`DEFAULT_TIMEOUT`].
const REST_PATIENCE: Duration = Duration::from_secs(60);
/// The wait that replaces [`CRASH_PATIENCE`] and [`REST_PATIENCE`] after a command that has changed nothing. Such a
/// command has started nothing that could repair a crash loop or a failing page.
const UNCHANGED_PATIENCE: Duration = Duration::from_secs(5);
/// How much longer a command waits for applications that are otherwise healthy, while a pod is ready but its published
/// address still refuses connections. The node's forwarding rules follow a new pod only after the pod is ready.
const ADDRESS_PATIENCE: Duration = Duration::from_secs(10);

/// For each workload, the restart count of each of its pods, by the pod's UID.
type Restarts = BTreeMap<ObjectRef, BTreeMap<String, i32>>;

/// The facts from one observation that a [`Watch`] needs to decide whether a command keeps waiting for its
/// applications: their health problems, restarts, and idleness.
#[derive(Debug, Default)]
pub struct Sample {
    /// The observed health problems, such as an unready pod or a failing page, that fail the command if they last.
    pub faults: Vec<Fault>,
    /// Whether a published address still refuses connections for a workload that the command has touched.
    pub(super) has_refusing_address: bool,
    restarts: Restarts,
    /// The workloads that the command has changed or is responsible for, and that are in a crash loop, or whose
    /// containers cannot be created.
    crashing: BTreeSet<ObjectRef>,
    /// The namespaces that have one of the `faults`, although nothing is starting in them, and all their containers use
    /// almost no CPU.
    resting: BTreeSet<String>,
}

impl Sample {
    /// Records the workload's restart counts, so that the wait goes on while its containers restart. With `is_changed`,
    /// which says that the command has changed the workload or is responsible for it, a crash loop can end the wait
    /// early, as a failure.
    pub fn follow(&mut self, workload: &Workload, is_changed: bool) {
        self.restarts.insert(workload.object.clone(), workload.restarts.clone());
        if is_changed && (workload.unready_restarts >= CRASHES_MIN || workload.is_stuck) {
            self.crashing.insert(workload.object.clone());
        }
    }

    /// Records whether a namespace with health problems is idle, so that these are not going to end by themselves. Does
    /// nothing unless `faults` already has a problem in this namespace. `now` is the namespace's latest observation.
    pub async fn look_for_rest(&mut self, api: &JsonApi, namespace: &str, now: &Observation) {
        let has_fault = self.faults.iter().any(|fault| fault.object.namespace == namespace);
        if has_fault && rest::is_at_rest(api, namespace, now).await {
            self.resting.insert(namespace.to_owned());
        }
    }

    /// Whether all faults are failing pages or closed ports in idle namespaces, so that nothing is under way that could
    /// repair them. False if there are no faults.
    fn is_at_rest(&self) -> bool {
        let is_settled = |fault: &Fault| {
            matches!(fault.state, State::FailsWith(_) | State::NoAnswer)
                && self.resting.contains(&fault.object.namespace)
        };
        !self.faults.is_empty() && self.faults.iter().all(is_settled)
    }

    /// Whether there are health problems, and all are in the `crashing` workloads, so that no workload is merely slow
    /// to start. Pages with an error status are not considered, because they may only follow from the crashes.
    fn is_crashing(&self) -> bool {
        let mut others =
            self.faults.iter().filter(|fault| !matches!(fault.state, State::FailsWith(_))).peekable();
        others.peek().is_some() && others.all(|fault| self.crashing.contains(&fault.object))
    }
}

/// The state of a command's wait for applications to become healthy, after it has changed them. It gets a [`Sample`]
/// for each observation, and decides when the wait is over.
pub struct Watch {
    began: Instant,
    timeout: Duration,
    steady_for: Duration,
    /// The time after `began` since which there has been no health problem and no container restart. `None` while there
    /// is a problem.
    good_since: Option<Duration>,
    /// The time after `began` since which pages have been failing while all pods were idle. `None` if that is not so
    /// now.
    at_rest_since: Option<Duration>,
    restarts: Restarts,
    /// Whether the command has found nothing to change, so that a crash loop or a failing page ends the wait sooner.
    pub(super) is_unchanged: bool,
}

impl Watch {
    /// Starts a wait. The applications get `timeout` to become healthy, and must then stay healthy for `steady_for`.
    pub fn new(timeout: Duration, steady_for: Duration) -> Watch {
        Watch {
            began: Instant::now(),
            timeout,
            steady_for,
            good_since: None,
            at_rest_since: None,
            restarts: Restarts::new(),
            is_unchanged: false,
        }
    }

    pub(super) fn elapsed(&self) -> Duration {
        self.began.elapsed()
    }

    /// Waits until the next observation is due. A long wait looks less often.
    pub async fn pause(&self) {
        tokio::time::sleep((self.elapsed() / 10).clamp(POLL_INTERVAL, POLL_INTERVAL * 5)).await;
    }

    /// Handles an observation that has failed, which says nothing about the applications. Returns `Ok` if the caller
    /// should try again, and `error` once the time is over.
    pub fn retry(&self, error: anyhow::Error) -> anyhow::Result<()> {
        tracing::debug!(error = format!("{error:#}"), "failed to observe the applications");
        if self.elapsed() < self.timeout + self.steady_for { Ok(()) } else { Err(error) }
    }

    /// Decides from the latest sample whether the wait is over. Returns `None` to keep waiting, an empty list if the
    /// applications have been healthy for long enough, and their health problems if the time is over or more waiting is
    /// hopeless.
    pub fn decide(&mut self, sample: Sample) -> Option<Vec<Fault>> {
        tracing::debug!(faults = ?sample.faults, "observed the applications");
        self.decide_at(self.elapsed(), sample)
    }

    fn decide_at(&mut self, now: Duration, sample: Sample) -> Option<Vec<Fault>> {
        let earlier = std::mem::replace(&mut self.restarts, sample.restarts.clone());
        let is_late = now >= self.timeout;

        // A user who allows more than the usual time expects a slow start, which need not show in the pods' CPU usage.
        let may_rest = sample.is_at_rest() && self.timeout <= DEFAULT_TIMEOUT;
        self.at_rest_since = may_rest.then(|| self.at_rest_since.unwrap_or(now));

        if !sample.faults.is_empty() {
            self.good_since = None;
            let has_failed = sample.faults.iter().any(|fault| fault.state == State::Failed);
            let (rest_patience, keeps_crashing) = match self.is_unchanged {
                true => (UNCHANGED_PATIENCE, !sample.crashing.is_empty() && now >= UNCHANGED_PATIENCE),
                false => (REST_PATIENCE, sample.is_crashing() && now >= CRASH_PATIENCE),
            };
            let has_rested = self.at_rest_since.is_some_and(|since| now - since >= rest_patience);
            let is_hopeless = has_failed || has_rested || keeps_crashing;
            return (is_late || is_hopeless).then_some(sample.faults);
        }

        // A container can crash and run again between two observations.
        let restarted = sample.restarts.iter().find(|(workload, pods)| {
            pods.iter()
                .any(|(pod, count)| earlier.get(*workload).and_then(|pods| pods.get(pod)) != Some(count))
        });
        if let Some((workload, _)) = restarted
            && self.good_since.take().is_some()
            && is_late
        {
            return Some(vec![Fault::new(State::NotReady, workload, format!("{workload} keeps restarting"))]);
        }

        let since = *self.good_since.get_or_insert(now);
        let extra = if sample.has_refusing_address { ADDRESS_PATIENCE } else { Duration::ZERO };
        (now - since >= self.steady_for + extra).then(Vec::new)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each character is an observation, ten seconds after the last: good, bad, crashing, failed, good after a restart,
    /// good except for its address, or with a page that fails while the pods are idle or at work.
    /// Returns the position of the last one that was needed, and whether the application answers.
    fn decide(observations: &str, is_unchanged: bool) -> Option<(usize, bool)> {
        let mut watch =
            Watch { is_unchanged, ..Watch::new(Duration::from_secs(100), Duration::from_secs(30)) };
        let web = ObjectRef::new("Deployment", "shop", "web");
        let mut restarts = 0;

        observations.chars().enumerate().find_map(|(index, letter)| {
            restarts += i32::from(letter == 'r');
            let state = match letter {
                'f' => State::Failed,
                'i' | 'w' => State::FailsWith(502),
                _ => State::NotReady,
            };
            let sample = Sample {
                faults: Vec::from_iter(
                    "bcfiw".contains(letter).then(|| Fault::new(state, &web, String::new())),
                ),
                has_refusing_address: letter == 'a',
                crashing: BTreeSet::from_iter((letter == 'c').then(|| web.clone())),
                resting: BTreeSet::from_iter((letter == 'i').then(|| web.namespace.clone())),
                restarts: [(web.clone(), [("pod".to_owned(), restarts)].into())].into(),
            };
            let faults = watch.decide_at(Duration::from_secs(10 * index as u64), sample)?;
            Some((index, faults.is_empty()))
        })
    }

    #[test]
    fn an_application_must_answer_without_a_break_but_may_take_its_time_to_begin() {
        for (observations, expected) in [
            ("gggggg", (3, true)),
            ("ggbgggg", (6, true)),
            ("ggrgggg", (5, true)),
            ("ccccrggg", (7, true)),
            ("bbbbbbbbbgggg", (12, true)),
            ("bbbbbbbbbbbb", (10, false)),
            ("cccccccccccc", (6, false)),
            ("aaagg", (3, true)),
            ("aaaaaaa", (4, true)),
            ("iiiiiiiiiiii", (6, false)),
            ("iiiwiiiiiiii", (10, false)),
            ("wwwwwwwwgggg", (11, true)),
            ("bfff", (1, false)),
            ("grgrgrgrgrgrgr", (11, false)),
        ] {
            assert_eq!(decide(observations, false), Some(expected), "{observations}");
        }
    }

    #[test]
    fn a_command_that_has_changed_nothing_waits_for_a_slow_start_but_not_for_a_crash_loop() {
        for (observations, expected) in
            [("cccccccc", (1, false)), ("iiiiiiii", (1, false)), ("bbbbgggg", (7, true))]
        {
            assert_eq!(decide(observations, true), Some(expected), "{observations}");
        }
    }
}
