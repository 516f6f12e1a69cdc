//! The observations of one series of a histogram.

use crate::native::NativeBuckets;

#[derive(Clone, Default)]
pub struct Histogram {
    pub count: u64,
    pub(crate) sum: f64,
    /// One count for each bound, not cumulative. It is empty before the first observation.
    pub(crate) buckets: Vec<u64>,
    pub(crate) native: NativeBuckets,
}

impl Histogram {
    /// `bounds` must be the same in every call. The native buckets are complete only if `native` is always set.
    pub fn observe(&mut self, bounds: &[f64], value: f64, native: bool) {
        self.count += 1;
        self.sum += value;
        if native {
            self.native.observe(value);
        }

        self.buckets.resize(bounds.len(), 0);
        if let Some(bucket) = bounds.iter().position(|bound| value <= *bound) {
            self.buckets[bucket] += 1;
        }
    }

    pub fn add(&mut self, other: &Histogram) {
        self.count += other.count;
        self.sum += other.sum;
        self.native.add(&other.native);

        self.buckets.resize(self.buckets.len().max(other.buckets.len()), 0);
        for (mine, theirs) in self.buckets.iter_mut().zip(&other.buckets) {
            *mine += theirs;
        }
    }
}
