//! Makes the annotation immutable by which a pod asks for devices, limits and networks, in both of its spellings.
//!
//! Policies judge that access when the pod is created, but the kubelet reads the annotation whenever it starts a
//! container. This is not a plugin, and cannot be disabled.

use api::value::Read;
use apimachinery::status::Status;
use pod_options::{ANNOTATION, EARLIER_ANNOTATION, Options};
use serde_json::Value;

use super::refuse;
use crate::interfaces::{AdmissionRequest, Operation};

fn annotation<'a>(object: &'a Value, key: &str) -> Option<&'a Value> {
    object.at("metadata.annotations").get(key)
}

/// Refuses a new pod whose options are invalid, and any change of them.
pub(super) fn check(request: &AdmissionRequest<'_>) -> Result<(), Status> {
    check_new_pod(request)?;
    check_unchanged(request)
}

fn check_new_pod(request: &AdmissionRequest<'_>) -> Result<(), Status> {
    let target = (request.operation, request.group, request.resource, request.subresource);
    if !matches!(target, (Operation::Create, "", "pods", ""))
        || annotation(request.object, ANNOTATION).is_none()
    {
        return Ok(());
    }

    let options = Options::read(|key| annotation(request.object, key)?.as_str());
    options.map(drop).map_err(|error| refuse(request, error.to_string()))
}

fn check_unchanged(request: &AdmissionRequest<'_>) -> Result<(), Status> {
    let is_changed =
        |key: &str| match (request.operation, request.group, request.resource, request.subresource) {
            (Operation::Update, "", "pods", _) => {
                annotation(request.object, key) != request.old_object.and_then(|old| annotation(old, key))
            }
            // A Binding's annotations are copied to its pod.
            (Operation::Create, "", "pods", "binding") | (Operation::Create, "", "bindings", _) => {
                annotation(request.object, key).is_some()
            }
            _ => false,
        };

    match [ANNOTATION, EARLIER_ANNOTATION].into_iter().find(|key| is_changed(key)) {
        Some(key) => {
            Err(refuse(request, format!("the annotation {key} can be set only when a pod is created")))
        }
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::admission::testing::Request;

    fn annotated(key: &str, text: Option<&str>) -> Value {
        text.map_or(json!({}), |text| json!({"metadata": {"annotations": {key: text}}}))
    }

    #[test]
    fn no_update_of_a_pod_adds_changes_or_removes_its_options() {
        let values = [None, Some("a"), Some("b")];
        for (key, subresource) in [
            (ANNOTATION, ""),
            (ANNOTATION, "status"),
            (EARLIER_ANNOTATION, ""),
            (EARLIER_ANNOTATION, "status"),
        ] {
            for (old, new) in values.into_iter().flat_map(|old| values.map(|new| (old, new))) {
                let mut request = Request::create("", "pods", annotated(key, new));
                request.operation = Operation::Update;
                request.subresource = subresource;
                request.old = Some(annotated(key, old));

                assert_eq!(
                    request.with(|r| check(r)).is_ok(),
                    old == new,
                    "{key} {subresource} {old:?} {new:?}"
                );
            }
        }
    }

    #[test]
    fn a_new_pod_may_have_options_and_a_binding_may_not() {
        for (resource, subresource, text, is_allowed) in [
            ("pods", "", Some("{}"), true),
            ("pods", "binding", None, true),
            ("pods", "binding", Some("a"), false),
            ("bindings", "", Some("a"), false),
        ] {
            for key in [ANNOTATION, EARLIER_ANNOTATION] {
                let mut request = Request::create("", resource, annotated(key, text));
                request.subresource = subresource;

                assert_eq!(request.with(|r| check(r)).is_ok(), is_allowed, "{key} {resource} {subresource}");
            }
        }
    }

    #[test]
    fn a_new_pods_options_must_be_valid_and_agree_with_their_other_spelling() {
        const LIMIT: &str = r#"{"pidsLimit":5}"#;
        for (given, is_allowed) in [
            (json!({ANNOTATION: LIMIT}), true),
            (json!({EARLIER_ANNOTATION: LIMIT}), true),
            (json!({ANNOTATION: LIMIT, EARLIER_ANNOTATION: LIMIT}), true),
            (json!({ANNOTATION: LIMIT, EARLIER_ANNOTATION: "{}"}), false),
            (json!({ANNOTATION: r#"{"pidLimit":5}"#}), false),
        ] {
            let mut request = Request::create("", "pods", json!({"metadata": {"annotations": given}}));

            assert_eq!(request.with(|r| check(r)).is_ok(), is_allowed, "{given}");
        }
    }
}
