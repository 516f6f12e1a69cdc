//! All that is outside the kubelet and outlives it: time, chance, the API's and the runtime's state, and the history.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::NODE;
use super::api::Api;
use super::calls::Fault;
use super::runtime::Runtime;
use crate::host::clock;
use crate::volumes::sync_tests::FakeMounts;

pub type Shared = Arc<Mutex<World>>;

/// What the clock shows at first, in milliseconds.
const EPOCH: i64 = 1_800_000_000_000;

#[derive(Default)]
pub struct World {
    seed: u64,
    /// How often each subject has rolled.
    rolls: BTreeMap<String, u64>,
    /// Milliseconds since the beginning. Unlike the machine's clock it never jumps.
    pub now: u64,
    clock_error: i64,
    /// The value of `now` at an instant of the current process.
    origin: Option<(u64, Instant)>,
    rescheduled: Arc<Notify>,
    pub api: Api,
    pub runtime: Runtime,
    pub mounts: Arc<FakeMounts>,
    /// The share of the runtime's calls and of status writes that go wrong.
    pub fault_percent: u64,
    /// What happens to the next call of a method.
    pub next_faults: Vec<(&'static str, Fault)>,
    /// Time, pod and event.
    pub history: Vec<(u64, String, String)>,
    pub violations: Vec<String>,
}

impl World {
    pub fn new(seed: u64) -> World {
        World { seed, ..World::default() }
    }

    /// A number below `limit`. Each subject has its own sequence, so the order of unrelated tasks changes nothing.
    pub fn roll(&mut self, subject: &str, limit: u64) -> u64 {
        let count = self.rolls.entry(subject.to_owned()).or_default();
        *count += 1;
        let mut hasher = DefaultHasher::new();
        (self.seed, subject, *count).hash(&mut hasher);
        hasher.finish() % limit
    }

    /// The machine's clock.
    pub fn clock(&self) -> Timestamp {
        Timestamp::from_millisecond(EPOCH + self.clock_error + self.now as i64).unwrap()
    }

    pub fn step_clock(&mut self, seconds: i64) {
        self.note(NODE, format!("the clock moves by {seconds} s"));
        self.clock_error += seconds * 1000;
    }

    pub fn note(&mut self, pod: &str, event: impl Into<String>) {
        self.history.push((self.now, pod.to_owned(), event.into()));
    }

    pub fn violate(&mut self, pod: &str, what: impl std::fmt::Display) {
        self.note(pod, format!("VIOLATION: {what}"));
        self.violations.push(format!("{pod}: {what}"));
    }

    /// The history of the node and of the pod that `complaint` names, up to the first violation.
    pub fn story(&self, complaint: &str) -> String {
        let end = self.history.iter().position(|(.., event)| event.starts_with("VIOLATION"));
        let history = self.history.iter().take(end.unwrap_or(400));
        let lines = history.filter(|(_, pod, _)| pod == NODE || complaint.contains(pod));
        lines.map(|(at, pod, event)| format!("{:>9.3} {pod} {event}\n", *at as f64 / 1000.0)).collect()
    }

    pub fn end_faults(&mut self) {
        (self.fault_percent, self.runtime.registry_is_down) = (0, false);
        self.next_faults.clear();
    }

    /// Catches up with the kubelet's time, before one of its requests is taken.
    pub fn enter(&mut self) {
        self.advance();
        self.rescheduled.notify_one();
    }

    fn advance(&mut self) {
        if let Some((then, at)) = self.origin {
            self.now = then + at.elapsed().as_millis() as u64;
        }
        self.advance_processes();
        self.advance_calls();
        self.advance_watches();
    }
}

/// Lets time pass in the current process.
pub async fn pass(shared: &Shared, milliseconds: u64) {
    let (end, rescheduled) = {
        let mut world = shared.lock();
        world.origin = Some((world.now, Instant::now()));
        clock::SIMULATED.set(Some((world.clock(), Instant::now())));
        (world.now + milliseconds, world.rescheduled.clone())
    };
    loop {
        let pause = {
            let mut world = shared.lock();
            world.advance();
            if world.now >= end {
                return;
            }
            let due = world.runtime.due_times().chain(world.api.due_time()).chain([end]).min().unwrap();
            Duration::from_millis(due.saturating_sub(world.now))
        };
        let _ = tokio::time::timeout(pause, rescheduled.notified()).await;
    }
}
