//! Consumable capacity: how much of a shared device a request consumes.

use std::collections::BTreeMap;

use apimachinery::quantity::{Format, Quantity};
use k8s_openapi::api::resource::v1::{CapacityRequestPolicy, DeviceCapacity};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as Text;

use crate::cache::inventory::Amounts;

pub fn parse(text: &Text) -> Quantity {
    Quantity::parse(&text.0).unwrap_or_default()
}

/// The consumed amount of one capacity: the request, rounded up according to the device's request policy.
fn taken(requested: Option<Quantity>, capacity: &DeviceCapacity) -> Quantity {
    let policy = capacity.request_policy.as_ref();
    let Some(requested) = requested else {
        return policy.and_then(|p| p.default.as_ref()).map_or_else(|| parse(&capacity.value), parse);
    };
    let Some(policy) = policy else { return requested };
    if let Some(range) = &policy.valid_range {
        let least = parse(&range.min);
        if requested < least {
            return least;
        }
        let step = range.step.as_ref().map_or(0, |step| parse(step).value());
        if step <= 0 {
            return requested;
        }
        let steps = (requested.value() - least.value() + step - 1) / step;
        return Quantity::new(least.value() + steps * step, Format::BinarySi);
    }
    let mut valid = policy.valid_values.iter().flatten().map(parse);
    valid.find(|valid| requested <= *valid).unwrap_or(requested)
}

/// Whether the request policy allows this amount.
fn allowed(amount: Quantity, policy: &CapacityRequestPolicy) -> bool {
    if policy.default.as_ref().is_some_and(|default| parse(default) == amount) {
        return true;
    }
    if let Some(range) = &policy.valid_range {
        let within = range.max.as_ref().is_none_or(|max| amount <= parse(max));
        let step = range.step.as_ref().map_or(0, |step| parse(step).value());
        return within && (step <= 0 || (amount.value() - parse(&range.min).value()) % step == 0);
    }
    let valid = policy.valid_values.as_deref().unwrap_or_default();
    valid.is_empty() || valid.iter().any(|valid| parse(valid) == amount)
}

/// The capacity that a request consumes on a device with `held` already allocated; `None` if it does not fit.
pub fn fits(
    requests: Option<&BTreeMap<String, Text>>,
    capacity: Option<&BTreeMap<String, DeviceCapacity>>,
    held: &[&Amounts],
) -> Option<Amounts> {
    let has = |name: &String| capacity.is_some_and(|c| c.contains_key(name));
    if !requests.into_iter().flatten().all(|(name, _)| has(name)) {
        return None;
    }
    let mut out = Amounts::new();
    for (name, capacity) in capacity.into_iter().flatten() {
        // Rounding a huge request would overflow, and a negative one would add to the capacity.
        let requested = requests.and_then(|r| r.get(name)).map(parse);
        if requested.is_some_and(|amount| amount < Quantity::ZERO || amount > parse(&capacity.value)) {
            return None;
        }

        let amount = taken(requested, capacity);
        if capacity.request_policy.as_ref().is_some_and(|policy| !allowed(amount, policy)) {
            return None;
        }
        let others = held.iter().filter_map(|h| h.get(name)).fold(Quantity::ZERO, |sum, more| sum + *more);
        if others + amount > parse(&capacity.value) {
            return None;
        }
        out.insert(name.clone(), amount);
    }
    Some(out)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn requests_are_rounded_to_what_is_given_out() {
        let range = json!({"default": "1Gi", "validRange": {"min": "1Gi", "max": "8Gi", "step": "1Gi"}});
        let values = json!({"default": "2", "validValues": ["2", "4"]});
        for (policy, value, requested, held, want) in [
            (json!(null), "10", Some("3"), "0", Some("3")),
            (json!(null), "10", None, "0", Some("10")),
            (json!(null), "10", Some("3"), "8", None),
            (range.clone(), "16Gi", None, "0", Some("1Gi")),
            (range.clone(), "16Gi", Some("1500Mi"), "0", Some("2Gi")),
            (range.clone(), "16Gi", Some("100Mi"), "0", Some("1Gi")),
            (range.clone(), "16Gi", Some("9Gi"), "0", None),
            (range.clone(), "16Gi", Some("9223372036854775807"), "0", None),
            (json!(null), "10", Some("-3"), "10", None),
            (range, "16Gi", Some("4Gi"), "13Gi", None),
            (values.clone(), "8", Some("3"), "0", Some("4")),
            (values, "8", Some("5"), "0", None),
        ] {
            let capacity: BTreeMap<String, DeviceCapacity> =
                apimachinery::object::typed(&json!({"c": {"value": value, "requestPolicy": policy}}))
                    .unwrap();
            let requests = requested.map(|a| BTreeMap::from([("c".to_owned(), Text(a.to_owned()))]));
            let held = Amounts::from([("c".to_owned(), Quantity::parse(held).unwrap())]);
            let seen = fits(requests.as_ref(), Some(&capacity), &[&held]).map(|a| a["c"]);
            assert_eq!(seen, want.map(|w| Quantity::parse(w).unwrap()), "{value} {requested:?}");
        }
        let unknown = BTreeMap::from([("x".to_owned(), Text("1".into()))]);
        assert_eq!(fits(Some(&unknown), None, &[]), None);
    }
}
