//! The buckets of a native histogram. They grow exponentially, and exist only where a value was observed.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, OnceLock};

/// Each power of two is divided into 2³ buckets, so that a bucket ends 9 % above the one before.
const FINEST_SCHEMA: i32 = 3;
/// With more buckets than this, neighbours are merged.
const BUCKETS_MAX: usize = 160;
/// Values up to 2⁻¹²⁸ count as zero. The histograms hold durations and sizes, so none is negative.
pub(crate) const ZERO_THRESHOLD: f64 = 2.938_735_877_055_719e-39;

/// Whether a server has native histograms. Until that is decided they are recorded, so that none lacks a value.
#[derive(Clone, Default)]
pub(crate) struct NativeGate(Arc<OnceLock<bool>>);

impl NativeGate {
    pub(crate) fn decide(&self, is_on: bool) {
        self.0.get_or_init(|| is_on);
    }

    pub(crate) fn records(&self) -> bool {
        self.0.get() != Some(&false)
    }

    pub(crate) fn shows(&self) -> bool {
        self.0.get() == Some(&true)
    }
}

#[derive(Clone, Debug, PartialEq)]
pub struct NativeBuckets {
    pub(crate) schema: i32,
    /// Bucket `i` ends at 2^(i / 2^schema).
    pub(crate) counts: BTreeMap<i32, u64>,
}

impl Default for NativeBuckets {
    fn default() -> NativeBuckets {
        NativeBuckets { schema: FINEST_SCHEMA, counts: BTreeMap::new() }
    }
}

impl NativeBuckets {
    pub fn observe(&mut self, value: f64) {
        if value > ZERO_THRESHOLD {
            let index = (value.min(f64::MAX).log2() * 2f64.powi(self.schema)).ceil();
            *self.counts.entry(index as i32).or_default() += 1;
            self.limit_to(self.schema);
        }
    }

    pub fn add(&mut self, other: &NativeBuckets) {
        self.limit_to(other.schema);
        self.add_finer(&other.counts, other.schema);
        self.limit_to(self.schema);
    }

    fn add_finer(&mut self, counts: &BTreeMap<i32, u64>, schema: i32) {
        for (index, count) in counts {
            *self.counts.entry(((index - 1) >> (schema - self.schema)) + 1).or_default() += count;
        }
    }

    /// Merges neighbours until the buckets are few enough, and no finer than `schema`.
    fn limit_to(&mut self, schema: i32) {
        while self.schema > schema || self.counts.len() > BUCKETS_MAX {
            let finer = std::mem::take(&mut self.counts);
            self.schema -= 1;
            self.add_finer(&finer, self.schema + 1);
        }
    }

    /// Reads what `Display` wrote.
    pub(crate) fn parse(text: &str) -> Option<NativeBuckets> {
        let mut words = text.split(' ');
        let schema = words.next()?.parse().ok()?;
        let counts = words.map(|word| {
            let (index, count) = word.split_once(':')?;
            Some((index.parse().ok()?, count.parse().ok()?))
        });
        Some(NativeBuckets { schema, counts: counts.collect::<Option<_>>()? })
    }
}

impl fmt::Display for NativeBuckets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.schema)?;
        self.counts.iter().try_for_each(|(index, count)| write!(f, " {index}:{count}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn observed(values: impl IntoIterator<Item = f64>) -> NativeBuckets {
        let mut buckets = NativeBuckets::default();
        values.into_iter().for_each(|value| buckets.observe(value));
        buckets
    }

    #[test]
    fn a_bucket_includes_its_upper_bound() {
        assert_eq!(observed([0.0, 0.5, 1.0, 1.01, 1.09, 2.0]).to_string(), "3 -8:1 0:1 1:2 8:1");
    }

    #[test]
    fn widely_spread_values_get_coarser_buckets_and_all_stay_counted() {
        let wide = || (-200..200).map(|power| 1.1f64.powi(power));
        let mut sum = observed([0.3]);
        sum.add(&observed(wide()));

        assert_eq!(sum, observed(wide().chain([0.3])));
        assert_eq!((sum.schema, sum.counts.values().sum::<u64>()), (1, 401));
    }
}
