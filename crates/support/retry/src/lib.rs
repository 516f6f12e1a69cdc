//! Repeats an operation that has failed. [`repeat`] is the loop, and its caller decides when to try again.
//!
//! [`send`] decides that for HTTP requests to outside services, because a single failure says little about a service.
//! Registries, DNS providers, CAs and the receivers of notifications all refuse a request now and then, and accept the
//! same request a moment later. [`send`] bridges a few seconds. Longer outages are left to the caller.

#![forbid(unsafe_code)]

use std::time::Duration;

use http::Response;
use http::header::RETRY_AFTER;
use jiff::Timestamp;
use jiff::fmt::rfc2822::DateTimeParser;
use tokio::time::{Instant, sleep};

const ATTEMPTS_MAX: u32 = 5;
/// The pause between two attempts at an HTTP request, unless the response's `Retry-After` asks for a longer one.
const PAUSE: Duration = Duration::from_secs(1);

/// How long an operation has been tried.
#[derive(Clone, Copy, Debug)]
pub struct Tried {
    /// The number of attempts that have ended, which is at least 1.
    pub attempts: u32,
    /// The time since the first attempt began.
    pub elapsed: Duration,
}

/// Calls `attempt` until `pause_after` returns `None` for its outcome, and returns that outcome. Otherwise `pause_after`
/// returns how long to wait before the next attempt.
pub async fn repeat<T, F: Future<Output = T>>(
    mut attempt: impl FnMut() -> F,
    mut pause_after: impl FnMut(&T, Tried) -> Option<Duration>,
) -> T {
    let began = Instant::now();
    let mut attempts = 0;
    loop {
        // The outcome is dropped before the pause, because a response holds its connection.
        let pause = {
            let outcome = attempt().await;
            attempts += 1;
            match pause_after(&outcome, Tried { attempts, elapsed: began.elapsed() }) {
                Some(pause) => pause,
                None => return outcome,
            }
        };
        sleep(pause).await;
    }
}

/// Calls `attempt` until its outcome is final, five times at most, and returns the last outcome.
///
/// It retries after the statuses 429, 500, 502, 503 and 504, and after the errors for which `is_transient` holds. No
/// attempt begins later than `patience` after the first attempt. The service may have acted on a request that has
/// failed, so repeating the request must do no harm.
pub async fn send<B, E, F>(
    patience: Duration,
    is_transient: impl Fn(&E) -> bool,
    attempt: impl FnMut() -> F,
) -> Result<Response<B>, E>
where
    F: Future<Output = Result<Response<B>, E>>,
{
    repeat(attempt, move |outcome, tried| {
        let pause = match outcome {
            Ok(response) if matches!(response.status().as_u16(), 429 | 500 | 502..=504) => {
                requested_pause(response, Timestamp::now()).unwrap_or_default().max(PAUSE)
            }
            Err(error) if is_transient(error) => PAUSE,
            _ => return None,
        };
        if tried.attempts == ATTEMPTS_MAX || tried.elapsed + pause > patience {
            return None;
        }

        let status = outcome.as_ref().ok().map(|response| response.status().as_u16());
        tracing::debug!(status, ?pause, "repeating a request that has failed");
        Some(pause)
    })
    .await
}

/// Returns how long a response's `Retry-After` header asks the client to wait. The header may give seconds or a date.
/// `None` if the header is missing or invalid.
pub fn requested_pause<B>(response: &Response<B>, now: Timestamp) -> Option<Duration> {
    let text = response.headers().get(RETRY_AFTER)?.to_str().ok()?;
    if let Ok(seconds) = text.parse::<u64>() {
        // Capped, because callers add the pause to a time, which must not overflow.
        return Some(Duration::from_secs(seconds.min(u32::MAX.into())));
    }

    let date = DateTimeParser::new().parse_timestamp(text).ok()?;
    Some(date.duration_since(now).try_into().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn response(status: u16, retry_after: &str) -> Response<()> {
        Response::builder().status(status).header(RETRY_AFTER, retry_after).body(()).unwrap()
    }

    /// Each answer is an error or `STATUS:RETRY_AFTER`. Returns the last outcome, and the time that has passed.
    async fn outcome_of(answers: &'static str) -> String {
        let mut answers = answers.split(' ');
        let attempt = || {
            let answer = answers.next().expect("no further attempt");
            let parts = answer.split_once(':').ok_or(answer);
            std::future::ready(parts.map(|(status, pause)| response(status.parse().unwrap(), pause)))
        };

        let began = Instant::now();
        let outcome = send(Duration::from_secs(30), |error| *error == "broken", attempt).await;
        let outcome = outcome.map_or_else(str::to_owned, |response| response.status().as_str().to_owned());
        format!("{outcome} after {} s", began.elapsed().as_secs())
    }

    #[tokio::test(start_paused = true)]
    async fn a_failure_that_may_pass_is_repeated_a_few_times_within_the_callers_patience() {
        for (answers, want) in [
            ("429: 200:", "200 after 1 s"),
            ("429:0 500: broken 503:7 404:", "404 after 10 s"),
            ("502: 502: 502: 502: 504:", "504 after 4 s"),
            ("429:20 429:20", "429 after 20 s"),
            ("429:18446744073709551615", "429 after 0 s"),
            ("403:1", "403 after 0 s"),
            ("untrusted", "untrusted after 0 s"),
        ] {
            assert_eq!(outcome_of(answers).await, want, "{answers}");
        }
    }

    #[test]
    fn a_pause_is_given_in_seconds_or_as_a_date() {
        let now = "2026-01-01T00:00:00Z".parse().unwrap();
        for (text, seconds) in [
            ("7", Some(7)),
            ("Thu, 01 Jan 2026 00:01:00 GMT", Some(60)),
            ("Wed, 31 Dec 2025 00:00:00 GMT", Some(0)),
            ("", None),
        ] {
            assert_eq!(requested_pause(&response(429, text), now).map(|pause| pause.as_secs()), seconds);
        }
    }
}
