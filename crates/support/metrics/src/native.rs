//! The buckets of a native histogram. They grow exponentially, and exist only where a value was observed.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, OnceLock};

/// Each power of two is divided into 2³ buckets, so that a bucket ends 9 % above the one before.
const FINEST_SCHEMA: i32 = 3;
/// Where the finest buckets end from 1 up to 2: the powers of 2^(1/8).
const FINEST_BOUNDS: [f64; 1 << FINEST_SCHEMA] = [
    1.0,
    1.090_507_732_665_257_7,
    1.189_207_115_002_721,
    1.296_839_554_651_009_6,
    std::f64::consts::SQRT_2,
    1.542_210_825_407_940_7,
    1.681_792_830_507_429,
    1.834_008_086_409_342_4,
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
            self.count(finest_bucket(value), FINEST_SCHEMA, 1);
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
            self.count(*index, schema, *count);
        }
    }

    /// Adds to the bucket that contains bucket `index` of `schema`, which is at least as fine as this one.
    fn count(&mut self, index: i32, schema: i32, count: u64) {
        *self.counts.entry(((index - 1) >> (schema - self.schema)) + 1).or_default() += count;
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

/// The bucket of a value above [`ZERO_THRESHOLD`] in the finest schema. It is read from the number's bits, which is
/// several times cheaper than a logarithm.
fn finest_bucket(value: f64) -> i32 {
    const FRACTION_BITS: u32 = f64::MANTISSA_DIGITS - 1;
    const EXPONENT_BIAS: i32 = f64::MAX_EXP - 1;

    let bits = value.min(f64::MAX).to_bits();
    let exponent = (bits >> FRACTION_BITS) as i32 - EXPONENT_BIAS;
    let mantissa = f64::from_bits((bits & ((1 << FRACTION_BITS) - 1)) | 1f64.to_bits());

    let exceeded = FINEST_BOUNDS.iter().filter(|bound| mantissa > **bound).count();
    (exponent << FINEST_SCHEMA) + exceeded as i32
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
    fn the_bits_give_the_same_bucket_as_the_logarithm() {
        let values = (-20_000..20_000).map(|power| 1.003f64.powi(power));
        for value in values.chain([0.25, 4.0, f64::MAX]) {
            assert_eq!(finest_bucket(value), (value.log2() * 8.0).ceil() as i32, "{value}");
        }
        assert_eq!(finest_bucket(f64::INFINITY), finest_bucket(f64::MAX));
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
