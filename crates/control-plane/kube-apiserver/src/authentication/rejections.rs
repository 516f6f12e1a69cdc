//! Logs rejected credentials. Rate-limited, because clients retry indefinitely.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{SystemTime, UNIX_EPOCH};

const SECONDS_BETWEEN: u64 = 10;

#[derive(Default)]
pub struct Rejections {
    logged_at: AtomicU64,
    left_out: AtomicU64,
}

impl Rejections {
    pub fn log(&self, credential: &str, why: &str) {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        if !self.is_due(now) {
            self.left_out.fetch_add(1, Ordering::Relaxed);
            return;
        }
        let left_out = self.left_out.swap(0, Ordering::Relaxed);
        tracing::warn!(credential, why, suppressed = left_out, "Unable to authenticate the request");
    }

    fn is_due(&self, now: u64) -> bool {
        let last = self.logged_at.load(Ordering::Relaxed);
        now.abs_diff(last) >= SECONDS_BETWEEN
            && self.logged_at.compare_exchange(last, now, Ordering::Relaxed, Ordering::Relaxed).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejections_are_logged_at_most_every_ten_seconds() {
        let rejections = Rejections::default();
        let due: Vec<bool> = [1000, 1001, 1009, 1010, 1011, 500].map(|now| rejections.is_due(now)).into();
        assert_eq!(due, [true, false, false, true, false, true]);
    }
}
