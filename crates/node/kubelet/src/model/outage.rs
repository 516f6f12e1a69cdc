//! Rate-limited logging of API server outages, during which every pod's requests fail many times a minute.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::api_error::RequestError;

const REPEAT: Duration = Duration::from_secs(30);

#[derive(Default)]
pub struct Outage(Mutex<Option<State>>);

struct State {
    since: Instant,
    logged: Instant,
    failures: u32,
}

impl Outage {
    /// Records a request that got no response.
    pub fn failed(&self, error: &str) {
        let (now, mut outage) = (Instant::now(), self.0.lock());
        let Some(state) = outage.as_mut() else {
            tracing::warn!(error, "the API server cannot be reached; pods keep running");
            *outage = Some(State { since: now, logged: now, failures: 1 });
            return;
        };
        state.failures += 1;
        if now.duration_since(state.logged) >= REPEAT {
            state.logged = now;
            let seconds = now.duration_since(state.since).as_secs();
            tracing::warn!(
                error,
                seconds,
                failures = state.failures,
                "the API server still cannot be reached"
            );
        }
    }

    /// Classifies a failed request, and logs it if the API server is unreachable.
    pub fn refusal(&self, error: kube::Error) -> RequestError {
        if let kube::Error::Api(_) = error {
            self.answered();
            return RequestError::Refused(error.into());
        }
        self.failed(&sources(&error));
        RequestError::Unreachable
    }

    /// Records a response.
    pub fn answered(&self) {
        if let Some(state) = self.0.lock().take() {
            tracing::info!(seconds = state.since.elapsed().as_secs(), "the API server can be reached again");
        }
    }
}

/// An error with its chain of causes: the client's own message is rarely specific.
fn sources(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(inner) = source {
        let more = inner.to_string();
        if !text.contains(&more) {
            text = format!("{text}: {more}");
        }
        source = inner.source();
    }
    text
}
