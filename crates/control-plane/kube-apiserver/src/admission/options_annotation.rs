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

/// Copies a new pod's options annotation to its earlier name, `compose.isopod.io/extras`. Kubelets of Isopod 0.4.0 read
/// only that name, and would start the pod without its options. Administrators' policies may also know only that name.
pub(super) fn add_earlier_spelling(request: &mut AdmissionRequest<'_>) -> Result<(), Status> {
    let target = (request.operation, request.group, request.resource, request.subresource);
    if !matches!(target, (Operation::Create, "", "pods", "")) {
        return Ok(());
    }
    let Some(text) = annotation(request.object, ANNOTATION).cloned() else { return Ok(()) };

    if let Err(error) = Options::read(|key| annotation(request.object, key)?.as_str()) {
        return Err(refuse(request, error.to_string()));
    }
    request.object["metadata"]["annotations"][EARLIER_ANNOTATION] = text;
    Ok(())
}

pub(super) fn check(request: &AdmissionRequest<'_>) -> Result<(), Status> {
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
            ("pods", "", Some("a"), true),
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
    fn a_new_pod_gets_valid_options_in_the_spelling_of_earlier_kubelets_too() {
        const LIMIT: &str = r#"{"pidsLimit":5}"#;
        for (given, expected) in [
            (json!({ANNOTATION: LIMIT}), Some(json!({ANNOTATION: LIMIT, EARLIER_ANNOTATION: LIMIT}))),
            (json!({EARLIER_ANNOTATION: LIMIT}), Some(json!({EARLIER_ANNOTATION: LIMIT}))),
            (json!({ANNOTATION: LIMIT, EARLIER_ANNOTATION: "{}"}), None),
            (json!({ANNOTATION: r#"{"pidLimit":5}"#}), None),
        ] {
            let mut request = Request::create("", "pods", json!({"metadata": {"annotations": given}}));

            let outcome = request
                .with(|r| add_earlier_spelling(r).map(|()| r.object["metadata"]["annotations"].clone()));
            assert_eq!(outcome.ok(), expected, "{given}");
        }
    }
}
