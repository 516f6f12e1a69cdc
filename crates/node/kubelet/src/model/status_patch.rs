//! The difference between two statuses as a strategic merge patch: only changed fields that the kubelet owns, so that
//! other writers' conditions are preserved.

use serde_json::{Map, Value, json};

/// The patch that turns `old` into `new`; `None` if they are equivalent.
pub fn difference(old: &Value, new: &Value) -> Option<Value> {
    let (old, new) = (plain(old), plain(new));
    let empty = Map::new();
    let old = old.as_object().unwrap_or(&empty);
    let new = new.as_object().unwrap_or(&empty);
    let mut patch = Map::new();
    for (field, value) in new {
        let was = old.get(field);
        if was == Some(value) {
            continue;
        }
        match field.as_str() {
            "conditions" => {
                let changed = changed_conditions(was, value);
                if !changed.is_empty() {
                    patch.insert(field.clone(), Value::Array(changed));
                }
            }
            // These lists would otherwise be merged by IP, which would keep the old addresses.
            "podIPs" | "hostIPs" => {
                let mut list = value.as_array().cloned().unwrap_or_default();
                if was.is_some() {
                    list.push(json!({"$patch": "replace"}));
                }
                patch.insert(field.clone(), Value::Array(list));
            }
            _ => {
                patch.insert(field.clone(), value.clone());
            }
        }
    }
    for field in old.keys() {
        if !new.contains_key(field) {
            patch.insert(field.clone(), Value::Null);
        }
    }
    (!patch.is_empty()).then_some(Value::Object(patch))
}

/// Drops null and empty values, which the API treats as absent. A container's `resources` is kept even if empty,
/// because clients read it.
fn plain(value: &Value) -> Value {
    match value {
        Value::Object(map) => {
            let kept = map.iter().map(|(k, v)| (k.clone(), plain(v))).filter(|(name, v)| {
                !(v.is_null()
                    || v.as_object().is_some_and(|map| map.is_empty() && name != "resources")
                    || v.as_array().is_some_and(Vec::is_empty))
            });
            Value::Object(kept.collect())
        }
        Value::Array(items) => Value::Array(items.iter().map(plain).collect()),
        other => other.clone(),
    }
}

fn changed_conditions(old: Option<&Value>, new: &Value) -> Vec<Value> {
    let old = old.and_then(Value::as_array).cloned().unwrap_or_default();
    let mut changed = Vec::new();
    for condition in new.as_array().into_iter().flatten() {
        let was = old.iter().find(|c| c["type"] == condition["type"]);
        if was == Some(condition) {
            continue;
        }
        let mut condition = condition.clone();
        if let (Some(was), Some(now)) = (was.and_then(Value::as_object), condition.as_object_mut()) {
            for key in was.keys() {
                now.entry(key.clone()).or_insert(Value::Null);
            }
        }
        changed.push(condition);
    }
    for was in &old {
        // Other writers' conditions are in both statuses, so a missing one is a kubelet condition that was removed.
        if !new.as_array().is_some_and(|n| n.iter().any(|c| c["type"] == was["type"])) {
            changed.push(json!({"$patch": "delete", "type": was["type"]}));
        }
    }
    changed
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_patch_contains_only_changed_fields() {
        let old = json!({"phase": "Pending", "reason": "x", "conditions": [
            {"type": "Ready", "status": "False", "reason": "r"}, {"type": "Other", "status": "True"}]});
        let new = json!({"phase": "Pending", "podIPs": [{"ip": "1"}], "conditions": [
            {"type": "Ready", "status": "True"}, {"type": "Other", "status": "True"}]});
        assert_eq!(
            difference(&old, &new).unwrap(),
            json!({"reason": null, "podIPs": [{"ip": "1"}],
                "conditions": [{"type": "Ready", "status": "True", "reason": null}]})
        );
        assert_eq!(difference(&new, &new), None);
        assert_eq!(difference(&json!({"a": {"b": {}}, "c": null}), &json!({})), None);
    }

    #[test]
    fn empty_container_resources_are_patched_once() {
        let old = json!({"containerStatuses": [{"name": "a"}]});
        let new = json!({"containerStatuses": [{"name": "a", "lastState": {}, "resources": {}}]});
        assert_eq!(
            difference(&old, &new),
            Some(json!({"containerStatuses": [{"name": "a", "resources": {}}]}))
        );
        assert_eq!(difference(&new, &new), None);
    }
}
