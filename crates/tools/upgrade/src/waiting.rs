//! Waiting for something that may take a while, or may never come.

use std::time::Duration;

use anyhow::{Result, bail};
use client::ApiError;
use terminal::note;
use tokio::time::{Instant, sleep, timeout_at};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A wait that lasts this long is explained, and again whenever its reason has changed after as long.
const EXPLANATION_INTERVAL: Duration = Duration::from_secs(30);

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
    let mut next_explanation = Instant::now() + EXPLANATION_INTERVAL;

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
        if Instant::now() >= next_explanation && reason != explained {
            note!("waiting, as {reason}");
            explained.clone_from(&reason);
            next_explanation = Instant::now() + EXPLANATION_INTERVAL;
        }
        sleep(POLL_INTERVAL).await;
    }
    bail!("after {} s, {reason}", limit.as_secs())
}
