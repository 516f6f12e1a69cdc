//! When Leases are renewed.
//!
//! Holders on all machines renew at the same moments of the wall clock, so that the store can write their Leases with
//! one sync. A wrong clock only loses that saving: no wait is longer than its period.

use std::time::Duration;

use jiff::Timestamp;

/// The usual period of leader elections. A node's period has several beats, over which many nodes spread.
const BEAT: Duration = Duration::from_secs(2);

/// How long to wait at `now` before renewing a Lease again: until the last beat within its `period`.
pub fn until_renewal(period: Duration, now: Timestamp) -> Duration {
    let latest = now.as_nanosecond().unsigned_abs() + period.as_nanos();
    let past_beat = latest.checked_rem(period.min(BEAT).as_nanos()).unwrap_or(0);
    period.saturating_sub(Duration::from_nanos(past_beat as u64))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leases_are_renewed_at_the_same_moments_and_never_late() {
        for (period, now, want) in [
            (2000, 100_150, 102_000),
            (2000, 101_999, 102_000),
            (2000, 102_000, 104_000),
            (1000, 101_150, 102_000),
            (10_000, 102_150, 112_000),
            (10_000, 105_000, 114_000),
            (5000, 102_150, 106_000),
            (0, 100_150, 100_150),
        ] {
            let wait =
                until_renewal(Duration::from_millis(period), Timestamp::from_millisecond(now).unwrap());
            assert_eq!(now + wait.as_millis() as i64, want, "{period} {now}");
        }
    }
}
