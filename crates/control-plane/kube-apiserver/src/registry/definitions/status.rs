//! The conditions of a CRD. Pure.

use api::apiextensions_v1::conditions::{Approval, has_invalid_ca_bundle, structural_violations};
use serde_json::{Value, json};

use super::names::Accepted;
use crate::aggregate::aggregate;

const NON_STRUCTURAL: &str = "NonStructuralSchema";

/// Sets all of the status that does not depend on the schemas. Returns whether the CRD has names to be served under.
pub(super) fn update(outline: &mut Value, accepted: &Accepted, is_built_in: bool, now: &str) -> bool {
    let was_established = condition(outline, "Established") == Some("True") && !is_built_in;
    let has_names = was_established || accepted.conflict.is_none();

    outline["status"]["acceptedNames"] = accepted.names.clone();
    match &accepted.conflict {
        None => set_condition(outline, now, "NamesAccepted", true, "NoConflicts", "no conflicts found"),
        Some((reason, message)) => set_condition(outline, now, "NamesAccepted", false, reason, message),
    }

    let (holds, reason, message) = if !has_names {
        (false, "NotAccepted", "not all names are accepted")
    } else if !was_established && has_invalid_ca_bundle(outline) {
        (false, "InvalidCABundle", "The conversion webhook CABundle is invalid")
    } else {
        (true, "InitialNamesAccepted", "the initial names have been accepted")
    };
    set_condition(outline, now, "Established", holds, reason, message);

    if let Some((approval, message)) = Approval::of(outline) {
        let holds = approval == Approval::Approved;
        set_condition(
            outline,
            now,
            "KubernetesAPIApprovalPolicyConformant",
            holds,
            approval.reason(),
            &message,
        );
    }
    has_names
}

/// Whether an established CRD is one of the old ones that validation would refuse today.
pub(super) fn may_be_non_structural(outline: &Value) -> bool {
    outline["spec"]["preserveUnknownFields"] == true || condition(outline, NON_STRUCTURAL).is_some()
}

/// Sets or removes the condition that reports non-structural schemas.
pub(super) fn report_structure(definition: &mut Value, now: &str) {
    let violations = structural_violations(definition);
    if !violations.is_empty() {
        set_condition(definition, now, NON_STRUCTURAL, true, "Violations", &aggregate(&violations));
    } else if let Some(conditions) = definition["status"]["conditions"].as_array_mut() {
        conditions.retain(|condition| condition["type"] != NON_STRUCTURAL);
    }
}

fn condition<'a>(value: &'a Value, kind: &str) -> Option<&'a str> {
    value["status"]["conditions"].as_array()?.iter().find(|c| c["type"] == kind)?["status"].as_str()
}

fn set_condition(value: &mut Value, now: &str, kind: &str, holds: bool, reason: &str, message: &str) {
    let status = if holds { "True" } else { "False" };
    if !value["status"].is_object() {
        value["status"] = json!({});
    }
    if !value["status"]["conditions"].is_array() {
        value["status"]["conditions"] = json!([]);
    }
    let Some(conditions) = value.pointer_mut("/status/conditions").and_then(Value::as_array_mut) else {
        return;
    };
    let fresh = json!({"type": kind, "status": status, "lastTransitionTime": now, "reason": reason, "message": message});
    match conditions.iter_mut().find(|c| c["type"] == kind) {
        Some(there)
            if there["status"] == status && there["reason"] == reason && there["message"] == message => {}
        Some(there) => {
            let since =
                if there["status"] == status { there["lastTransitionTime"].clone() } else { now.into() };
            *there = fresh;
            there["lastTransitionTime"] = since;
        }
        None => conditions.push(fresh),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_non_structural_schema_is_reported_until_it_is_corrected() {
        let mut definition = json!({"spec": {"versions": [{"schema": {"openAPIV3Schema": {}}}]}});
        report_structure(&mut definition, "now");
        assert_eq!(condition(&definition, NON_STRUCTURAL), Some("True"));

        definition["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["type"] = "object".into();
        report_structure(&mut definition, "now");
        assert_eq!(condition(&definition, NON_STRUCTURAL), None);
    }
}
