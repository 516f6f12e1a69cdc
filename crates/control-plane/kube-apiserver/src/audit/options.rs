//! Audit backend options: mode, batching and truncation.

use std::time::Duration;

/// Whether requests wait for their events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// Events are buffered and sent asynchronously in batches.
    Batch,
    /// Requests block until their events are written.
    Blocking,
    /// Like `Blocking`, but a request fails if its RequestReceived event cannot be recorded.
    BlockingStrict,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{name} is not a valid mode, allowed modes are \"batch,blocking,blocking-strict\"")]
pub struct UnknownMode {
    pub name: String,
}

impl std::str::FromStr for Mode {
    type Err = UnknownMode;

    fn from_str(text: &str) -> Result<Mode, UnknownMode> {
        match text {
            "batch" => Ok(Mode::Batch),
            "blocking" => Ok(Mode::Blocking),
            "blocking-strict" => Ok(Mode::BlockingStrict),
            other => Err(UnknownMode { name: other.to_owned() }),
        }
    }
}

/// Batching options of a backend.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Batching {
    /// The queue capacity; further events are dropped.
    pub buffer_size: usize,
    pub size_max: usize,
    pub wait_max: Duration,
    /// Batches per second, and the burst size.
    pub throttle: Option<(f32, u32)>,
}

/// Options for truncating large events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Truncation {
    /// In bytes.
    pub event_max: usize,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Options {
    pub mode: Mode,
    pub batching: Batching,
    pub truncation: Option<Truncation>,
}

impl Options {
    /// Upstream's defaults for the log backend.
    pub fn log() -> Options {
        let wait_max = Duration::ZERO;
        let batching = Batching { buffer_size: 10_000, size_max: 1, wait_max, throttle: None };
        Options { mode: Mode::Blocking, batching, truncation: None }
    }

    /// Upstream's defaults for the webhook backend.
    pub fn webhook() -> Options {
        let wait_max = Duration::from_secs(30);
        let batching = Batching { buffer_size: 10_000, size_max: 400, wait_max, throttle: Some((10.0, 15)) };
        Options { mode: Mode::Batch, batching, truncation: None }
    }
}
