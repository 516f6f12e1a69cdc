//! A latency histogram with etcd's buckets.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use metrics::FamilyWriter;

/// Buckets of etcd's disk histograms: doubling from 1 ms.
const BUCKETS: usize = 14;
const FIRST: Duration = Duration::from_millis(1);

/// A histogram of durations.
#[derive(Default)]
pub struct Durations {
    buckets: [AtomicU64; BUCKETS],
    count: AtomicU64,
    nanos: AtomicU64,
}

impl Durations {
    pub fn observe(&self, took: Duration) {
        if let Some(bucket) = (0..BUCKETS).find(|i| took <= bound(*i)) {
            self.buckets[bucket].fetch_add(1, Ordering::Relaxed);
        }
        self.nanos.fetch_add(took.as_nanos() as u64, Ordering::Relaxed);
        self.count.fetch_add(1, Ordering::Relaxed);
    }

    /// Appends the histogram under `name`.
    pub fn write(&self, out: &mut String, name: &str, help: &str) {
        let count = self.count.load(Ordering::Relaxed);
        let bounds: [f64; BUCKETS] = std::array::from_fn(|i| bound(i).as_secs_f64());
        let buckets = self.buckets.each_ref().map(|bucket| bucket.load(Ordering::Relaxed));
        let seconds = Duration::from_nanos(self.nanos.load(Ordering::Relaxed)).as_secs_f64();
        FamilyWriter::new(out, name, "histogram", help).histogram(&[], &bounds, &buckets, seconds, count);
    }
}

fn bound(bucket: usize) -> Duration {
    FIRST * (1 << bucket)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bucket_bounds_are_inclusive() {
        let durations = Durations::default();
        for millis in [0, 1, 2, 3, 8192, 9000] {
            durations.observe(Duration::from_millis(millis));
        }
        let mut out = String::new();
        durations.write(&mut out, "took_seconds", "How long.");
        for line in [
            "# TYPE took_seconds histogram",
            "took_seconds_bucket{le=\"0.001\"} 2",
            "took_seconds_bucket{le=\"0.002\"} 3",
            "took_seconds_bucket{le=\"0.004\"} 4",
            "took_seconds_bucket{le=\"8.192\"} 5",
            "took_seconds_bucket{le=\"+Inf\"} 6",
            "took_seconds_sum 17.198",
            "took_seconds_count 6",
        ] {
            assert!(out.lines().any(|l| l == line), "{line}\n{out}");
        }
    }
}
