//! Waiting for something that may take a while, or may never come.

use std::collections::BTreeMap;
use std::fmt::{self, Display};
use std::time::Duration;

use anyhow::{Result, bail};
use client::ApiError;
use futures::StreamExt;
use parking_lot::Mutex;
use terminal::note;
use tokio::time::{Instant, sleep, timeout_at};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A wait that lasts this long is explained, and again whenever its reason has changed after as long.
const EXPLANATION_INTERVAL: Duration = Duration::from_secs(30);
/// How many machines are worked on at a time. Each takes a connection to the API server.
const MACHINES_AT_ONCE: usize = 50;

/// When any wait was last explained. Many machines may be awaited at once, and each would otherwise print a line.
static LAST_EXPLANATION: Mutex<Option<Instant>> = Mutex::new(None);

/// Why something is not as it should be.
#[derive(Debug, PartialEq, Eq)]
pub enum Setback {
    /// It may still get there.
    Pending(String),
    /// It will not.
    Failed(String),
}

impl Setback {
    /// Makes it a failure if there is to be no further attempt.
    pub fn final_if(self, is_last_attempt: bool) -> Setback {
        match self {
            Setback::Pending(reason) if is_last_attempt => Setback::Failed(reason),
            setback => setback,
        }
    }
}

impl Display for Setback {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Setback::Pending(reason) | Setback::Failed(reason)) = self;
        f.write_str(reason)
    }
}

impl std::error::Error for Setback {}

/// Servers restart throughout an upgrade, so no error of the API is final.
impl From<ApiError> for Setback {
    fn from(error: ApiError) -> Setback {
        Setback::Pending(error.to_string())
    }
}

/// Repeats an attempt until it succeeds or fails for good. After `limit`, the error has the latest reason.
pub async fn until<T>(limit: Duration, mut attempt: impl AsyncFnMut() -> Result<T, Setback>) -> Result<T> {
    let deadline = Instant::now() + limit;
    let mut reason = String::new();
    let mut explained = String::new();
    let first_explanation = Instant::now() + EXPLANATION_INTERVAL;

    while Instant::now() < deadline {
        match timeout_at(deadline, attempt()).await {
            Ok(Ok(value)) => return Ok(value),
            Ok(Err(Setback::Failed(reason))) => bail!(reason),
            Ok(Err(Setback::Pending(latest))) => reason = latest,
            Err(_) => {
                let earlier = if reason.is_empty() { reason } else { format!(". Before that, {reason}") };
                bail!("after {} s, a check has no answer{earlier}", limit.as_secs())
            }
        }

        tracing::debug!(reason, "waiting");
        if Instant::now() >= first_explanation && reason != explained && take_turn_to_explain() {
            note!("waiting, as {reason}");
            explained.clone_from(&reason);
        }
        sleep(POLL_INTERVAL).await;
    }
    bail!("after {} s, {reason}", limit.as_secs())
}

fn take_turn_to_explain() -> bool {
    let mut last = LAST_EXPLANATION.lock();
    let is_due = last.is_none_or(|last| last.elapsed() >= EXPLANATION_INTERVAL);
    if is_due {
        *last = Some(Instant::now());
    }
    is_due
}

/// Does the work for many machines, and returns the outcomes in the same order. A slow machine holds only its own
/// place, whereas a stream's `buffered` would start no further work until that machine is done.
pub async fn for_each<F: Future>(work: impl IntoIterator<Item = F>) -> Vec<F::Output> {
    let numbered = work.into_iter().enumerate().map(async |(number, work)| (number, work.await));
    let outcomes: BTreeMap<_, _> =
        futures::stream::iter(numbered).buffer_unordered(MACHINES_AT_ONCE).collect().await;
    outcomes.into_values().collect()
}
