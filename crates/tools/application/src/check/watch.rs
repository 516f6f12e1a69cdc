//! Decides from a series of observations when to stop waiting for applications.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use client::JsonApi;
use terminal::note;

use super::release::{Activity, Sign, Subject};
use super::{DEFAULT_TIMEOUT, WORK_LIMIT, rest};
use crate::object_ref::ObjectRef;
use crate::verdict::{Fault, Observation, State, WorkingPorts};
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
/// The longest silence after which a release still counts as working. A release that has worked for a shorter time may
/// only be silent for that time, so that the lines of an ordinary start delay nothing.
const SILENCE_MAX: Duration = Duration::from_secs(120);
/// How long a release must have been working before the user is told so.
const ANNOUNCE_WORK_AFTER: Duration = Duration::from_secs(10);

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
    /// The workloads that may show that a release is working. Empty if no image has changed.
    subjects: Vec<Subject>,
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

    /// Lets the wait go on while new images are working, such as on a migration. `changed` are the workloads with new
    /// images in the observation `now`, and `before` the ports that worked on the old ones. Call this once `faults` is
    /// complete.
    pub fn follow_release(
        &mut self,
        now: &Observation,
        changed: &BTreeSet<ObjectRef>,
        before: &WorkingPorts,
    ) {
        let failing: BTreeSet<ObjectRef> = self.faults.iter().map(|fault| fault.object.clone()).collect();
        if !changed.is_empty() && !failing.is_empty() {
            self.subjects.extend(Subject::find(now, changed, &failing, before));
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

/// The signs that a release has been working. The times are after the beginning of the wait.
struct Work {
    /// When the first sign can have appeared.
    since: Duration,
    last_seen: Duration,
    last_sign: Sign,
    /// Whether the last sign was recent at the end of the latest pause.
    is_going_on: bool,
}

/// The state of a command's wait for applications to become healthy, after it has changed them. It gets a [`Sample`]
/// for each observation, and decides when the wait is over.
pub struct Watch {
    began: Instant,
    /// The user's `--wait-timeout`. Without it, a release that is working extends the wait.
    timeout: Option<Duration>,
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
    /// The workloads of the latest sample that the next pause looks at for signs of work.
    subjects: Vec<Subject>,
    activity: Activity,
    work: Option<Work>,
    has_announced_work: bool,
}

impl Watch {
    /// Starts a wait. The applications get `timeout` to become healthy, and must then stay healthy for `steady_for`.
    /// Without a timeout, they get [`DEFAULT_TIMEOUT`] after a release's last sign of work, and [`WORK_LIMIT`] in all.
    pub fn new(timeout: Option<Duration>, steady_for: Duration) -> Watch {
        Watch {
            began: Instant::now(),
            timeout,
            steady_for,
            good_since: None,
            at_rest_since: None,
            restarts: Restarts::new(),
            is_unchanged: false,
            subjects: Vec::new(),
            activity: Activity::default(),
            work: None,
            has_announced_work: false,
        }
    }

    pub(super) fn elapsed(&self) -> Duration {
        self.began.elapsed()
    }

    /// The time after `began` of a release's last sign of work, or zero.
    fn last_work(&self) -> Duration {
        self.work.as_ref().map_or(Duration::ZERO, |work| work.last_seen)
    }

    fn deadline(&self) -> Duration {
        self.timeout.unwrap_or((self.last_work() + DEFAULT_TIMEOUT).min(WORK_LIMIT))
    }

    /// Whether the time for the applications is over.
    pub fn is_late(&self) -> bool {
        self.elapsed() >= self.deadline()
    }

    /// Whether a release has recently shown a sign of work.
    pub fn is_working(&self) -> bool {
        self.work.as_ref().is_some_and(|work| work.is_going_on)
    }

    /// Returns a sentence for the user if the time is over while a release is still working. The outcome is then
    /// undecided, whatever the faults are.
    pub fn unfinished_work(&self) -> Option<String> {
        let work = self.work.as_ref().filter(|work| work.is_going_on && self.is_late())?;
        Some(format!(
            "the release is still working after {:#}: {}. --wait-timeout sets how long to wait",
            friendly(self.deadline()),
            work.last_sign.text
        ))
    }

    /// Returns a sentence for the user if the time is over.
    pub fn timeout_note(&self) -> Option<String> {
        let waited = friendly(self.deadline());
        self.is_late()
            .then(|| format!("The wait has ended after {waited:#}. To wait longer, use --wait-timeout"))
    }

    /// Waits until the next observation is due, and looks for signs of a release's work meanwhile. A long wait looks less
    /// often.
    pub async fn pause(&mut self, api: &JsonApi) {
        let began = self.elapsed();
        let length = (began / 10).clamp(POLL_INTERVAL, POLL_INTERVAL * 5);

        let subjects = std::mem::take(&mut self.subjects);
        if !subjects.is_empty() {
            let sign = self.activity.listen(api, &subjects, length.as_secs()).await;
            self.note_pause(began, self.elapsed(), sign);
            self.announce_work();
        }
        tokio::time::sleep((began + length).saturating_sub(self.elapsed())).await;
    }

    /// Records whether the pause between the times `began` and `now` has shown a sign of work.
    fn note_pause(&mut self, began: Duration, now: Duration, sign: Option<Sign>) {
        tracing::debug!(?sign, "looked for signs of work");
        if let Some(last_sign) = sign {
            let since = self.work.as_ref().map_or(began, |work| work.since);
            self.work = Some(Work { since, last_seen: now, last_sign, is_going_on: true });
        } else if let Some(work) = &mut self.work {
            work.is_going_on = now - work.last_seen < (work.last_seen - work.since).min(SILENCE_MAX);
        }
    }

    fn announce_work(&mut self) {
        if let Some(work) = &self.work
            && work.last_seen - work.since >= ANNOUNCE_WORK_AFTER
            && !std::mem::replace(&mut self.has_announced_work, true)
        {
            let limit = friendly(self.timeout.unwrap_or(WORK_LIMIT));
            note!(
                "the release is working: {}. Waiting while it does, for at most {limit:#} (--wait-timeout)",
                work.last_sign.text
            );
        }
    }

    /// Takes from the sample the workloads that the next pause looks at. Work that has ended in a crash was none.
    pub(super) fn adopt_subjects(&mut self, sample: &mut Sample) {
        self.subjects = std::mem::take(&mut sample.subjects);
        let mut crashing = self.subjects.iter().filter(|subject| subject.is_crashing);
        self.work.take_if(|work| crashing.any(|subject| subject.workload == work.last_sign.workload));
    }

    /// Handles an observation that has failed, which says nothing about the applications. Returns `Ok` if the caller
    /// should try again, and `error` once the time is over.
    pub fn retry(&self, error: anyhow::Error) -> anyhow::Result<()> {
        tracing::debug!(error = format!("{error:#}"), "failed to observe the applications");
        if self.elapsed() < self.deadline() + self.steady_for { Ok(()) } else { Err(error) }
    }

    /// Decides from the latest sample whether the wait is over. Returns `None` to keep waiting, an empty list if the
    /// applications have been healthy for long enough, and their health problems if the time is over or more waiting is
    /// hopeless.
    pub fn decide(&mut self, sample: Sample) -> Option<Vec<Fault>> {
        tracing::debug!(faults = ?sample.faults, "observed the applications");
        self.decide_at(self.elapsed(), sample)
    }

    fn decide_at(&mut self, now: Duration, mut sample: Sample) -> Option<Vec<Fault>> {
        self.adopt_subjects(&mut sample);
        let earlier = std::mem::replace(&mut self.restarts, sample.restarts.clone());
        let is_late = now >= self.deadline();

        // A user who allows more than the usual time expects a slow start, which need not show in the pods' CPU usage.
        let may_rest = sample.is_at_rest() && self.timeout <= Some(DEFAULT_TIMEOUT);
        self.at_rest_since = may_rest.then(|| self.at_rest_since.unwrap_or(now).max(self.last_work()));

        if !sample.faults.is_empty() {
            self.good_since = None;
            let has_failed = sample.faults.iter().any(|fault| fault.state == State::Failed);
            let (rest_patience, keeps_crashing) = match self.is_unchanged {
                true => (UNCHANGED_PATIENCE, !sample.crashing.is_empty() && now >= UNCHANGED_PATIENCE),
                false => (REST_PATIENCE, sample.is_crashing() && now >= self.last_work() + CRASH_PATIENCE),
            };
            let has_rested = self.at_rest_since.is_some_and(|since| now - since >= rest_patience);
            let is_hopeless = has_failed || (has_rested || keeps_crashing) && !self.is_working();
            return (is_late || is_hopeless).then_some(sample.faults);
        }

        // A release that answers has finished its work.
        if let Some(work) = &mut self.work {
            work.is_going_on = false;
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

/// Returns the duration in whole seconds, in a type that `{:#}` displays as `1h 30m`.
fn friendly(duration: Duration) -> jiff::SignedDuration {
    jiff::SignedDuration::from_secs(duration.as_secs().cast_signed())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each character is an observation, ten seconds after the last: good, bad, crashing, failed, good after a restart,
    /// good except for its address, or with a page that fails while the pods are idle or at work.
    /// Returns the position of the last one that was needed, and whether the application answers.
    fn decide(observations: &str, is_unchanged: bool) -> Option<(usize, bool)> {
        let mut watch =
            Watch { is_unchanged, ..Watch::new(Some(Duration::from_secs(100)), Duration::from_secs(30)) };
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
                subjects: Vec::new(),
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

    /// Watches an idle site whose page fails for ever, and that shows a sign of work in the pauses that `works` chooses
    /// by their second. Returns when the wait ends, and whether the release is still working then.
    fn end_of_wait(timeout: Option<u64>, works: fn(u64) -> bool) -> (u64, bool) {
        let mut watch = Watch::new(timeout.map(Duration::from_secs), Duration::ZERO);
        let web = ObjectRef::new("Deployment", "shop", "web");

        let mut second = 0;
        loop {
            let faults = vec![Fault::new(State::FailsWith(503), &web, String::new())];
            let sample = Sample { faults, resting: [web.namespace.clone()].into(), ..Sample::default() };
            if watch.decide_at(Duration::from_secs(second), sample).is_some() {
                return (second, watch.is_working());
            }

            let sign = works(second).then(|| Sign { workload: web.clone(), text: String::new() });
            watch.note_pause(Duration::from_secs(second), Duration::from_secs(second + 5), sign);
            second += 5;
        }
    }

    #[test]
    fn a_release_is_awaited_while_it_works_and_is_undecided_if_the_time_ends_first() {
        assert_eq!(end_of_wait(None, |_| false), (60, false), "a broken release");
        assert_eq!(end_of_wait(None, |second| second < 5), (65, false), "the lines of its start");
        assert_eq!(end_of_wait(Some(20), |second| second < 5), (20, false), "the same, with little time");
        assert_eq!(end_of_wait(None, |second| second < 900), (1020, false), "broken after its migration");

        assert_eq!(end_of_wait(None, |_| true), (3600, true), "endless work");
        assert_eq!(end_of_wait(None, |second| second % 50 == 0), (3600, true), "rare signs");
        assert_eq!(end_of_wait(Some(90), |_| true), (90, true), "the user's timeout");
    }
}
