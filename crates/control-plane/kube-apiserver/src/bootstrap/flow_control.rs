//! Reconciles the default priority levels and flow schemas, and the conditions of all flow schemas.

use api::flowcontrol_v1::bootstrap::{AUTO_UPDATE, MANDATORY, has_default_spec};
use serde_json::{Value, json};

pub use api::flowcontrol_v1::bootstrap::defaults;

/// The stored object with the default spec, unless an administrator has taken it over; `None` if it is up to date.
pub(super) fn reconciled(stored: &Value, default: &Value) -> Option<Value> {
    let metadata = &stored["metadata"];
    let is_automatic = match metadata["annotations"][AUTO_UPDATE].as_str() {
        _ if MANDATORY.iter().any(|name| metadata["name"] == *name) => true,
        Some("1" | "t" | "T" | "true" | "True" | "TRUE") => true,
        Some("0" | "f" | "F" | "false" | "False" | "FALSE") => false,
        _ => metadata["generation"] == 1,
    };

    let mut object = stored.clone();
    object["metadata"]["annotations"][AUTO_UPDATE] = is_automatic.to_string().into();
    if is_automatic && !has_default_spec(stored, default) {
        object["spec"] = default["spec"].clone();
    }
    (object != *stored).then_some(object)
}

/// The field manager of the flow schemas' `Dangling` condition.
pub const CONDITIONS_MANAGER: &str = "api-priority-and-fairness-config-consumer-v1";

/// The apply configuration that makes a flow schema's condition report whether its priority level exists; `None` if it
/// is up to date.
pub fn with_condition(schema: &Value, level_exists: bool, now: &str) -> Option<Value> {
    let level = schema["spec"]["priorityLevelConfiguration"]["name"].as_str().unwrap_or_default();
    let (status, reason, words) = if level_exists {
        ("False", "Found", "and it exists")
    } else {
        ("True", "NotFound", "but there is no such object")
    };
    let message =
        format!("This FlowSchema references the PriorityLevelConfiguration object named {level:?} {words}");
    let mut conditions = schema["status"]["conditions"].as_array().into_iter().flatten();
    if conditions.any(|c| c["type"] == "Dangling" && c["status"] == status && c["reason"] == reason) {
        return None;
    }
    let condition = json!({"type": "Dangling", "status": status, "reason": reason, "message": message,
        "lastTransitionTime": now});
    Some(json!({"apiVersion": "flowcontrol.apiserver.k8s.io/v1", "kind": "FlowSchema",
        "metadata": {"name": schema["metadata"]["name"]}, "status": {"conditions": [condition]}}))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conditions_are_set_once() {
        for (resource, schema) in defaults().into_iter().filter(|(r, _)| *r == "flowschemas") {
            let updated = with_condition(&schema, true, "now").unwrap_or_else(|| panic!("{resource}"));
            assert_eq!(updated["status"]["conditions"][0]["status"], "False");
            assert!(with_condition(&updated, true, "later").is_none());
            let gone = with_condition(&updated, false, "later").unwrap();
            assert_eq!(gone["status"]["conditions"].as_array().unwrap().len(), 1);
        }
    }

    #[test]
    fn a_changed_spec_is_restored_unless_the_object_is_taken_over() {
        for (name, annotation, generation, is_restored) in [
            ("probes", "true", 2, true),
            ("probes", "false", 1, false),
            ("probes", "", 1, true),
            ("probes", "", 2, false),
            ("catch-all", "false", 2, true),
        ] {
            let (_, default) = defaults().into_iter().rfind(|(_, o)| o["metadata"]["name"] == name).unwrap();
            let stored = json!({"spec": {"matchingPrecedence": 7},
                "metadata": {"name": name, "generation": generation, "annotations": {AUTO_UPDATE: annotation}}});

            let object = reconciled(&stored, &default).unwrap_or(stored);
            assert_eq!(object["spec"] == default["spec"], is_restored, "{name} {annotation} {generation}");
            assert_eq!(reconciled(&object, &default), None);
        }
    }
}
