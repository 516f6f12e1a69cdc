//! Which failed requests are repeated, and when.

use std::time::Duration;

use anyhow::{Context, Result};
use backoff::Backoff;
use futures::FutureExt;
use http::response::Parts;

pub const BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(10));
pub const MAX_ATTEMPTS: u32 = 6;
/// Fewer attempts may time out, because each of those can take minutes.
const MAX_TIMEOUTS: usize = 2;

/// Errors that go away by themselves although their HTTP status blames the client.
const TRANSIENT_CODES: [&str; 5] =
    ["RequestTimeout", "BadDigest", "IncompleteBody", "OperationAborted", "ConditionalRequestConflict"];

/// The service could not be reached, or the connection broke before the response was complete.
#[derive(Debug, thiserror::Error)]
#[error("{0:#}")]
pub struct ConnectionError(pub anyhow::Error);

impl ConnectionError {
    /// A certificate that is not trusted will not be trusted at the next attempt either.
    fn is_transient(&self) -> bool {
        !self.0.downcast_ref::<outbound::Error>().is_some_and(outbound::Error::is_untrusted)
    }
}

/// An attempt has taken all of its time.
#[derive(Debug, thiserror::Error)]
#[error("not done within {} (--etcd-s3-timeout)", apimachinery::duration::format(*.0))]
struct TimedOut(Duration);

/// The service has answered with an error.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct ServiceError {
    status: http::StatusCode,
    code: Option<String>,
    retry_after: Duration,
    message: String,
}

impl ServiceError {
    /// Reads the response to a request that was signed for `region`.
    pub fn new(head: &Parts, body: &str, region: &str) -> ServiceError {
        let header = |name: &str| head.headers.get(name).and_then(|value| value.to_str().ok());
        let code = element(body, "Code");

        let mut message = head.status.to_string();
        if let Some(actual) = header("x-amz-bucket-region").filter(|actual| *actual != region) {
            message += &format!(": the bucket needs --etcd-s3-region {actual}");
        }
        // The other elements repeat the request, with its credentials.
        for text in code.into_iter().chain(element(body, "Message")) {
            message += &format!(": {:.300}", text.replace(char::is_control, " "));
        }

        let seconds = header("retry-after").and_then(|seconds| seconds.parse().ok());
        let retry_after = Duration::from_secs(seconds.unwrap_or(0));
        ServiceError { status: head.status, code: code.map(str::to_owned), retry_after, message }
    }

    pub fn is_missing_object(&self) -> bool {
        self.code.as_deref() == Some("NoSuchKey")
    }

    fn is_transient(&self) -> bool {
        matches!(self.status.as_u16(), 408 | 429 | 500 | 502..=599)
            || self.code.as_deref().is_some_and(|code| TRANSIENT_CODES.contains(&code))
    }
}

fn element<'a>(xml: &'a str, name: &str) -> Option<&'a str> {
    let (_, rest) = xml.split_once(&format!("<{name}>"))?;
    Some(rest.split_once('<')?.0)
}

/// The least time to wait before the next attempt; `None` if another attempt cannot help.
fn minimum_delay(error: &anyhow::Error) -> Option<Duration> {
    if let Some(error) = error.downcast_ref::<ServiceError>() {
        return error.is_transient().then_some(error.retry_after);
    }
    if error.is::<TimedOut>() {
        return Some(Duration::ZERO);
    }
    error.downcast_ref::<ConnectionError>()?.is_transient().then_some(Duration::ZERO)
}

/// Repeats `attempt` while it fails in a way that may pass. Each attempt has `timeout`.
pub async fn run<T, F>(
    operation: &str,
    backoff: Backoff,
    timeout: Duration,
    attempt: impl Fn() -> F,
) -> Result<T>
where
    F: Future<Output = Result<T>>,
{
    let within_timeout = || {
        tokio::time::timeout(timeout, attempt())
            .map(move |outcome| outcome.unwrap_or_else(|_| Err(TimedOut(timeout).into())))
    };

    let mut timeouts = 0;
    let outcome = ::retry::repeat(within_timeout, |outcome, tried| {
        let error = outcome.as_ref().err()?;
        timeouts += usize::from(error.is::<TimedOut>());
        if tried.attempts == MAX_ATTEMPTS || timeouts == MAX_TIMEOUTS {
            return None;
        }

        let delay = backoff.after(tried.attempts).max(minimum_delay(error)?).min(backoff.max);
        tracing::info!(?delay, "failed to {operation}, trying again: {error:#}");
        Some(delay)
    });
    outcome.await.with_context(|| operation.to_owned())
}
