//! Preconditions of deletions. Names are reused, so a decision about an object must not hit its successor.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::{DeleteParams, Preconditions};

/// Deletes only the object with this UID.
pub(crate) fn of_uid(uid: Option<&str>) -> DeleteParams {
    DeleteParams {
        preconditions: Some(Preconditions { uid: uid.map(str::to_owned), resource_version: None }),
        ..DeleteParams::default()
    }
}

/// Deletes an object only if it has not changed since it was read.
pub(crate) fn if_unchanged(metadata: &ObjectMeta) -> DeleteParams {
    let (uid, resource_version) = (metadata.uid.clone(), metadata.resource_version.clone());
    DeleteParams { preconditions: Some(Preconditions { uid, resource_version }), ..DeleteParams::default() }
}
