//! Rewrites stored objects for a copy of their namespace. Pure.

use serde_json::Value;

use super::clean::release_allocations;
use crate::helm;
use crate::object::{
    CLAIM, HELM_NAMESPACE, LAST_APPLIED, NAMESPACE, SERVICE, VOLUME, annotation, has_reported_status,
    is_custom, kind, remove,
};

/// Moves stored objects, and their Namespace if it is among them, from one namespace to another.
///
/// Helm's records of releases are dropped: they name the original's objects, which `helm uninstall` in the copy would
/// delete. `helm upgrade --install` adopts the copied objects. The caller gives the claims volumes of their own.
pub fn move_to_namespace(objects: &mut Vec<Value>, from: &str, to: &str) {
    if from == to {
        return;
    }
    objects.retain(|object| !helm::is_record(object));

    for object in objects {
        rename(object, from, to);
        detach_from_operator(object);

        let applied =
            annotation(object, LAST_APPLIED).and_then(|json| serde_json::from_str::<Value>(json).ok());
        if let Some(mut applied) = applied {
            rename(&mut applied, from, to);
            object["metadata"]["annotations"][LAST_APPLIED] = format!("{applied}\n").into();
        }
    }
}

/// Detaches an object in the copy of a namespace from the original's operator state. A custom resource loses a status
/// that was written through the subresource, which may name things that the original has outside the cluster. A claim
/// loses its custom owners, so that the copy's operator can adopt it.
fn detach_from_operator(object: &mut Value) {
    if is_custom(object) && has_reported_status(object) {
        remove(object, "", &["status"]);
    }
    if kind(object) == CLAIM
        && let Some(Value::Array(owners)) = object.pointer_mut("/metadata/ownerReferences")
    {
        owners.retain(|owner| !is_custom(owner));
    }
}

fn rename(object: &mut Value, from: &str, to: &str) {
    let replace = |field: Option<&mut Value>| {
        if let Some(field) = field.filter(|field| **field == from) {
            *field = to.into();
        }
    };

    replace(object.pointer_mut("/metadata/namespace"));
    replace(object.pointer_mut("/metadata/annotations").and_then(|all| all.get_mut(HELM_NAMESPACE)));
    match kind(object) {
        NAMESPACE => replace(object.pointer_mut("/metadata/name")),
        VOLUME => replace(object.pointer_mut("/spec/claimRef/namespace")),
        SERVICE => release_allocations(object),
        ("rbac.authorization.k8s.io", "RoleBinding") => {
            for subject in object.get_mut("subjects").and_then(Value::as_array_mut).into_iter().flatten() {
                replace(subject.get_mut("namespace"));
            }
        }
        _ => {}
    }
}
