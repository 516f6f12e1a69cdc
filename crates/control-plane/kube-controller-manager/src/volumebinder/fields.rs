//! Annotations and optional fields of claims and volumes. Unset text reads as empty.

use apimachinery::quantity::Quantity;
use k8s_openapi::api::core::v1::{ObjectReference, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

pub(super) const BIND_COMPLETED: &str = "pv.kubernetes.io/bind-completed";
pub(super) const BY_CONTROLLER: &str = "pv.kubernetes.io/bound-by-controller";
/// Takes precedence over `storageClassName`.
const BETA_CLASS: &str = "volume.beta.kubernetes.io/storage-class";

pub(super) fn text(field: &Option<String>) -> &str {
    field.as_deref().unwrap_or_default()
}

pub(super) fn annotation<'a>(meta: &'a ObjectMeta, key: &str) -> Option<&'a str> {
    meta.annotations.as_ref()?.get(key).map(String::as_str)
}

pub(super) fn annotate(meta: &mut ObjectMeta, key: &str, value: &str) {
    meta.annotations.get_or_insert_default().insert(key.to_owned(), value.to_owned());
}

/// `None` if the class is unset; an empty name explicitly requests no class.
pub(super) fn requested_class(claim: &PersistentVolumeClaim) -> Option<&str> {
    annotation(&claim.metadata, BETA_CLASS).or_else(|| claim.spec.as_ref()?.storage_class_name.as_deref())
}

pub(crate) fn claim_class(claim: &PersistentVolumeClaim) -> &str {
    requested_class(claim).unwrap_or_default()
}

pub(super) fn claim_phase(claim: &PersistentVolumeClaim) -> &str {
    claim.status.as_ref().map_or("", |status| text(&status.phase))
}

pub(super) fn volume_name(claim: &PersistentVolumeClaim) -> &str {
    claim.spec.as_ref().map_or("", |spec| text(&spec.volume_name))
}

pub(super) fn requested_bytes(claim: &PersistentVolumeClaim) -> Option<i64> {
    let requests = claim.spec.as_ref()?.resources.as_ref()?.requests.as_ref()?;
    Some(Quantity::parse(&requests.get("storage")?.0).ok()?.value())
}

pub(super) fn capacity_bytes(volume: &PersistentVolume) -> Option<i64> {
    let capacity = volume.spec.as_ref()?.capacity.as_ref()?;
    Some(Quantity::parse(&capacity.get("storage")?.0).ok()?.value())
}

pub(super) fn volume_class(volume: &PersistentVolume) -> &str {
    let field = volume.spec.as_ref().map_or("", |spec| text(&spec.storage_class_name));
    annotation(&volume.metadata, BETA_CLASS).unwrap_or(field)
}

pub(super) fn reclaim_policy(volume: &PersistentVolume) -> &str {
    volume.spec.as_ref().map_or("", |spec| text(&spec.persistent_volume_reclaim_policy))
}

pub(super) fn volume_phase(volume: &PersistentVolume) -> &str {
    volume.status.as_ref().map_or("", |status| text(&status.phase))
}

pub(super) fn claim_ref(volume: &PersistentVolume) -> Option<&ObjectReference> {
    volume.spec.as_ref()?.claim_ref.as_ref()
}

/// Empty if the volume is free, or reserved by name only.
pub(super) fn claim_uid(volume: &PersistentVolume) -> &str {
    claim_ref(volume).map_or("", |claim| text(&claim.uid))
}

/// `namespace/name` of the volume's claim.
pub(super) fn claim_key(volume: &PersistentVolume) -> Option<String> {
    claim_ref(volume).map(|claim| format!("{}/{}", text(&claim.namespace), text(&claim.name)))
}
