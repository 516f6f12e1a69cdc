//! DeviceTaintRules: taints that administrators apply to devices, independently of the driver.

use serde_json::Value;

use super::{SPEC, driver, pool_name, taint};
use crate::check::{self, Errors, Report};
use crate::path::Path;
use crate::value::{Read, Write};
use crate::{equality, meta};

const CONDITIONS_MAX: usize = 8;
const TIME_ADDED: &str = "spec.taint.timeAdded";

pub fn prepare(rule: &mut Value) {
    let now = rule.text("metadata.creationTimestamp").to_owned();
    rule.put_default(TIME_ADDED, now);
}

/// Records when a taint got its current effect; toleration periods count from then.
pub fn stamp(new: &mut Value, old: &Value, now: &str) {
    const EFFECT: &str = "spec.taint.effect";
    if new.text(EFFECT) != old.text(EFFECT) && new.at(TIME_ADDED) == old.at(TIME_ADDED) {
        new.put(TIME_ADDED, now);
    }
    new.put_default(TIME_ADDED, now);
    if !equality::same_at(new, old, "spec") {
        new.put("metadata.generation", old.int("metadata.generation") + 1);
    }
}

pub fn validate(rule: &Value) -> Errors {
    let mut errors = Errors::new();
    let (selector, path) = (rule.at("spec.deviceSelector"), SPEC.child("deviceSelector"));
    if selector.has("driver") {
        driver(&mut errors, selector.text("driver"), &path.child("driver"));
    }
    if selector.has("pool") {
        pool_name(&mut errors, selector.text("pool"), &path.child("pool"));
    }
    if selector.has("device") {
        let device = selector.text("device");
        errors.invalid_each(&path.child("device"), device, check::dns1123_label(device));
    }
    taint(&mut errors, rule.at("spec.taint"), &SPEC.child("taint"));
    errors
}

pub fn validate_status(new: &Value, _: &Value) -> Errors {
    let mut errors = Errors::new();
    let (conditions, path) = (new.list("status.conditions"), Path::new("status"));
    let path = path.child("conditions");
    meta::conditions(&mut errors, conditions, &path);
    if conditions.len() > CONDITIONS_MAX {
        errors.too_many(&path, conditions.len(), CONDITIONS_MAX);
    }
    errors
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn time_added_is_reset_when_the_effect_changes() {
        const OLD: &str = "2026-01-01T00:00:00Z";
        const NOW: &str = "2026-01-02T00:00:00Z";
        const OTHER: &str = "2026-01-01T12:00:00Z";
        let rule = |effect: &str, time: Option<&str>| {
            let mut rule =
                json!({"metadata": {"generation": 1}, "spec": {"taint": {"key": "a", "effect": effect}}});
            if let Some(time) = time {
                rule.put(TIME_ADDED, time);
            }
            rule
        };
        let old = rule("None", Some(OLD));
        for (effect, time, want, generation) in [
            ("None", Some(OLD), OLD, 1),
            ("NoExecute", Some(OLD), NOW, 2),
            ("NoExecute", Some(OTHER), OTHER, 2),
            ("None", None, NOW, 2),
        ] {
            let mut new = rule(effect, time);
            stamp(&mut new, &old, NOW);
            assert_eq!(
                (new.text(TIME_ADDED), new.int("metadata.generation")),
                (want, generation),
                "{effect} {time:?}"
            );
        }
    }

    #[test]
    fn rules_select_devices_by_valid_names() {
        for (spec, want) in [
            (json!({"taint": {"key": "a.b/c", "effect": "NoExecute"}}), vec![]),
            (json!({"deviceSelector": {}, "taint": {"key": "a", "value": "b", "effect": "None"}}), vec![]),
            (json!({"taint": {"key": "a"}}), vec!["spec.taint.effect: Required value"]),
            (
                json!({"deviceSelector": {"driver": "", "pool": ""}, "taint": {"key": "a", "effect": "Evict"}}),
                vec![
                    "spec.deviceSelector.driver: Required value",
                    "spec.deviceSelector.pool: Required value",
                    "spec.taint.effect: Unsupported value: \"Evict\": supported values: \"NoExecute\", \"NoSchedule\", \"None\"",
                ],
            ),
        ] {
            let got: Vec<String> = validate(&json!({"spec": spec})).iter().map(ToString::to_string).collect();
            assert_eq!(got, want, "{spec}");
        }
    }
}
