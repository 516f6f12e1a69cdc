//! Backoff for restoring rules: immediate after an occasional change, increasingly delayed after repeated ones.

use std::time::{Duration, Instant};

const FIRST: Duration = Duration::from_millis(100);
const LAST: Duration = Duration::from_secs(30);
/// The backoff resets after this long without a change.
const QUIET: Duration = Duration::from_secs(60);

/// Two programs that both claim a table must not rewrite it as fast as they can.
#[derive(Debug, Default)]
pub struct Pace {
    last: Option<(Instant, Duration)>,
}

impl Pace {
    /// How long to wait before restoring at `now`.
    pub fn pause(&mut self, now: Instant) -> Duration {
        let pause = match self.last {
            Some((at, pause)) if now.duration_since(at) < QUIET + pause => (pause * 2).min(LAST),
            _ => FIRST,
        };
        self.last = Some((now, pause));
        pause
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_grows_with_repeated_changes_and_resets() {
        let (mut pace, start) = (Pace::default(), Instant::now());
        assert_eq!(pace.pause(start), FIRST);
        let mut at = start;
        for _ in 0..12 {
            at += Duration::from_secs(1);
            pace.pause(at);
        }
        assert_eq!(pace.pause(at), LAST);
        assert_eq!(pace.pause(at + QUIET + LAST), FIRST);
    }
}
