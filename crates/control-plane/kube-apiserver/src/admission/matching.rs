//! Which requests a webhook or policy applies to: rules, namespace and object selectors.

use apimachinery::selector::{LabelSelector, ParseError};
use apimachinery::status::Status;
use serde_json::Value;

use super::{Context, items};
use crate::interfaces::{AdmissionRequest, AdmissionTarget, Operation, Presented};

pub fn operation_name(operation: Operation) -> &'static str {
    match operation {
        Operation::Create => "CREATE",
        Operation::Update => "UPDATE",
        Operation::Delete => "DELETE",
        Operation::Connect => "CONNECT",
    }
}

/// Whether the request is a token or access review. A rule that refused them would stop other components from checking
/// their callers.
pub fn is_review(request: &AdmissionRequest<'_>) -> bool {
    api::admissionregistration_v1::is_review(request.group, request.resource)
}

/// Admission configuration objects are exempt from stored webhooks and policies; otherwise a broken one could not be
/// repaired. Those from files do apply to them.
pub fn is_exempt(group: &str, resource: &str) -> bool {
    group == "admissionregistration.k8s.io"
        && matches!(
            resource,
            "validatingwebhookconfigurations"
                | "mutatingwebhookconfigurations"
                | "validatingadmissionpolicies"
                | "validatingadmissionpolicybindings"
                | "mutatingadmissionpolicies"
                | "mutatingadmissionpolicybindings"
        )
}

fn lists(rule: &Value, field: &str, item: &str) -> bool {
    items(rule, field).any(|v| v == "*" || v == item)
}

fn lists_resource(rule: &Value, resource: &str, subresource: &str) -> bool {
    items(rule, "resources").filter_map(Value::as_str).any(|pattern| {
        let (main, sub) = pattern.split_once('/').unwrap_or((pattern, ""));
        (main == "*" || main == resource) && (sub == "*" || sub == subresource)
    })
}

/// False only if [`presented`] finds the rule to match no such write, in any version, scope and name.
pub fn may_match(rule: &Value, target: &AdmissionTarget<'_>) -> bool {
    let lists_equivalent_group = || {
        let others = target.versions.others(target.group, target.version, target.resource);
        others.iter().any(|(group, _)| lists(rule, "apiGroups", group))
    };
    lists(rule, "operations", operation_name(target.operation))
        && lists_resource(rule, target.resource, target.subresource)
        && (lists(rule, "apiGroups", target.group) || lists_equivalent_group())
}

/// Whether a rule (a `RuleWithOperations`) matches the request in this version.
pub fn rule_matches(rule: &Value, request: &AdmissionRequest<'_>, group: &str, version: &str) -> bool {
    let of_namespace = request.group.is_empty() && request.resource == "namespaces";
    let scope = match rule["scope"].as_str() {
        Some("Namespaced") => !of_namespace && !request.namespace.is_empty(),
        Some("Cluster") => of_namespace || request.namespace.is_empty(),
        _ => true,
    };
    let names = items(rule, "resourceNames");
    let named = names.len() == 0 || items(rule, "resourceNames").any(|n| n == request.name);
    scope
        && named
        && lists_resource(rule, request.resource, request.subresource)
        && lists(rule, "operations", operation_name(request.operation))
        && lists(rule, "apiGroups", group)
        && lists(rule, "apiVersions", version)
}

/// The version in which the first matching rule expects the request. With the policy `Equivalent` (the default) a rule
/// on another served version of the resource matches too.
pub fn presented(rules: &Value, match_policy: &Value, request: &AdmissionRequest<'_>) -> Option<Presented> {
    let rules = rules.as_array()?;
    if !rules.iter().any(|rule| lists_resource(rule, request.resource, request.subresource)) {
        return None;
    }

    let as_of = |group: &str, version: &str| Presented {
        group: group.to_owned(),
        version: version.to_owned(),
        resource: request.resource.to_owned(),
        kind: request.kind.to_owned(),
    };
    if rules.iter().any(|r| rule_matches(r, request, request.group, request.version)) {
        return Some(as_of(request.group, request.version));
    }
    if match_policy == "Exact" {
        return None;
    }
    let others = request.versions.others(request.group, request.version, request.resource);
    rules.iter().find_map(|rule| {
        let (group, version) = others.iter().find(|(g, v)| rule_matches(rule, request, g, v))?;
        Some(as_of(group, version))
    })
}

/// Why it is not known whether a selector matches.
#[derive(Debug, thiserror::Error)]
pub enum SelectorError {
    #[error(transparent)]
    Invalid(ParseError),
    /// The request's namespace cannot be read.
    #[error(transparent)]
    Namespace(Status),
}

/// Whether the namespace selector matches the request.
pub fn namespace_matches(
    context: &Context,
    selector: &Value,
    request: &AdmissionRequest<'_>,
) -> Result<bool, SelectorError> {
    if selector.as_object().is_none_or(serde_json::Map::is_empty) {
        return Ok(true);
    }
    let selector = LabelSelector::from_value(selector).map_err(SelectorError::Invalid)?;
    if request.group.is_empty() && request.resource == "namespaces" {
        let object = match request.operation {
            Operation::Create | Operation::Update if request.subresource.is_empty() => &*request.object,
            _ => request.old_object.unwrap_or(&Value::Null),
        };
        return Ok(selector.matches_map(&object["metadata"]["labels"]));
    }
    if request.namespace.is_empty() {
        return Ok(true);
    }
    let namespace = super::namespaces::of(context, request).map_err(SelectorError::Namespace)?;
    Ok(selector.matches(&namespace.attributes))
}

/// Whether the object selector selects the new or the old object.
pub fn object_matches(selector: &Value, request: &AdmissionRequest<'_>) -> Result<bool, SelectorError> {
    if selector.as_object().is_none_or(serde_json::Map::is_empty) {
        return Ok(true);
    }
    let selector = LabelSelector::from_value(selector).map_err(SelectorError::Invalid)?;
    let selects = |v: &Value| v["metadata"].is_object() && selector.matches_map(&v["metadata"]["labels"]);
    Ok(selects(request.object) || request.old_object.is_some_and(selects))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admission::testing::Request;
    use serde_json::json;

    #[test]
    fn rules_match_request_attributes() {
        let pod = json!({"kind": "Pod", "metadata": {"namespace": "a", "name": "p"}});
        let namespace = json!({"kind": "Namespace", "metadata": {"name": "n"}});
        let rule = |operations: &str, groups: &str, versions: &str, resources: &str, scope: &str| {
            json!({"operations": [operations], "apiGroups": [groups], "apiVersions": [versions],
                   "resources": [resources], "scope": scope})
        };
        for (rule, resource, object, want) in [
            (rule("CREATE", "", "v1", "pods", "*"), "pods", &pod, true),
            (rule("*", "*", "*", "*", "*"), "pods", &pod, true),
            (rule("*", "*", "*", "*/*", "*"), "pods", &pod, true),
            (rule("*", "*", "*", "pods/status", "*"), "pods", &pod, false),
            (rule("UPDATE", "", "v1", "pods", "*"), "pods", &pod, false),
            (rule("CREATE", "apps", "v1", "pods", "*"), "pods", &pod, false),
            (rule("CREATE", "", "v1", "pods", "Cluster"), "pods", &pod, false),
            (rule("CREATE", "", "v1", "pods", "Namespaced"), "pods", &pod, true),
            (rule("CREATE", "", "v1", "*", "Namespaced"), "namespaces", &namespace, false),
            (rule("CREATE", "", "v1", "*", "Cluster"), "namespaces", &namespace, true),
        ] {
            let mut request = Request::create("", resource, object.clone());
            assert_eq!(request.with(|r| rule_matches(&rule, r, r.group, "v1")), want, "{rule}");
        }
    }

    #[test]
    fn only_another_operation_resource_or_group_rules_out_a_match() {
        for (operation, group, listed, resource, subresource, want) in [
            ("UPDATE", "", "pods/status", "pods", "status", true),
            ("*", "*", "*/*", "pods", "status", true),
            ("UPDATE", "", "*/status", "pods", "status", true),
            ("UPDATE", "", "pods/*", "pods", "", true),
            ("UPDATE", "events.k8s.io", "events", "events", "", true),
            ("*", "*", "*", "pods", "status", false),
            ("UPDATE", "", "pods", "pods", "status", false),
            ("CREATE", "", "pods/status", "pods", "status", false),
            ("UPDATE", "apps", "*/status", "pods", "status", false),
        ] {
            let rule = json!({"operations": [operation], "apiGroups": [group], "apiVersions": ["v9"],
                "resources": [listed], "resourceNames": ["other"], "scope": "Cluster"});
            let target = AdmissionTarget {
                versions: &crate::admission::versions::VersionsOf::default(),
                operation: Operation::Update,
                group: "",
                version: "v1",
                resource,
                subresource,
            };
            assert_eq!(may_match(&rule, &target), want, "{rule}");
        }
    }

    #[test]
    fn object_selectors_match_labels() {
        let object = json!({"metadata": {"name": "p", "labels": {"a": "b"}}});
        for (selector, want) in [
            (json!({}), true),
            (Value::Null, true),
            (json!({"matchLabels": {"a": "b"}}), true),
            (json!({"matchLabels": {"a": "c"}}), false),
            (json!({"matchExpressions": [{"key": "x", "operator": "DoesNotExist"}]}), true),
        ] {
            let mut request = Request::create("", "pods", object.clone());
            assert_eq!(request.with(|r| object_matches(&selector, r)).unwrap(), want, "{selector}");
        }
    }
}
