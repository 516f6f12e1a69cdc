//! The default priority levels and flow schemas.

use serde_json::{Value, json};

pub use api::flowcontrol_v1::bootstrap::defaults;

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
}
