//! Quantities as plain numbers, which is all a kubelet needs of them.

use std::collections::BTreeMap;

use apimachinery::quantity::Quantity as Parsed;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

use super::thresholds::Amount;

fn parse(text: &str) -> Option<Parsed> {
    Parsed::parse(text.trim()).ok()
}

/// Whole units, rounded away from zero.
pub fn value(text: &str) -> Option<i64> {
    Some(parse(text)?.value())
}

/// Thousandths, rounded away from zero.
pub fn milli_value(text: &str) -> Option<i64> {
    Some(parse(text)?.milli_value())
}

pub type Resources = BTreeMap<String, Quantity>;

pub fn of(resources: Option<&Resources>, name: &str) -> Option<i64> {
    value(&resources?.get(name)?.0)
}

pub fn milli_of(resources: Option<&Resources>, name: &str) -> Option<i64> {
    milli_value(&resources?.get(name)?.0)
}

/// The value of `text` in units of `divisor`, rounded up: what a resource field reference shows.
pub fn divided(text: &str, divisor: &str) -> Option<i64> {
    let amount = parse(text)?;
    let Some(divisor) = parse(divisor).filter(|divisor| divisor.sign() > 0) else {
        return Some(amount.value());
    };
    // Use milli-units only if needed: petabytes would overflow.
    let (amount, divisor) = match divisor.is_whole() {
        true => (amount.value(), divisor.value()),
        false => (amount.milli_value(), divisor.milli_value()),
    };
    Some(amount / divisor + i64::from(amount % divisor > 0))
}

/// A threshold such as `10%` or `100Mi` of a capacity. `None` if it is invalid or turned off.
pub fn threshold(text: &str, capacity: u64) -> Option<u64> {
    Amount::parse("", text).ok().filter(|amount| !amount.is_off()).map(|amount| amount.of(capacity))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantities_convert_to_rounded_integers() {
        for (text, whole, milli) in [
            ("100m", 1, 100),
            ("1", 1, 1000),
            ("1.5", 2, 1500),
            ("0.1", 1, 100),
            ("64Mi", 64 << 20, 64_000 << 20),
            ("1e3", 1000, 1_000_000),
            ("1Ki", 1024, 1_024_000),
            ("-1", -1, -1000),
            ("100n", 1, 1),
        ] {
            assert_eq!((value(text), milli_value(text)), (Some(whole), Some(milli)), "{text}");
        }
        for bad in ["", "x", "1.2.3", "1Zi", "."] {
            assert_eq!(value(bad), None, "{bad}");
        }
        assert_eq!(divided("1500m", "1m"), Some(1500));
        assert_eq!(divided("64Mi", "1Mi"), Some(64));
        assert_eq!(divided("2Ei", "1Pi"), Some(2048));
        assert_eq!(divided("1025Ki", "1Mi"), Some(2));
        assert_eq!(divided("1500m", "0"), Some(2));
        assert_eq!(threshold("10%", 1000), Some(100));
    }
}
