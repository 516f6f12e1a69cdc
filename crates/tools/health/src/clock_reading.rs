//! The time that another machine has put into an answer.

use std::time::Duration;

use api::value::Read as _;
use jiff::Timestamp;
use serde_json::Value;
use tokio::time::Instant;

/// What the clock of one machine showed during a request.
#[derive(Clone, Debug)]
pub struct Reading {
    pub machine: String,
    pub shown: Timestamp,
    pub asked: Instant,
    pub answered: Instant,
}

impl Reading {
    /// For an answer that has just arrived.
    pub fn new(machine: &str, shown: Timestamp, asked: Instant) -> Reading {
        Reading { machine: machine.to_owned(), shown, asked, answered: Instant::now() }
    }

    /// For a kubelet's `/stats/summary` that has just arrived.
    pub fn of_summary(node: &str, summary: &Value, asked: Instant) -> Option<Reading> {
        Some(Reading::new(node, summary.text("node.memory.time").parse().ok()?, asked))
    }

    pub fn duration(&self) -> Duration {
        self.answered - self.asked
    }
}
