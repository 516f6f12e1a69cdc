//! Validation of scheduling constraints: affinity, tolerations and topology spread.

use serde_json::Value;

use crate::check::{self, Errors, Report};
use crate::equality;
use crate::meta;
use crate::path::Path;
use crate::value::Read;

const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";
const PREFERRED: &str = "preferredDuringSchedulingIgnoredDuringExecution";

pub fn affinity(errors: &mut Errors, affinity: &Value, path: &Path<'_>) {
    let node = affinity.at("nodeAffinity");
    if !node.is_null() {
        let path = path.child("nodeAffinity");
        if node.has(REQUIRED) {
            node_selector(errors, node.at(REQUIRED), &path.child(REQUIRED));
        }
        let path = path.child(PREFERRED);
        for (i, term) in node.list(PREFERRED).iter().enumerate() {
            let path = path.index(i);
            weight(errors, term, &path);
            node_term(errors, term.at("preference"), false, &path.child("preference"));
        }
    }
    for kind in ["podAffinity", "podAntiAffinity"] {
        let pod = affinity.get_or_null(kind);
        let path = path.child(kind);
        for (i, term) in pod.list(REQUIRED).iter().enumerate() {
            pod_term(errors, term, &path.child(REQUIRED).index(i));
        }
        for (i, term) in pod.list(PREFERRED).iter().enumerate() {
            let list = path.child(PREFERRED);
            let path = list.index(i);
            weight(errors, term, &path);
            pod_term(errors, term.at("podAffinityTerm"), &path.child("podAffinityTerm"));
        }
    }
}

fn weight(errors: &mut Errors, term: &Value, path: &Path<'_>) {
    let weight = term.int("weight");
    if !(1..=100).contains(&weight) {
        errors.invalid(&path.child("weight"), weight, "must be in the range 1-100");
    }
}

pub fn node_selector(errors: &mut Errors, selector: &Value, path: &Path<'_>) {
    let path = path.child("nodeSelectorTerms");
    let terms = selector.list("nodeSelectorTerms");
    if terms.is_empty() {
        errors.required(&path, "must have at least one node selector term");
    }
    for (i, term) in terms.iter().enumerate() {
        node_term(errors, term, true, &path.index(i));
    }
}

fn node_term(errors: &mut Errors, term: &Value, check_values: bool, path: &Path<'_>) {
    for (i, requirement) in term.list("matchExpressions").iter().enumerate() {
        let list = path.child("matchExpressions");
        node_requirement(errors, requirement, check_values, &list.index(i));
    }
    for (i, requirement) in term.list("matchFields").iter().enumerate() {
        let list = path.child("matchFields");
        let path = list.index(i);
        let values = requirement.list("values");
        match requirement.text("operator") {
            "In" | "NotIn" => {
                if values.len() != 1 {
                    errors.required(
                        &path.child("values"),
                        "must be only one value when `operator` is 'In' or 'NotIn' for node field selector",
                    );
                }
            }
            other => errors.invalid(&path.child("operator"), other, "not a valid selector operator"),
        }
        let key = requirement.text("key");
        if key == "metadata.name" {
            for (j, value) in values.iter().enumerate() {
                let value = value.as_str().unwrap_or_default();
                errors.invalid_each(&path.child("values").index(j), value, check::dns1123_subdomain(value));
            }
        } else {
            errors.invalid(&path.child("key"), key, "not a valid field selector key");
        }
    }
}

fn node_requirement(errors: &mut Errors, requirement: &Value, check_values: bool, path: &Path<'_>) {
    let values = requirement.list("values");
    match requirement.text("operator") {
        "In" | "NotIn" => {
            if values.is_empty() {
                errors
                    .required(&path.child("values"), "must be specified when `operator` is 'In' or 'NotIn'");
            }
        }
        "Exists" | "DoesNotExist" => {
            if !values.is_empty() {
                errors.forbidden(
                    &path.child("values"),
                    "may not be specified when `operator` is 'Exists' or 'DoesNotExist'",
                );
            }
        }
        "Gt" | "Lt" => {
            if values.len() != 1 {
                errors.required(
                    &path.child("values"),
                    "must be specified single value when `operator` is 'Lt' or 'Gt'",
                );
            }
        }
        other => errors.invalid(&path.child("operator"), other, "not a valid selector operator"),
    }
    let key = requirement.text("key");
    errors.invalid_each(&path.child("key"), key, check::qualified_name(key));
    if check_values {
        for (i, value) in values.iter().enumerate() {
            let value = value.as_str().unwrap_or_default();
            errors.invalid_each(&path.child("values").index(i), value, check::label_value(value));
        }
    }
}

fn pod_term(errors: &mut Errors, term: &Value, path: &Path<'_>) {
    for name in ["labelSelector", "namespaceSelector"] {
        meta::label_selector(errors, term.get_or_null(name), &path.child(name));
    }
    for namespace in term.list("namespaces") {
        let namespace = namespace.as_str().unwrap_or_default();
        errors.invalid_each(&path.child("namespace"), namespace, check::dns1123_label(namespace));
    }
    label_keys(errors, term, path);
    let key = term.text("topologyKey");
    if key.is_empty() {
        errors.required(&path.child("topologyKey"), "can not be empty");
    }
    errors.invalid_each(&path.child("topologyKey"), key, check::qualified_name(key));
}

/// `matchLabelKeys` and `mismatchLabelKeys`.
fn label_keys(errors: &mut Errors, term: &Value, path: &Path<'_>) {
    let matching = term.list("matchLabelKeys");
    for name in ["matchLabelKeys", "mismatchLabelKeys"] {
        let path = path.child(name);
        let keys = term.list(name);
        if !keys.is_empty() && !term.has("labelSelector") {
            errors.forbidden(&path, "must not be specified when labelSelector is not set");
        }
        for (i, key) in keys.iter().enumerate() {
            let key = key.as_str().unwrap_or_default();
            errors.invalid_each(&path.index(i), key, check::qualified_name(key));
        }
    }
    // The server itself adds one expression per key; a second of the same key is the client's.
    let mut seen: Vec<&str> = term.entries("labelSelector.matchLabels").map(|(k, _)| k.as_str()).collect();
    for expression in term.list("labelSelector.matchExpressions") {
        let key = expression.text("key");
        if let Some(i) = matching.iter().position(|k| k == key)
            && seen.contains(&key)
        {
            errors.invalid(&path.index(i), key, "exists in both matchLabelKeys and labelSelector");
        }
        seen.push(key);
    }
    for (i, key) in matching.iter().enumerate() {
        if term.list("mismatchLabelKeys").contains(key) {
            errors.invalid(
                &path.child("matchLabelKeys").index(i),
                key.clone(),
                "exists in both matchLabelKeys and mismatchLabelKeys",
            );
        }
    }
}

pub const EFFECTS: [&str; 3] = ["NoSchedule", "PreferNoSchedule", "NoExecute"];

pub fn tolerations(errors: &mut Errors, tolerations: &[Value], path: &Path<'_>) {
    for (i, toleration) in tolerations.iter().enumerate() {
        let path = path.index(i);
        let (key, operator) = (toleration.text("key"), toleration.text("operator"));
        let (value, effect) = (toleration.text("value"), toleration.text("effect"));
        if !key.is_empty() {
            errors.invalid_each(&path.child("key"), key, check::qualified_name(key));
        } else if operator != "Exists" {
            errors.invalid(
                &path.child("operator"),
                operator,
                "operator must be Exists when `key` is empty, which means \"match all values and all keys\"",
            );
        }
        if toleration.has("tolerationSeconds") && effect != "NoExecute" {
            errors.invalid(
                &path.child("effect"),
                effect,
                "effect must be 'NoExecute' when `tolerationSeconds` is set",
            );
        }
        match operator {
            "Equal" | "" => {
                let messages = check::label_value(value);
                if !messages.is_empty() {
                    errors.invalid(&path.child("operator"), value, messages.join(";"));
                }
            }
            "Exists" => {
                if !value.is_empty() {
                    errors.invalid(
                        &path.child("operator"),
                        value,
                        "value must be empty when `operator` is 'Exists'",
                    );
                }
            }
            // Upstream mentions these only when they are used; their feature gate is disabled.
            "Lt" | "Gt" => {
                let all = ["Equal", "Exists", "Lt", "Gt"];
                errors.not_supported(&path.child("operator"), operator, &all);
            }
            other => errors.not_supported(&path.child("operator"), other, &["Equal", "Exists"]),
        }
        if !effect.is_empty() {
            errors.one_of(&path.child("effect"), effect, &EFFECTS);
        }
    }
}

/// Tolerations can only be added; existing ones may change only `tolerationSeconds`.
pub fn tolerations_update(errors: &mut Errors, new: &[Value], old: &[Value], path: &Path<'_>) {
    let without_seconds = |toleration: &Value| {
        let mut toleration = toleration.clone();
        if let Some(members) = toleration.as_object_mut() {
            members.remove("tolerationSeconds");
        }
        toleration
    };
    let kept = |old: &Value| {
        let old = without_seconds(old);
        new.iter().any(|new| equality::same(&without_seconds(new), &old))
    };
    if !old.iter().all(kept) {
        errors.forbidden(path, "existing toleration can not be modified except its tolerationSeconds");
    }
}

/// The group that a pod is scheduled with.
pub fn group(errors: &mut Errors, group: &Value, path: &Path<'_>) {
    let path = path.child("podGroupName");
    match group.at("podGroupName").as_str() {
        Some(name) => errors.invalid_each(&path, name, check::dns1123_subdomain(name)),
        None => errors.invalid(&path, Value::Null, "must specify one of: `podGroupName`"),
    }
}

pub fn spread(errors: &mut Errors, constraints: &[Value], path: &Path<'_>) {
    for (i, constraint) in constraints.iter().enumerate() {
        let path = path.index(i);
        errors.positive_value(&path.child("maxSkew"), constraint.int("maxSkew"));
        let (key, action) = (constraint.text("topologyKey"), constraint.text("whenUnsatisfiable"));
        if key.is_empty() {
            errors.required(&path.child("topologyKey"), "can not be empty");
        }
        errors.one_of(&path.child("whenUnsatisfiable"), action, &["DoNotSchedule", "ScheduleAnyway"]);
        if constraints[i + 1..]
            .iter()
            .any(|c| c.text("topologyKey") == key && c.text("whenUnsatisfiable") == action)
        {
            errors.duplicate(&path.child("{topologyKey, whenUnsatisfiable}"), format!("{{{key}, {action}}}"));
        }
        if let Some(domains) = constraint.maybe_int("minDomains") {
            let path = path.child("minDomains");
            errors.positive_value(&path, domains);
            if action != "DoNotSchedule" {
                errors.invalid(
                    &path,
                    domains,
                    format!("can only use minDomains if whenUnsatisfiable=DoNotSchedule, not {action}"),
                );
            }
        }
        for name in ["nodeAffinityPolicy", "nodeTaintsPolicy"] {
            if constraint.has(name) {
                errors.one_of(&path.child(name), constraint.text(name), &["Honor", "Ignore"]);
            }
        }
        label_keys(errors, constraint, &path);
        meta::label_selector(errors, constraint.at("labelSelector"), &path.child("labelSelector"));
    }
}
