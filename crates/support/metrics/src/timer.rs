//! Histograms of durations for the path of every request.
//!
//! A write is timed some twenty times, and between two writes the buckets leave the processor's cache. So a duration
//! is only noted in a small batch, and a full batch is sorted into the buckets at once.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use crate::Histogram;
use crate::native::NativeGate;

/// The number of shards per timer, so that threads seldom contend for a lock.
const SHARDS: usize = 4;
/// As many durations as fill a [`Shard`].
const BATCH: usize = 14;

/// A handle to one histogram of durations; recording takes no label lookup.
pub struct Timer {
    bounds: &'static [f64],
    native: NativeGate,
    shards: [Shard; SHARDS],
    /// Locked after a shard.
    histogram: Mutex<Histogram>,
}

/// Aligned, so that threads share no cache line.
#[derive(Default)]
#[repr(align(128))]
struct Shard(Mutex<Batch>);

/// Durations that are not in the buckets yet.
#[derive(Default)]
struct Batch {
    len: usize,
    seconds: [f64; BATCH],
}

impl Timer {
    pub(crate) fn new(bounds: &'static [f64], native: &NativeGate) -> Timer {
        Timer { bounds, native: native.clone(), shards: Default::default(), histogram: Mutex::default() }
    }

    /// Records one duration.
    pub fn took(&self, time: Duration) {
        let batch = &mut *self.shards[shard()].0.lock();
        batch.seconds[batch.len] = time.as_secs_f64();
        batch.len += 1;

        if batch.len == BATCH {
            self.flush(batch);
        }
    }

    fn flush(&self, batch: &mut Batch) {
        let native = self.native.records();
        let mut histogram = self.histogram.lock();
        for seconds in &batch.seconds[..batch.len] {
            histogram.observe(self.bounds, *seconds, native);
        }
        batch.len = 0;
    }

    pub(crate) fn reset(&self) {
        self.shards.iter().for_each(|shard| shard.0.lock().len = 0);
        *self.histogram.lock() = Histogram::default();
    }

    /// All that was recorded before this call.
    pub(crate) fn observed(&self) -> Histogram {
        self.shards.iter().for_each(|shard| self.flush(&mut shard.0.lock()));
        self.histogram.lock().clone()
    }
}

/// The shard of this thread.
fn shard() -> usize {
    static NEXT: AtomicUsize = AtomicUsize::new(0);
    thread_local!(static MINE: usize = NEXT.fetch_add(1, Ordering::Relaxed) % SHARDS);
    MINE.with(|mine| *mine)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_sum_holds_a_thousand_years() {
        let timer = Timer::new(&[1.0], &NativeGate::default());
        (0..1000).for_each(|_| timer.took(Duration::from_secs(31_536_000)));
        assert_eq!(timer.observed().sum, 31_536_000_000.0);
    }

    #[test]
    fn each_duration_is_counted_once_whether_or_not_its_batch_is_full() {
        let timer = Timer::new(&[1.0], &NativeGate::default());
        let record = |count| (0..count).for_each(|_| timer.took(Duration::from_secs(1)));

        let mut total = 0;
        for count in [0, 1, BATCH - 1, BATCH, 2 * BATCH + 1] {
            std::thread::scope(|scope| {
                for _ in 0..=SHARDS {
                    scope.spawn(|| record(count));
                }
            });
            total += (count * (SHARDS + 1)) as u64;

            let observed = timer.observed();
            assert_eq!(observed.count, total);
            assert_eq!(observed.buckets.iter().sum::<u64>(), total);
            assert_eq!(observed.native.counts.values().sum::<u64>(), total);
        }

        record(BATCH + 1);
        timer.reset();
        assert_eq!(timer.observed().count, 0);
    }
}
