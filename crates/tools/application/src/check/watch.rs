//! Decides from a series of observations when to stop waiting for applications.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use client::JsonApi;

use super::{DEFAULT_TIMEOUT, rest};
use crate::object_ref::ObjectRef;
use crate::verdict::{Fault, Observation, State};
use crate::workload::Workload;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Programs often crash while their database starts. After so long and so many restarts, that is no longer the reason.
const CRASH_PATIENCE: Duration = Duration::from_secs(60);
const CRASHES_MIN: i32 = 3;
/// A page that has failed for so long while all pods were at rest is not going to recover.
const REST_PATIENCE: Duration = Duration::from_secs(60);
/// Takes the place of both after a command that has changed nothing, and so has started nothing that could repair them.
const UNCHANGED_PATIENCE: Duration = Duration::from_secs(5);
/// How much longer to wait for an address. The node's rules follow a new pod only after it is ready.
const ADDRESS_PATIENCE: Duration = Duration::from_secs(10);

/// For each workload, the restarts of each of its pods.
type Restarts = BTreeMap<ObjectRef, BTreeMap<String, i32>>;

/// What one observation shows of the things that a command waits for.
#[derive(Debug, Default)]
pub struct Sample {
    /// The faults that fail the command if they last.
    pub faults: Vec<Fault>,
    /// Whether an address still refuses connections for a workload that the command has touched.
    pub(super) has_refusing_address: bool,
    restarts: Restarts,
    crashing: BTreeSet<ObjectRef>,
    /// The namespaces in which nothing is starting or at work.
    resting: BTreeSet<String>,
}

impl Sample {
    /// Demands that the workload's containers do not restart. If the command has changed it, a crash loop ends the wait.
    pub fn follow(&mut self, workload: &Workload, is_changed: bool) {
        self.restarts.insert(workload.object.clone(), workload.restarts.clone());
        if is_changed && (workload.unready_restarts >= CRASHES_MIN || workload.is_stuck) {
            self.crashing.insert(workload.object.clone());
        }
    }

    /// Finds out whether the faults in this namespace can still end by themselves. Call it once they are added.
    pub async fn look_for_rest(&mut self, api: &JsonApi, namespace: &str, now: &Observation) {
        let has_fault = self.faults.iter().any(|fault| fault.object.namespace == namespace);
        if has_fault && rest::is_at_rest(api, namespace, now).await {
            self.resting.insert(namespace.to_owned());
        }
    }

    /// Whether only pages fail, and nothing is under way that could repair them.
    fn is_at_rest(&self) -> bool {
        let is_settled = |fault: &Fault| {
            matches!(fault.state, State::FailsWith(_) | State::NoAnswer)
                && self.resting.contains(&fault.object.namespace)
        };
        !self.faults.is_empty() && self.faults.iter().all(is_settled)
    }

    /// Whether nothing is merely slow to start. A page that fails may only follow from the crashes.
    fn is_crashing(&self) -> bool {
        let mut others =
            self.faults.iter().filter(|fault| !matches!(fault.state, State::FailsWith(_))).peekable();
        others.peek().is_some() && others.all(|fault| self.crashing.contains(&fault.object))
    }
}

/// One wait for applications.
pub struct Watch {
    began: Instant,
    timeout: Duration,
    steady_for: Duration,
    good_since: Option<Duration>,
    at_rest_since: Option<Duration>,
    restarts: Restarts,
    /// Whether the command has found nothing to do.
    pub(super) is_unchanged: bool,
}

impl Watch {
    /// They get `timeout` to answer, and must then go on answering for `steady_for`.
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

    /// For an observation that has failed, which says nothing about the applications. Fails only once the time is over.
    pub fn retry(&self, error: anyhow::Error) -> anyhow::Result<()> {
        tracing::debug!(error = format!("{error:#}"), "failed to observe the applications");
        if self.elapsed() < self.timeout + self.steady_for { Ok(()) } else { Err(error) }
    }

    /// `None` while the wait goes on. Then the faults that have lasted, or none if the applications answer.
    pub fn decide(&mut self, sample: Sample) -> Option<Vec<Fault>> {
        tracing::debug!(faults = ?sample.faults, "observed the applications");
        self.decide_at(self.elapsed(), sample)
    }

    fn decide_at(&mut self, now: Duration, sample: Sample) -> Option<Vec<Fault>> {
        let earlier = std::mem::replace(&mut self.restarts, sample.restarts.clone());
        let is_late = now >= self.timeout;

        // Whoever allows more than the usual time expects a slow start, which need not show in the pods' usage.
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
