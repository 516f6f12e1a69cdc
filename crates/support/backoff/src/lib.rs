//! Computes the delays between retries of something that keeps failing. The delays grow exponentially up to a cap.
//!
//! # Invariants
//!
//! - The crate has no clock, and never sleeps.

#![forbid(unsafe_code)]

use std::time::Duration;

/// The default fraction by which a delay is lengthened at random. It is enough to spread out clients that failed
/// together.
const JITTER: f64 = 0.2;

/// An exponential back-off policy: the first delay, the longest delay, the growth factor and the jitter.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Backoff {
    pub first: Duration,
    /// The longest delay, including jitter.
    pub max: Duration,
    factor: f64,
    jitter: f64,
}

impl Backoff {
    /// Delays that double from `first` up to `max`, each lengthened at random by up to a fifth.
    pub const fn new(first: Duration, max: Duration) -> Backoff {
        Backoff { first, max, factor: 2.0, jitter: JITTER }
    }

    /// Delays that double, without jitter: for timing that users see, and for code that must be deterministic.
    pub const fn exact(first: Duration, max: Duration) -> Backoff {
        Backoff::new(first, max).with_jitter(0.0)
    }

    /// Sets the growth factor: each delay is `factor` times the previous delay. `factor` must be at least 1.
    pub const fn with_factor(self, factor: f64) -> Backoff {
        Backoff { factor, ..self }
    }

    /// Sets the jitter: delays are lengthened at random by up to this fraction.
    pub const fn with_jitter(self, jitter: f64) -> Backoff {
        Backoff { jitter, ..self }
    }

    /// Returns the delay after `failures` failures in a row. 0 failures give the same delay as 1.
    pub fn after(self, failures: u32) -> Duration {
        self.delay(failures, if self.jitter > 0.0 { rand::random() } else { 0.0 })
    }

    /// Returns the delay that follows `previous`, for callers that store the last delay and not a count. It adds no
    /// jitter, because jitter would accumulate.
    pub fn following(self, previous: Duration) -> Duration {
        scaled(previous, self.factor).max(self.first).min(self.max)
    }

    /// Returns a failure counter that gives the successive delays of one retry loop.
    pub const fn delays(self) -> Delays {
        Delays { backoff: self, failures: 0 }
    }

    /// Computes the delay after `failures` failures in a row. `chance`, between 0 and 1, says how much of the jitter is
    /// added.
    fn delay(self, failures: u32, chance: f64) -> Duration {
        let growth = self.factor.powi(i32::try_from(failures.saturating_sub(1)).unwrap_or(i32::MAX));
        // Growth ends below the cap, so that the longest delays are spread too.
        let base = scaled(self.first, growth).min(scaled(self.max, 1.0 / (1.0 + self.jitter)));
        scaled(base, 1.0 + self.jitter * chance).min(self.max)
    }
}

/// Multiplies `time` by `factor`, and saturates instead of overflowing.
fn scaled(time: Duration, factor: f64) -> Duration {
    Duration::from_nanos((time.as_nanos() as f64 * factor) as u64)
}

/// The successive delays of one retry loop. It counts the loop's consecutive failures.
#[derive(Clone, Debug)]
pub struct Delays {
    backoff: Backoff,
    failures: u32,
}

impl Delays {
    /// Counts a failure, and returns how long to wait after it.
    pub fn next_delay(&mut self) -> Duration {
        self.failures = self.failures.saturating_add(1);
        self.backoff.after(self.failures)
    }

    /// Starts again with the first delay.
    pub fn reset(&mut self) {
        self.failures = 0;
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn exact_delays_double_up_to_the_cap_until_they_are_reset() {
        let backoff = Backoff::exact(10 * SECOND, 300 * SECOND);
        let (mut delays, mut stored) = (backoff.delays(), Duration::ZERO);
        for seconds in [10, 20, 40, 80, 160, 300, 300] {
            stored = backoff.following(stored);
            assert_eq!((delays.next_delay(), stored), (seconds * SECOND, seconds * SECOND));
        }
        delays.reset();
        assert_eq!(delays.next_delay(), 10 * SECOND);
    }

    #[test]
    fn delays_grow_and_stay_within_their_jitter_and_the_cap() {
        let mut random = StdRng::seed_from_u64(1);
        let rounding = Duration::from_micros(1);
        for _ in 0..2000 {
            let first = Duration::from_millis(random.random_range(1..20_000));
            let max = Duration::from_millis(random.random_range(1..2_000_000));
            let (factor, jitter) = (random.random_range(1.1..4.0), random.random_range(0.01..1.5));
            let backoff = Backoff::new(first, max).with_factor(factor).with_jitter(jitter);
            let ceiling = max.div_f64(1.0 + jitter);
            assert!(backoff.delay(1, 0.0).abs_diff(first.min(ceiling)) < rounding, "{backoff:?}");
            let mut before = Duration::ZERO;
            for failures in (0..40).chain([1000, u32::MAX]) {
                let (least, most) = (backoff.delay(failures, 0.0), backoff.delay(failures, 1.0));
                let delay = backoff.delay(failures, random.random());
                assert!(before <= least && least < most && most <= max, "{backoff:?} {failures}");
                assert!((least..=most).contains(&delay), "{backoff:?} {failures}");
                assert!(most.abs_diff(least.mul_f64(1.0 + jitter)) < rounding, "{backoff:?} {failures}");
                if failures > 1 && failures < 40 {
                    let grown = before.mul_f64(factor).min(ceiling);
                    assert!(least.abs_diff(grown) < rounding, "{backoff:?} {failures}");
                }
                before = least;
            }
            assert!(before.abs_diff(ceiling) < rounding, "{backoff:?}");
        }
    }

    #[test]
    fn extreme_settings_do_not_overflow() {
        assert!(Backoff::new(SECOND, Duration::MAX).after(u32::MAX) > 1_000_000_000 * SECOND);
        assert_eq!(Backoff::new(Duration::MAX, SECOND).with_jitter(0.0).after(9), SECOND);
        assert_eq!(Backoff::new(Duration::ZERO, SECOND).after(u32::MAX), Duration::ZERO);
    }
}
