//! The lines of an answer.

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::Value;

pub const CONTENT_TYPE: &str = "application/x-ndjson";
/// The longest pause in an answer. Proxies close a silent connection, and a client takes it for dead.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);

/// Where a command prints.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Stream {
    Stdout,
    Stderr,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "camelCase")]
pub enum Event {
    Started {
        server: String,
    },
    Output {
        stream: Stream,
        text: String,
    },
    Succeeded {
        result: Value,
    },
    Failed {
        message: String,
    },
    /// Also stands for the events that only a later release knows.
    #[serde(other)]
    Heartbeat,
}

impl Event {
    pub fn to_line(&self) -> Bytes {
        format!("{}\n", serde_json::json!(self)).into()
    }
}
