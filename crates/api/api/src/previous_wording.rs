//! The wording of validation errors in v1.36, for a server that emulates that version. It changes no verdict.

use apimachinery::status::{FieldError, FieldErrorKind};
use serde_json::Value;

use crate::check::{Errors, IMMUTABLE, Report};
use crate::path::Path;

const STATEFUL_SET_IS_IMMUTABLE: &str = "updates to statefulset spec for fields other than 'replicas', 'ordinals', \
    'template', 'updateStrategy', 'revisionHistoryLimit', 'persistentVolumeClaimRetentionPolicy' and 'minReadySeconds' \
    are forbidden";

/// Rewords the `errors` of `object`, which is of the kind `kind`.
pub fn reword(errors: Errors, kind: &str, object: &Value) -> Errors {
    let mut reworded = Errors::new();
    for error in errors {
        if kind == "StatefulSet" && error.path.starts_with("spec.") && error.detail == IMMUTABLE {
            if !reworded.iter().any(|known| known.detail == STATEFUL_SET_IS_IMMUTABLE) {
                reworded.forbidden(&Path::new("spec"), STATEFUL_SET_IS_IMMUTABLE);
            }
        } else {
            reworded.push(reword_one(error, kind, object));
        }
    }
    reworded
}

fn reword_one(mut error: FieldError, kind: &str, object: &Value) -> FieldError {
    let path = error.path.clone();
    let indexed = path.strip_prefix("metadata.ownerReferences[").and_then(|rest| rest.split_once(']'));

    if let Some((_, field)) = indexed {
        error.path = format!("metadata.ownerReferences{field}");
        error.kind = FieldErrorKind::Invalid;
        error.bad_value.get_or_insert_with(|| "".into());
        if field == ".apiVersion" {
            error.detail = "version must not be empty".to_owned();
        }
    } else if kind == "Node" && path == "spec.providerID" {
        error.kind = FieldErrorKind::Forbidden;
        error.bad_value = None;
        error.detail = "node updates may not change providerID except from \"\" to valid".to_owned();
    } else if kind.ends_with("RoleBinding") && path == "roleRef" && error.detail == IMMUTABLE {
        error.detail = "cannot change roleRef".to_owned();
    } else if error.kind == FieldErrorKind::Duplicate && is_condition(&path) {
        error.path.push_str(".type");
    } else if error.kind == FieldErrorKind::Required
        && error.detail.is_empty()
        && kind != "CertificateSigningRequest"
        && path.strip_suffix(".status").is_some_and(is_condition)
    {
        error.kind = FieldErrorKind::NotSupported;
        error.bad_value = Some("".into());
        error.detail = r#"supported values: "False", "True", "Unknown""#.to_owned();
    } else if let Some(spec) = path.strip_suffix(".shareProcessNamespace")
        && error.kind == FieldErrorKind::Invalid
        && error.detail.contains("HostPID")
    {
        error.path = format!("{spec}.securityContext.shareProcessNamespace");
    } else if let Some(port) = path.strip_suffix(".endPort")
        && error.detail.ends_with("`port`")
    {
        let pointer = format!("/{}/port", port.replace(']', "").replace(['.', '['], "/"));
        error.bad_value = object.pointer(&pointer).cloned();
    }
    error
}

/// Whether a path leads to one of an object's conditions, and not into it.
fn is_condition(path: &str) -> bool {
    path.starts_with("status.conditions[") && path.ends_with(']')
}
