//! The buckets of a native histogram. They grow exponentially, and exist only where a value was observed.

use std::fmt;
use std::sync::{Arc, OnceLock};

/// Each power of two is divided into 2³ buckets, so that a bucket ends 9 % above the one before.
const FINEST_SCHEMA: i32 = 3;
/// Where those buckets begin between 1 and 2.
const STEPS: [f64; 1 << FINEST_SCHEMA] = [
    1.0,
    1.0905077326652577,
    1.189207115002721,
    1.2968395546510096,
    std::f64::consts::SQRT_2,
    1.5422108254079407,
    1.681792830507429,
    1.8340080864093424,
];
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

/// The bucket of a positive value in the finest schema. It is read from the bits, because a logarithm is slow.
fn finest_index(value: f64) -> i32 {
    const FRACTION_BITS: u32 = f64::MANTISSA_DIGITS - 1;
    let bits = value.to_bits();
    let exponent = (bits >> FRACTION_BITS) as i32 - (f64::MAX_EXP - 1);
    let mantissa = f64::from_bits((bits & ((1 << FRACTION_BITS) - 1)) | 1f64.to_bits());
    (exponent << FINEST_SCHEMA) + STEPS.partition_point(|step| *step < mantissa) as i32
}

#[derive(Clone, Debug, PartialEq)]
pub struct NativeBuckets {
    pub(crate) schema: i32,
    /// Pairs of index and count, in order. Bucket `i` ends at 2^(i / 2^schema).
    pub(crate) counts: Vec<(i32, u64)>,
}

impl Default for NativeBuckets {
    fn default() -> NativeBuckets {
        NativeBuckets { schema: FINEST_SCHEMA, counts: Vec::new() }
    }
}

impl NativeBuckets {
    pub fn observe(&mut self, value: f64) {
        if value > ZERO_THRESHOLD {
            self.add_finer(&[(finest_index(value), 1)], FINEST_SCHEMA);
            self.limit_to(self.schema);
        }
    }

    pub fn add(&mut self, other: &NativeBuckets) {
        self.limit_to(other.schema);
        self.add_finer(&other.counts, other.schema);
        self.limit_to(self.schema);
    }

    fn add_finer(&mut self, counts: &[(i32, u64)], schema: i32) {
        for (index, count) in counts {
            let index = ((index - 1) >> (schema - self.schema)) + 1;
            match self.counts.binary_search_by_key(&index, |(index, _)| *index) {
                Ok(position) => self.counts[position].1 += count,
                Err(position) => self.counts.insert(position, (index, *count)),
            }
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
        assert_eq!((sum.schema, sum.counts.iter().map(|(_, count)| count).sum::<u64>()), (1, 401));
    }

    #[test]
    fn a_bucket_is_that_of_the_logarithm() {
        for value in (-2000..2000).map(|power| 1.013f64.powi(power)) {
            assert_eq!(finest_index(value), (value.log2() * 8.0).ceil() as i32, "{value}");
        }
    }
}
