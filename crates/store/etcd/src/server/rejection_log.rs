//! Rate-limited logging of connections that fail before their first request.

use std::fmt::Display;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// The burst size in lines, and the refill interval.
const LINES_MAX: u32 = 10;
const LINE_EVERY: Duration = Duration::from_secs(6);

#[derive(Default)]
pub struct RejectionLog(Mutex<State>);

#[derive(Default)]
struct State {
    lines: u32,
    since: Option<Instant>,
    passed_over: u64,
}

impl State {
    /// Whether a line may be written at `now`, and how many were suppressed since the last.
    fn admit(&mut self, now: Instant) -> Option<u64> {
        let since = *self.since.get_or_insert(now);
        let regained = (now - since).as_secs() / LINE_EVERY.as_secs();
        if regained > 0 {
            self.lines = self.lines.saturating_sub(u32::try_from(regained).unwrap_or(u32::MAX));
            self.since = Some(now);
        }
        if self.lines == LINES_MAX {
            self.passed_over += 1;
            return None;
        }
        self.lines += 1;
        Some(std::mem::take(&mut self.passed_over))
    }
}

impl RejectionLog {
    pub fn log(&self, peer: Option<SocketAddr>, why: &dyn Display) {
        let Some(passed_over) = self.0.lock().admit(Instant::now()) else { return };
        let peer = peer.map_or_else(|| "unknown".to_owned(), |peer| peer.to_string());
        tracing::warn!(
            %peer,
            error = %why,
            suppressed = passed_over,
            "rejected connection: the TLS handshake failed on an etcd port"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_of_failures_is_summed_up() {
        let (mut state, start) = (State::default(), Instant::now());
        let admitted = (0..100).filter(|_| state.admit(start).is_some()).count();
        assert_eq!(admitted, 10);
        assert_eq!(state.admit(start + LINE_EVERY), Some(90));
        assert_eq!(state.admit(start + LINE_EVERY), None);
    }
}
