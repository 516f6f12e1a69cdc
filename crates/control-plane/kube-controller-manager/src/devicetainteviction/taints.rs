//! Computes when pods are evicted from tainted devices, and by which DeviceTaintRules.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::resource::v1::{
    DeviceRequestAllocationResult, DeviceTaint, DeviceTaintRule, DeviceToleration, ResourceClaim,
    ResourceSlice,
};
use pod_rules::{claims, device_taints};

/// The eviction of a claim's consumers.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Eviction {
    pub at: Timestamp,
    /// The UIDs of the contributing rules.
    pub rules: BTreeSet<String>,
}

pub(super) fn results(claim: &ResourceClaim) -> &[DeviceRequestAllocationResult] {
    let allocation = claim.status.as_ref().and_then(|s| s.allocation.as_ref());
    allocation.and_then(|a| a.devices.as_ref()).and_then(|d| d.results.as_deref()).unwrap_or_default()
}

/// Keeps the slices of a pool's newest generation, which supersede older ones.
pub(super) fn newest(mut slices: Vec<ResourceSlice>) -> Vec<ResourceSlice> {
    let generation = slices.iter().map(|slice| slice.spec.pool.generation).max();
    slices.retain(|slice| Some(slice.spec.pool.generation) == generation);
    slices
}

/// The eviction time for a device with this taint.
fn eviction_time(taint: &DeviceTaint, tolerations: &[DeviceToleration]) -> Option<Timestamp> {
    if taint.effect != "NoExecute" {
        return None;
    }
    let added = taint.time_added.as_ref().map_or(Timestamp::UNIX_EPOCH, |t| t.0);
    let mut tolerated = tolerations.iter().filter(|t| claims::tolerates(t, taint)).peekable();
    if tolerated.peek().is_none() {
        return Some(added);
    }
    // `None` is the least, so one toleration without a time limit prevents the eviction.
    let seconds = tolerated.map(|t| t.toleration_seconds).min().flatten()?;
    added.checked_add(Duration::from_secs(seconds.max(0) as u64)).ok()
}

/// The eviction from a claim's devices, by the taints in the slices of their pools and those of rules.
pub(super) fn eviction(
    claim: &ResourceClaim,
    slices: impl Fn(&DeviceRequestAllocationResult) -> Vec<ResourceSlice>,
    rules: &[Arc<DeviceTaintRule>],
) -> Option<Eviction> {
    let mut found: Option<Eviction> = None;
    for result in results(claim) {
        let tolerations = result.tolerations.as_deref().unwrap_or_default();
        let mut add = |taint: &DeviceTaint, rule: Option<&DeviceTaintRule>| {
            let Some(at) = eviction_time(taint, tolerations) else { return };
            let eviction = found.get_or_insert(Eviction { at, rules: BTreeSet::new() });
            eviction.at = eviction.at.min(at);
            eviction.rules.extend(rule.and_then(|rule| rule.metadata.uid.clone()));
        };
        for device in newest(slices(result)).iter().flat_map(|slice| slice.spec.devices.iter().flatten()) {
            if device.name == result.device {
                device.taints.iter().flatten().for_each(|taint| add(taint, None));
            }
        }
        for rule in rules {
            if device_taints::selects(rule, &result.driver, &result.pool, &result.device) {
                add(&rule.spec.taint, Some(rule));
            }
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn claim(tolerations: serde_json::Value) -> ResourceClaim {
        let result =
            json!({"driver": "d", "pool": "p", "device": "x", "request": "r", "tolerations": tolerations});
        apimachinery::object::typed(&json!({"metadata": {}, "spec": {}, "status": {"allocation": {"devices": {"results": [result]}}}}),
        )
        .unwrap()
    }

    fn slice(generation: i64, taints: serde_json::Value) -> ResourceSlice {
        let pool = json!({"name": "p", "generation": generation, "resourceSliceCount": 1});
        let devices = json!([{"name": "x", "taints": taints}]);
        apimachinery::object::typed(
            &json!({"metadata": {}, "spec": {"driver": "d", "pool": pool, "devices": devices}}),
        )
        .unwrap()
    }

    fn at(time: &str) -> Timestamp {
        time.parse().unwrap()
    }

    #[test]
    fn eviction_time_follows_taints_and_tolerations() {
        let taints = json!([
            {"key": "a", "effect": "NoExecute", "timeAdded": "2026-01-01T00:00:00Z"},
            {"key": "b", "effect": "NoSchedule"},
        ]);
        for (tolerations, want) in [
            (json!([]), Some("2026-01-01T00:00:00Z")),
            (json!([{"key": "a", "operator": "Exists"}]), None),
            (json!([{"operator": "Exists", "tolerationSeconds": 60}]), Some("2026-01-01T00:01:00Z")),
            (json!([{"key": "b", "operator": "Exists"}]), Some("2026-01-01T00:00:00Z")),
        ] {
            let found = eviction(&claim(tolerations.clone()), |_| vec![slice(1, taints.clone())], &[]);
            assert_eq!(found.map(|e| e.at), want.map(at), "{tolerations}");
        }
        let of_old_slice =
            |_: &DeviceRequestAllocationResult| vec![slice(1, taints.clone()), slice(2, json!([]))];
        assert_eq!(eviction(&claim(json!([])), of_old_slice, &[]), None);
    }

    #[test]
    fn rules_evict_as_taints_of_drivers_do() {
        let rule = |uid: &str, device: &str, effect: &str, time: &str| {
            let taint = json!({"key": uid, "effect": effect, "timeAdded": time});
            let spec = json!({"deviceSelector": {"device": device}, "taint": taint});
            Arc::new(
                apimachinery::object::typed::<DeviceTaintRule>(
                    &json!({"metadata": {"uid": uid}, "spec": spec}),
                )
                .unwrap(),
            )
        };
        let rules = [
            rule("late", "x", "NoExecute", "2026-01-01T00:00:09Z"),
            rule("early", "x", "NoExecute", "2026-01-01T00:00:01Z"),
            rule("mild", "x", "NoSchedule", "2026-01-01T00:00:00Z"),
            rule("other", "y", "NoExecute", "2026-01-01T00:00:00Z"),
        ];
        let found = eviction(&claim(json!([])), |_| vec![], &rules).unwrap();
        assert_eq!(found.at, at("2026-01-01T00:00:01Z"));
        assert_eq!(Vec::from_iter(found.rules), ["early", "late"]);
        let tolerant = claim(json!([{"operator": "Exists"}]));
        assert_eq!(eviction(&tolerant, |_| vec![], &rules), None);
    }

    fn tolerated_until(tolerations: serde_json::Value) -> Option<Timestamp> {
        let taints = json!([{"key": "a", "effect": "NoExecute", "timeAdded": "2026-01-01T00:00:00Z"}]);
        eviction(&claim(tolerations), |_| vec![slice(1, taints.clone())], &[]).map(|eviction| eviction.at)
    }

    #[test]
    fn a_toleration_without_a_time_limit_outweighs_those_with_one() {
        let any = json!({"operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 60});
        let forever = json!({"key": "a", "operator": "Exists", "effect": "NoExecute"});
        assert_eq!(tolerated_until(json!([any, forever])), None);
    }

    #[test]
    fn a_toleration_beyond_the_range_of_timestamps_never_ends() {
        let toleration = json!({"operator": "Exists", "effect": "NoExecute", "tolerationSeconds": i64::MAX});
        assert_eq!(tolerated_until(json!([toleration])), None);
    }
}
