//! Makes the annotation immutable by which a pod of `isopod compose` asks for devices and networks.
//!
//! Policies judge that access when the pod is created, but the kubelet reads the annotation whenever it starts a
//! container. This is not a plugin, and cannot be disabled.

use api::value::Read;
use apimachinery::status::Status;
use serde_json::Value;

use super::refuse;
use crate::interfaces::{AdmissionRequest, Operation};

/// The same as `compose_pod::EXTRAS`. Stored pods hold this name, so it never changes.
const EXTRAS: &str = "compose.isopod.io/extras";

fn extras(object: &Value) -> Option<&Value> {
    object.at("metadata.annotations").get(EXTRAS)
}

pub(super) fn check(request: &AdmissionRequest<'_>) -> Result<(), Status> {
    let is_changed = match (request.operation, request.group, request.resource, request.subresource) {
        (Operation::Update, "", "pods", _) => extras(request.object) != request.old_object.and_then(extras),
        // A Binding's annotations are copied to its pod.
        (Operation::Create, "", "pods", "binding") | (Operation::Create, "", "bindings", _) => {
            extras(request.object).is_some()
        }
        _ => false,
    };

    if is_changed {
        return Err(refuse(
            request,
            format!("the annotation {EXTRAS} can be set only when a pod is created"),
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::admission::testing::Request;

    fn annotated(text: Option<&str>) -> Value {
        text.map_or(json!({}), |text| json!({"metadata": {"annotations": {EXTRAS: text}}}))
    }

    #[test]
    fn no_update_of_a_pod_adds_changes_or_removes_its_extras() {
        let values = [None, Some("a"), Some("b")];
        for subresource in ["", "status"] {
            for (old, new) in values.into_iter().flat_map(|old| values.map(|new| (old, new))) {
                let mut request = Request::create("", "pods", annotated(new));
                request.operation = Operation::Update;
                request.subresource = subresource;
                request.old = Some(annotated(old));

                assert_eq!(request.with(|r| check(r)).is_ok(), old == new, "{subresource} {old:?} {new:?}");
            }
        }
    }

    #[test]
    fn a_new_pod_may_have_extras_and_a_binding_may_not() {
        for (resource, subresource, text, is_allowed) in [
            ("pods", "", Some("a"), true),
            ("pods", "binding", None, true),
            ("pods", "binding", Some("a"), false),
            ("bindings", "", Some("a"), false),
        ] {
            let mut request = Request::create("", resource, annotated(text));
            request.subresource = subresource;

            assert_eq!(request.with(|r| check(r)).is_ok(), is_allowed, "{resource} {subresource}");
        }
    }
}
