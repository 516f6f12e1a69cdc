//! The records, as they are stored and sent, and their summaries for people.

use std::collections::BTreeMap;

use erased::Sort;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::workload::Origin;

/// The most that is kept of one log.
pub const LOG_LINES: usize = 50;
pub const LOG_BYTES: usize = 8 << 10;
/// The most failures in an answer.
const FAILURES_MAX: usize = 10;

/// One run of a container that ended badly.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Failure {
    #[serde(flatten)]
    pub origin: Origin,
    pub node: String,
    pub container: String,
    pub finished: Timestamp,
    pub exit_code: i32,
    /// The runtime's, such as `OOMKilled`; or `Stopped`, if its pod was deleted.
    pub reason: String,
    /// The end of its log, or the runtime's message if it did not start. It may hold control characters.
    pub log: String,
}

impl Failure {
    /// `Container dump of pod dump-x7k2p exited with code 1`.
    pub fn summary(&self) -> String {
        let how = match self.reason.as_str() {
            "OOMKilled" => "ran out of memory".to_owned(),
            "StartError" => "could not start".to_owned(),
            "Stopped" => "was stopped".to_owned(),
            _ => format!("exited with code {}", self.exit_code),
        };
        format!("Container {} of pod {} {how}", self.container, self.origin.pod)
    }
}

/// A workload's highest use in a quarter of an hour.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Point {
    /// When the quarter begins.
    pub time: Timestamp,
    /// Thousandths of a core.
    pub cpu: u64,
    /// The working set, in bytes.
    pub memory: u64,
    /// The bytes used in each claim.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub volumes: BTreeMap<String, u64>,
}

impl Point {
    /// Adds the use of other pods. A claim that they share counts once.
    pub(crate) fn add(&mut self, other: Point) {
        let cpu = self.cpu.saturating_add(other.cpu);
        let memory = self.memory.saturating_add(other.memory);
        self.raise(Point { cpu, memory, ..other });
    }

    /// Takes in another measurement of the same pods.
    pub(crate) fn raise(&mut self, other: Point) {
        self.cpu = self.cpu.max(other.cpu);
        self.memory = self.memory.max(other.memory);
        for (claim, bytes) in other.volumes {
            let known = self.volumes.entry(claim).or_default();
            *known = bytes.max(*known);
        }
    }
}

/// What is kept about one object.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Evidence {
    /// The newest first.
    pub failures: Vec<Failure>,
    /// The oldest first.
    pub usage: Vec<Point>,
    /// What may be missing, and why.
    pub gaps: Vec<String>,
}

impl Evidence {
    /// Sorts the records, and makes one point of those with the same time.
    pub(crate) fn arrange(&mut self, combine: fn(&mut Point, Point)) {
        self.failures.order_by_key(|failure| std::cmp::Reverse(failure.finished));
        self.failures.truncate(FAILURES_MAX);

        let mut points = BTreeMap::new();
        for point in self.usage.drain(..) {
            let empty = Point { time: point.time, ..Point::default() };
            combine(points.entry(point.time).or_insert(empty), point);
        }
        self.usage = points.into_values().collect();
    }

    /// A line for CPU, memory and each claim. `when` puts a time into words, such as `2h ago`.
    pub fn usage_summary(&self, when: impl Fn(Timestamp) -> String) -> Vec<String> {
        let line = |title: &str, amount: &dyn Fn(&Point) -> Option<u64>, unit: fn(u64) -> String| {
            let amounts = || self.usage.iter().filter_map(|point| Some((amount(point)?, point.time)));
            let (peak, time) = amounts().max()?;
            let first = unit(amounts().next()?.0);
            let last = unit(amounts().next_back()?.0);
            Some(format!("{title}: first {first}, last {last}, highest {} ({})", unit(peak), when(time)))
        };

        let cpu = line("CPU", &|point| Some(point.cpu), |cpu| format!("{cpu}m"));
        let memory = line("Memory", &|point| Some(point.memory), terminal::size);
        let claims = self.usage.last().into_iter().flat_map(|point| point.volumes.keys());
        let volumes = claims.map(|claim| {
            line(&format!("Volume {claim}"), &|point| point.volumes.get(claim).copied(), terminal::size)
        });
        [cpu, memory].into_iter().chain(volumes).flatten().collect()
    }
}
