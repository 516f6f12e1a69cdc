//! Pods waiting for a node: those to try now, those that wait out a back-off, and those that nothing has changed for
//! since they were found unschedulable. Pure; the caller passes the time.
//!
//! The back-off of an unschedulable pod only protects the scheduler's time. After a helpful event the pod is tried
//! early, unless a pod of equal or higher priority is due. The back-off after an error is never cut short.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use backoff::Backoff;
use hashbrown::{HashMap, HashSet};
use tokio::time::Instant;

use crate::pod::Pod;

/// How long a pod waits from one try to the next, unless configured.
pub const BACKOFF: Backoff = Backoff::exact(Duration::from_secs(1), Duration::from_secs(10));
/// Even if no event suggests it, an unschedulable pod is tried again after this long.
pub(crate) const UNSCHEDULABLE_MAX: Duration = Duration::from_secs(300);
/// Plugins that keep pods from being tried at all. What happens in the cluster does not change that.
const GATES: [&str; 2] = ["SchedulingGates", "GangScheduling"];

/// A fruitless early attempt is charged this multiple of its duration, so such attempts take at most a tenth of the time.
const EARLY_COST_FACTOR: u32 = 10;
const EARLY_COST_MIN: Duration = Duration::from_millis(1);
/// Early attempts pause while their charges reach further than this into the future.
const EARLY_BURST: Duration = Duration::from_millis(200);

/// Why pods come to a queue whose attempt has just ended.
const ATTEMPT_FAILED: &str = "ScheduleAttemptFailure";
/// Why pods are retried that no event has helped.
const TIMED_OUT: &str = "UnschedulableTimeout";

/// A cluster event that may make pods schedulable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// A node appeared or offers something else.
    Node,
    /// A node changed in a way that no plugin reads, but an extender may: in its annotations, for example.
    NodeDetail,
    /// Something on a node was given up.
    Freed,
    /// A pod got a node, or it or its namespace got other labels.
    Placed,
    /// A claim, a volume, a class or a driver changed.
    Storage,
    /// Devices, or claims and classes of them, changed.
    Devices,
    /// Classes of devices changed, which may offer extended resources.
    DeviceClasses,
}

impl Event {
    /// What metrics call it: upstream's name of the objects and of what happened to them, as far as that is known here.
    fn label(self) -> &'static str {
        match self {
            Event::Node | Event::NodeDetail => "NodeAll",
            Event::Freed => "AssignedPodDelete",
            Event::Placed => "AssignedPodAdd",
            Event::Storage => "PersistentVolumeClaimAll",
            Event::Devices => "ResourceClaimAll",
            Event::DeviceClasses => "DeviceClassAll",
        }
    }

    /// Whether it may help a pod that one of `plugins` refused.
    fn helps(self, plugins: &BTreeSet<&'static str>) -> bool {
        plugins.iter().any(|plugin| self.moves(plugin)) || plugins.is_empty() && self.moves("")
    }

    /// Whether it may change the mind of a plugin; `""` stands for none, as where there are no nodes.
    fn moves(self, plugin: &str) -> bool {
        match plugin {
            _ if GATES.contains(&plugin) => false,
            // What they look at is not known here.
            "Extender" => true,
            _ if self == Event::NodeDetail => false,
            "VolumeBinding" | "VolumeZone" => matches!(self, Event::Storage | Event::Node),
            "VolumeRestrictions" => matches!(self, Event::Storage | Event::Freed | Event::Node),
            "NodeVolumeLimits" => !matches!(self, Event::Placed | Event::Devices | Event::DeviceClasses),
            "DynamicResources" => matches!(self, Event::Devices | Event::DeviceClasses | Event::Node),
            "NodeResourcesFit" if self == Event::DeviceClasses => true,
            _ if matches!(self, Event::Storage | Event::Devices | Event::DeviceClasses) => false,
            "InterPodAffinity" | "PodTopologySpread" => true,
            "NodeResourcesFit" | "NodePorts" => self != Event::Placed,
            _ => self == Event::Node,
        }
    }
}

/// Higher priority first, then who came first. A pod arrives anew after each failed attempt, or a few pods with slow
/// attempts would keep all later ones waiting.
pub type Rank = (Reverse<i32>, u64);

#[derive(Debug)]
enum Place {
    Active(Rank),
    Backoff(Instant),
    Unschedulable(Instant),
    /// Being decided or bound, or others are being evicted for it.
    InFlight {
        /// What happened meanwhile.
        events: Vec<Event>,
        /// The pod itself changed.
        changed: bool,
    },
}

#[derive(Debug)]
struct Entry {
    pod: Arc<Pod>,
    attempts: u32,
    arrived: u64,
    first_arrived: u64,
    /// How many attempts in a row ended with an error.
    errors: u32,
    first_tried: Option<Instant>,
    /// The end of the back-off that follows its latest attempt.
    backoff_ends: Option<Instant>,
    /// Its latest attempt began before its back-off was over.
    early: bool,
    /// A hash of what the scheduler last sent to its status.
    reported: Option<u64>,
    place: Place,
    /// The plugins that refused every node.
    refused_by: BTreeSet<&'static str>,
    /// Its latest attempt was due to [`TIMED_OUT`].
    flushed: bool,
}

/// Numbers of pods.
#[derive(Debug, PartialEq, Eq)]
pub struct Waiting {
    pub queues: BTreeMap<&'static str, usize>,
    /// By the plugin that refused all nodes, and the pod's scheduler.
    pub refused: BTreeMap<(&'static str, String), usize>,
}

#[derive(Debug, Default)]
pub struct Queue {
    entries: HashMap<String, Entry>,
    active: BTreeSet<(Rank, String)>,
    timers: BTreeSet<(Instant, String)>,
    /// The pods in back-off that may be tried early.
    early: BTreeSet<(Rank, String)>,
    /// The pod that was popped last, and when, if that was early.
    early_attempt: Option<(String, Instant)>,
    /// When the fruitless early attempts so far are paid off.
    early_paid_at: Option<Instant>,
    /// Unschedulable pods by the plugins that refused them, so that an event costs time only where it may help; those
    /// that no plugin refused are under "".
    waiting: HashMap<&'static str, HashSet<String>>,
    in_flight: HashSet<String>,
    arrivals: u64,
    /// [`BACKOFF`] if unset.
    backoff: Option<Backoff>,
    /// [`UNSCHEDULABLE_MAX`] if unset.
    unschedulable_max: Option<Duration>,
    /// How many pods came to a queue, by its name and why.
    incoming: BTreeMap<(&'static str, &'static str), u64>,
}

impl Queue {
    pub fn new(backoff: Backoff) -> Queue {
        Queue { backoff: Some(backoff), ..Queue::default() }
    }

    pub(crate) fn retrying_after(self, unschedulable_max: Duration) -> Queue {
        Queue { unschedulable_max: Some(unschedulable_max), ..self }
    }

    /// How many pods have come to each queue, by the reason.
    pub fn incoming(&self) -> &BTreeMap<(&'static str, &'static str), u64> {
        &self.incoming
    }

    fn came(&mut self, queue: &'static str, why: &'static str) {
        *self.incoming.entry((queue, why)).or_default() += 1;
    }

    pub fn get(&self, uid: &str) -> Option<&Arc<Pod>> {
        self.entries.get(uid).map(|entry| &entry.pod)
    }

    /// A pod that wants a node, new or changed. A change of an unschedulable pod makes it worth another try.
    pub fn put(&mut self, pod: Arc<Pod>, retry: bool) {
        let uid = pod.uid.clone();
        match self.entries.get_mut(&uid) {
            None => {
                self.arrivals += 1;
                let arrived = self.arrivals;
                let rank = (Reverse(pod.priority), arrived);
                self.active.insert((rank, uid.clone()));
                self.came("active", "UnschedulablePodAdd");
                self.entries.insert(
                    uid,
                    Entry {
                        pod,
                        attempts: 0,
                        arrived,
                        first_arrived: arrived,
                        first_tried: None,
                        errors: 0,
                        backoff_ends: None,
                        early: false,
                        reported: None,
                        place: Place::Active(rank),
                        refused_by: BTreeSet::new(),
                        flushed: false,
                    },
                );
            }
            Some(entry) => {
                entry.pod = pod;
                match &mut entry.place {
                    Place::InFlight { changed, .. } => *changed |= retry,
                    Place::Unschedulable(_) if retry => {
                        self.leave(&uid);
                        self.activate(&uid, "UnschedulablePodUpdate");
                    }
                    _ => {}
                }
            }
        }
    }

    pub fn remove(&mut self, uid: &str) {
        self.leave(uid);
        self.entries.remove(uid);
    }

    pub fn contains(&self, uid: &str) -> bool {
        self.entries.contains_key(uid)
    }

    fn leave(&mut self, uid: &str) {
        let Some(entry) = self.entries.get(uid) else { return };
        match entry.place {
            Place::Active(rank) => {
                self.active.remove(&(rank, uid.to_owned()));
            }
            Place::Backoff(at) => {
                self.early.remove(&((Reverse(entry.pod.priority), entry.arrived), uid.to_owned()));
                self.timers.remove(&(at, uid.to_owned()));
            }
            Place::Unschedulable(at) => {
                self.timers.remove(&(at, uid.to_owned()));
                for plugin in names(&entry.refused_by) {
                    if let Some(pods) = self.waiting.get_mut(plugin) {
                        pods.remove(uid);
                    }
                }
            }
            Place::InFlight { .. } => {
                self.in_flight.remove(uid);
            }
        }
    }

    fn activate(&mut self, uid: &str, why: &'static str) {
        if let Some(entry) = self.entries.get_mut(uid) {
            let rank = (Reverse(entry.pod.priority), entry.arrived);
            entry.place = Place::Active(rank);
            entry.flushed = why == TIMED_OUT;
            self.active.insert((rank, uid.to_owned()));
            self.came("active", why);
        }
    }

    /// The next pod to decide, which is then in flight.
    pub fn pop(&mut self, now: Instant) -> Option<Arc<Pod>> {
        self.charge_early_attempt(now);
        while let Some((at, _)) = self.timers.first() {
            if *at > now {
                break;
            }
            if let Some((_, uid)) = self.timers.pop_first() {
                let place = self.entries.get(&uid).map(|entry| &entry.place);
                let backed_off = matches!(place, Some(Place::Backoff(_)));
                self.leave(&uid);
                self.activate(&uid, if backed_off { "BackoffComplete" } else { TIMED_OUT });
            }
        }

        if let Some(uid) = self.next_early(now) {
            self.leave(&uid);
            self.came("active", "PopFromBackoffQ");
            self.early_attempt = Some((uid.clone(), now));
            return self.begin(uid, now);
        }
        let (_, uid) = self.active.pop_first()?;
        self.begin(uid, now)
    }

    fn next_early(&self, now: Instant) -> Option<String> {
        let ((order, _), uid) = self.early.first()?;
        let goes_first = self.active.first().is_none_or(|((other, _), _)| order < other);
        let is_paused = self.early_paid_at.is_some_and(|at| at > now + EARLY_BURST);
        (goes_first && !is_paused).then(|| uid.clone())
    }

    /// Without this, many pending pods and a stream of events would keep the scheduler busy all the time.
    fn charge_early_attempt(&mut self, now: Instant) {
        let Some((uid, began)) = self.early_attempt.take() else { return };
        if self.contains(&uid) && !self.is_in_flight(&uid) {
            let cost = ((now - began) * EARLY_COST_FACTOR).max(EARLY_COST_MIN);
            self.early_paid_at = Some(self.early_paid_at.map_or(now, |at| at.max(now)) + cost);
        }
    }

    /// Takes a pod before its turn, wherever it waits. It is then in flight; `None` if it is already.
    pub fn take(&mut self, uid: &str, now: Instant) -> Option<Arc<Pod>> {
        if self.in_flight.contains(uid) {
            return None;
        }
        self.leave(uid);
        self.begin(uid.to_owned(), now)
    }

    fn begin(&mut self, uid: String, now: Instant) -> Option<Arc<Pod>> {
        let entry = self.entries.get_mut(&uid)?;
        entry.place = Place::InFlight { events: Vec::new(), changed: false };
        entry.attempts += 1;
        entry.first_tried.get_or_insert(now);
        entry.early = entry.backoff_ends.is_some_and(|at| at > now);
        let pod = entry.pod.clone();
        self.in_flight.insert(uid);
        Some(pod)
    }

    pub fn is_in_flight(&self, uid: &str) -> bool {
        self.in_flight.contains(uid)
    }

    /// What the pods of a group are ordered by, the same in every attempt: the least is first.
    pub fn rank(&self, uid: &str) -> Option<Rank> {
        self.entries.get(uid).map(|entry| (Reverse(entry.pod.priority), entry.first_arrived))
    }

    /// How often a pod was tried, and since when.
    pub fn attempts(&self, uid: &str) -> Option<(u32, Instant)> {
        self.entries.get(uid).and_then(|entry| Some((entry.attempts, entry.first_tried?)))
    }

    /// Whether the pod's latest attempt began because it had waited too long for an event.
    pub(crate) fn was_flushed(&self, uid: &str) -> bool {
        self.entries.get(uid).is_some_and(|entry| entry.flushed)
    }

    /// Whether the pod's latest attempt began before its back-off was over.
    pub(crate) fn was_early(&self, uid: &str) -> bool {
        self.entries.get(uid).is_some_and(|entry| entry.early)
    }

    /// Records a hash of what is sent to the pod's status, and returns the previous one.
    pub(crate) fn replace_report(&mut self, uid: &str, hash: u64) -> Option<u64> {
        self.entries.get_mut(uid)?.reported.replace(hash)
    }

    /// How many pods wait, where and why.
    pub fn waiting(&self) -> Waiting {
        let mut queues =
            BTreeMap::from(["active", "backoff", "gated", "unschedulable"].map(|name| (name, 0)));
        let mut refused = BTreeMap::new();
        for entry in self.entries.values() {
            let queue = match entry.place {
                Place::Active(_) => "active",
                Place::Backoff(_) => "backoff",
                Place::Unschedulable(_) if GATES.iter().any(|gate| entry.refused_by.contains(gate)) => {
                    "gated"
                }
                Place::Unschedulable(_) => "unschedulable",
                Place::InFlight { .. } => continue,
            };
            *queues.entry(queue).or_default() += 1;
            for plugin in &entry.refused_by {
                *refused.entry((*plugin, entry.pod.scheduler_name.clone())).or_default() += 1;
            }
        }
        Waiting { queues, refused }
    }

    /// When [`Queue::pop`] may have something although nothing happens.
    pub fn deadline(&self) -> Option<Instant> {
        let early = self.early_paid_at.filter(|_| !self.early.is_empty());
        self.timers.first().map(|(at, _)| *at).into_iter().chain(early).min()
    }

    /// All nodes were `refused_by` these plugins. The pod waits for an event that may help, or its back-off where
    /// one came meanwhile.
    pub fn unschedulable(&mut self, uid: &str, refused_by: BTreeSet<&'static str>, now: Instant) {
        let Some(entry) = self.entries.get_mut(uid) else { return };
        if !matches!(entry.place, Place::InFlight { .. }) {
            return;
        }
        let backoff_ends = now + self.backoff.unwrap_or(BACKOFF).after(entry.attempts);
        entry.backoff_ends = Some(backoff_ends);
        entry.refused_by = refused_by;
        entry.errors = 0;
        self.arrivals += 1;
        entry.arrived = self.arrivals;
        entry.flushed = false;
        if let Place::InFlight { events, changed } = &entry.place
            && (*changed || events.iter().any(|event| event.helps(&entry.refused_by)))
        {
            self.requeue(uid, now, ATTEMPT_FAILED);
            return;
        }

        let queue =
            if GATES.iter().any(|gate| entry.refused_by.contains(gate)) { "gated" } else { "unschedulable" };
        // Not before its backoff is over, or a short limit would retry it in a busy loop.
        let wait = self.unschedulable_max.unwrap_or(UNSCHEDULABLE_MAX);
        let at = backoff_ends.max(now + wait);
        entry.place = Place::Unschedulable(at);
        for plugin in names(&entry.refused_by) {
            self.waiting.entry(plugin).or_default().insert(uid.to_owned());
        }
        self.in_flight.remove(uid);
        self.timers.insert((at, uid.to_owned()));
        self.came(queue, ATTEMPT_FAILED);
    }

    /// The pod may not be tried yet, as `plugin` demands. That was no attempt.
    pub fn hold(&mut self, uid: &str, plugin: &'static str, now: Instant) {
        if let Some(entry) = self.entries.get_mut(uid) {
            entry.attempts = entry.attempts.saturating_sub(1);
            if entry.attempts == 0 {
                entry.first_tried = None;
            }
        }
        self.unschedulable(uid, [plugin].into(), now);
    }

    /// The attempt ended with an error. The pod is retried after a back-off that grows with each error in a row.
    pub fn back_off(&mut self, uid: &str, now: Instant) {
        self.leave(uid);
        let Some(entry) = self.entries.get_mut(uid) else { return };
        entry.errors += 1;
        self.arrivals += 1;
        entry.arrived = self.arrivals;
        entry.refused_by.clear();

        let at = now + self.backoff.unwrap_or(BACKOFF).after(entry.errors);
        entry.backoff_ends = Some(at);
        entry.place = Place::Backoff(at);
        self.timers.insert((at, uid.to_owned()));
        self.came("backoff", ATTEMPT_FAILED);
    }

    /// Something has happened that may help an unschedulable pod.
    fn requeue(&mut self, uid: &str, now: Instant, why: &'static str) {
        self.leave(uid);
        let Some(entry) = self.entries.get_mut(uid) else { return };
        let Some(at) = entry.backoff_ends.filter(|at| *at > now) else { return self.activate(uid, why) };

        entry.place = Place::Backoff(at);
        self.early.insert(((Reverse(entry.pod.priority), entry.arrived), uid.to_owned()));
        self.timers.insert((at, uid.to_owned()));
        self.came("backoff", why);
    }

    /// Tries a pod at once that waits for something to happen.
    pub fn retry(&mut self, uid: &str) {
        match self.entries.get_mut(uid).map(|entry| &mut entry.place) {
            Some(Place::Unschedulable(_)) => {
                self.leave(uid);
                self.activate(uid, "ForceActivate");
            }
            Some(Place::InFlight { changed, .. }) => *changed = true,
            _ => {}
        }
    }

    /// The cluster changed so that unschedulable pods may have become schedulable.
    pub fn cluster_changed(&mut self, event: Event, now: Instant) {
        self.cluster_changed_for(event, now, |_| true);
    }

    /// As [`Queue::cluster_changed`], for a change that `concerns` only some pods.
    pub(crate) fn cluster_changed_for(
        &mut self,
        event: Event,
        now: Instant,
        concerns: impl Fn(&Pod) -> bool,
    ) {
        let helped = self.waiting.iter().filter(|(plugin, _)| event.moves(plugin)).flat_map(|(_, pods)| pods);
        let helped: HashSet<String> =
            helped.filter(|uid| self.get(uid).is_some_and(|pod| concerns(pod))).cloned().collect();
        for uid in helped {
            self.requeue(&uid, now, event.label());
        }

        for uid in &self.in_flight {
            if let Some(Entry { pod, place: Place::InFlight { events, .. }, .. }) = self.entries.get_mut(uid)
                && concerns(pod)
                && !events.contains(&event)
            {
                events.push(event);
            }
        }
    }
}

/// What a pod is filed under while it waits.
fn names(refused_by: &BTreeSet<&'static str>) -> impl Iterator<Item = &'static str> {
    let none = refused_by.is_empty().then_some("");
    refused_by.iter().copied().chain(none)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn waiting(refused_by: &[&'static str]) -> (Queue, Instant) {
        let mut queue = Queue::default();
        let now = Instant::now();
        queue.put(Arc::new(Pod { uid: "a".into(), ..Pod::default() }), true);
        assert_eq!(queue.pop(now).map(|p| p.uid.clone()), Some("a".into()));
        queue.unschedulable("a", refused_by.iter().copied().collect(), now);
        (queue, now)
    }

    #[test]
    fn a_nodes_annotations_wake_only_the_pods_that_an_extender_refused() {
        for (plugin, is_retried) in
            [("Extender", true), ("NodeResourcesFit", false), ("InterPodAffinity", false)]
        {
            let (mut queue, now) = waiting(&[plugin]);
            queue.cluster_changed(Event::NodeDetail, now);
            assert_eq!(queue.pop(now + Duration::from_secs(20)).is_some(), is_retried, "{plugin}");
        }
    }

    #[test]
    fn an_unschedulable_pod_is_flushed_after_the_limit_but_not_before_its_backoff() {
        for (limit, want) in [(60, 60), (0, 1)] {
            let (mut queue, now) =
                (Queue::default().retrying_after(Duration::from_secs(limit)), Instant::now());
            queue.put(Arc::new(Pod { uid: "a".into(), ..Pod::default() }), true);
            assert!(queue.pop(now).is_some() && !queue.was_flushed("a"));
            queue.unschedulable("a", ["NodeAffinity"].into(), now);
            let due = now + Duration::from_secs(want);
            assert_eq!(queue.deadline(), Some(due));
            assert!(queue.pop(due).is_some() && queue.was_flushed("a"));
        }
    }

    #[test]
    fn only_events_for_the_rejecting_plugins_requeue_a_pod() {
        let cases: &[(&[&'static str], Event, bool)] = &[
            (&["NodeResourcesFit"], Event::Freed, true),
            (&["NodeResourcesFit"], Event::Placed, false),
            (&["NodeResourcesFit", "InterPodAffinity"], Event::Placed, true),
            (&["NodeAffinity"], Event::Freed, false),
            (&["NodeAffinity"], Event::Node, true),
            (&["NodePorts"], Event::Freed, true),
            (&["VolumeBinding"], Event::Storage, true),
            (&["VolumeBinding"], Event::Placed, false),
            (&["NodeResourcesFit"], Event::Storage, false),
            (&["DynamicResources"], Event::Devices, true),
            (&["DynamicResources"], Event::Freed, false),
            (&["NodeResourcesFit"], Event::DeviceClasses, true),
            (&["NodeResourcesFit"], Event::Devices, false),
            (&["NodeAffinity"], Event::DeviceClasses, false),
            (&["NodeVolumeLimits"], Event::Devices, false),
            (&[], Event::Node, true),
            (&[], Event::Freed, false),
        ];
        for (plugins, event, wakes) in cases {
            let (mut queue, now) = waiting(plugins);
            queue.cluster_changed(*event, now);
            let soon = queue.deadline().is_some_and(|at| at <= now + BACKOFF.max);
            assert_eq!(soon, *wakes, "{plugins:?} {event:?}");
        }
    }

    #[test]
    fn pods_that_come_to_a_queue_are_counted_by_the_event() {
        let (mut queue, now) = waiting(&["NodeAffinity"]);
        queue.cluster_changed(Event::Node, now);
        assert!(queue.pop(now + BACKOFF.max).is_some());
        let incoming: Vec<_> = queue.incoming().iter().map(|((queue, why), n)| (*queue, *why, *n)).collect();
        assert_eq!(
            incoming,
            [
                ("active", "BackoffComplete", 1),
                ("active", "UnschedulablePodAdd", 1),
                ("backoff", "NodeAll", 1),
                ("unschedulable", "ScheduleAttemptFailure", 1),
            ]
        );
    }

    #[test]
    fn waiting_pods_are_counted_by_queue() {
        let (mut queue, now) = waiting(&["NodeAffinity"]);
        queue.put(Arc::new(Pod { uid: "b".into(), ..Pod::default() }), true);
        let Waiting { queues, refused } = queue.waiting();
        assert_eq!((queues["active"], queues["unschedulable"], queues["gated"]), (1, 1, 0));
        assert_eq!(refused[&("NodeAffinity", String::new())], 1);
        assert_eq!(queue.attempts("a"), Some((1, now)));
        assert_eq!(queue.attempts("b"), None);
    }

    #[test]
    fn events_during_an_attempt_requeue_the_pod() {
        let (mut queue, now) = waiting(&["NodeResourcesFit"]);
        queue.retry("a");
        assert!(queue.pop(now).is_some());
        queue.cluster_changed(Event::Freed, now);
        queue.unschedulable("a", ["NodeResourcesFit"].into(), now);
        assert!(queue.deadline().is_some_and(|at| at <= now + BACKOFF.max));
    }

    #[test]
    fn pods_whose_attempts_outlast_their_back_off_do_not_starve_later_ones() {
        for is_error in [true, false] {
            let mut queue = Queue::default();
            let mut now = Instant::now();
            let uids = ["slow", "also-slow", "later"];
            for uid in uids {
                queue.put(Arc::new(Pod { uid: uid.into(), ..Pod::default() }), true);
            }

            for uid in uids.repeat(2) {
                assert_eq!(queue.pop(now).unwrap().uid, uid);
                now += BACKOFF.max;
                queue.cluster_changed(Event::Devices, now);
                match is_error {
                    true => queue.back_off(uid, now),
                    false => queue.unschedulable(uid, ["DynamicResources"].into(), now),
                }
            }
        }
    }

    #[test]
    fn fruitless_early_attempts_pause_and_let_lower_priorities_through() {
        let (mut queue, now) = waiting(&["NodeResourcesFit"]);
        queue.put(Arc::new(Pod { uid: "low".into(), priority: -1, ..Pod::default() }), true);
        let mut attempts = 0;
        queue.cluster_changed(Event::Freed, now);
        while queue.pop(now).unwrap().uid == "a" {
            queue.unschedulable("a", ["NodeResourcesFit"].into(), now);
            queue.cluster_changed(Event::Freed, now);
            attempts += 1;
            assert!(attempts < 1000);
        }
        assert!(attempts > 0 && queue.pop(now).is_none());

        let resumed = queue.deadline().unwrap();
        assert!(queue.pop(resumed).is_some() && queue.was_early("a"));
    }

    #[test]
    fn the_back_off_after_an_error_counts_only_errors_and_is_not_cut_short() {
        let (mut queue, mut now) = waiting(&["NodeResourcesFit"]);
        queue.retry("a");
        for seconds in [1, 2, 4, 8, 10] {
            assert!(queue.pop(now).is_some());
            queue.back_off("a", now);
            queue.cluster_changed(Event::Freed, now);
            assert!(queue.pop(now).is_none());
            now += Duration::from_secs(seconds);
            assert_eq!(queue.deadline(), Some(now));
        }
    }
}
