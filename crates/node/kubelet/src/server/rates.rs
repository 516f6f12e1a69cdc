//! CPU usage rates, from samples of cumulative counters.

use std::collections::HashMap;

use jiff::Timestamp;
use parking_lot::Mutex;

/// Samples closer together than this are dominated by timing noise.
const SPAN_MIN_NANOS: i128 = 1_000_000_000;
/// Samples of terminated containers expire after this long.
const KEPT_NANOS: i128 = 600 * 1_000_000_000;

#[derive(Clone, Copy)]
struct Reading {
    at: i128,
    total: u64,
    rate: u64,
}

#[derive(Default)]
pub struct Rates(Mutex<HashMap<String, Reading>>);

impl Rates {
    /// Nanoseconds of processor time per second since the last reading; at first, since `since`.
    pub fn nano_cores(&self, id: &str, at: Timestamp, total: u64, since: Option<Timestamp>) -> u64 {
        let mut readings = self.0.lock();
        let now = at.as_nanosecond();
        let start = since.map_or(now, |s| s.as_nanosecond());
        let last = readings.get(id).copied().unwrap_or(Reading { at: start, total: 0, rate: 0 });
        let span = now - last.at;
        if span < SPAN_MIN_NANOS {
            return last.rate;
        }
        let used = i128::from(total.saturating_sub(last.total));
        let rate = u64::try_from(used * 1_000_000_000 / span).unwrap_or(0);
        readings.retain(|_, r| now - r.at < KEPT_NANOS);
        readings.insert(id.to_owned(), Reading { at: now, total, rate });
        rate
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_is_that_since_the_last_reading() {
        let (rates, at) = (Rates::default(), |s: i64| Timestamp::from_second(s).unwrap());
        // A container that began 100 s ago and has used 50 s.
        assert_eq!(rates.nano_cores("a", at(100), 50_000_000_000, Some(at(0))), 500_000_000);
        assert_eq!(rates.nano_cores("a", at(110), 70_000_000_000, Some(at(0))), 2_000_000_000);
        assert_eq!(rates.nano_cores("a", at(110), 70_000_000_000, None), 2_000_000_000);
        assert_eq!(rates.nano_cores("b", at(110), 70_000_000_000, None), 0);
    }
}
