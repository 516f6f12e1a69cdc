//! Turns `persistentVolumeClaimRetentionPolicy` into owner references, so that the garbage collector deletes a claim
//! with its set or with its pod. Pure.

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;

use super::plan;
use crate::support::ownership::Owner;
use crate::support::pods;

/// The owners that a claim should have.
pub(super) struct Retention {
    pub(super) owners: Vec<OwnerReference>,
    /// The policy cannot apply, because the claim has another controller.
    pub(super) conflict: bool,
}

/// Whether claims are deleted with the set, and when it is scaled down.
fn deletes(set: &StatefulSet) -> (bool, bool) {
    let policy = set.spec.persistent_volume_claim_retention_policy.as_ref();
    let deletes = |action: &Option<String>| action.as_deref() == Some("Delete");
    policy.map_or((false, false), |p| (deletes(&p.when_deleted), deletes(&p.when_scaled)))
}

fn names(reference: &OwnerReference, owner: &Owner) -> bool {
    reference.api_version == owner.api_version && reference.kind == owner.kind && reference.name == owner.name
}

fn names_predecessor(reference: &OwnerReference, owner: &Owner) -> bool {
    names(reference, owner) && reference.uid != owner.uid
}

/// Whether a claim is about to be collected with the earlier pod of a new pod's name.
pub(super) fn goes_with_earlier_pod(set: &StatefulSet, pod: &Pod, owners: &[OwnerReference]) -> bool {
    deletes(set).1 && owners.iter().any(|reference| names_predecessor(reference, &Owner::of(pod)))
}

/// `present` are the owners of one of the pod's claims.
pub(super) fn retention(set: &StatefulSet, pod: &Pod, present: &[OwnerReference]) -> Retention {
    let (with_set, with_pod) = deletes(set);
    let surplus = !plan::is_wanted(set, pods::name(pod));
    let (set, pod) = (Owner::of(set), Owner::of(pod));
    if present.iter().any(|r| names_predecessor(r, &set) || names_predecessor(r, &pod)) {
        return Retention { owners: present.to_vec(), conflict: false };
    }
    let others = || present.iter().filter(|r| !names(r, &set) && !names(r, &pod));
    let conflict = (with_set || with_pod) && others().any(|r| r.controller == Some(true));
    let wanted = match (with_pod && surplus, with_set) {
        _ if conflict => None,
        (true, _) => Some(pod.reference()),
        (false, true) => Some(set.reference()),
        (false, false) => None,
    };
    let mut owners: Vec<OwnerReference> = others().cloned().chain(wanted).collect();
    // Their order is no reason for a write.
    if owners.len() == present.len() && owners.iter().all(|owner| present.contains(owner)) {
        owners = present.to_vec();
    }
    Retention { owners, conflict }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_claim_is_owned_by_what_it_is_to_be_deleted_with() {
        // The first part of a UID is its kind.
        let reference = |uid: &&str| {
            let (api_version, kind, name) = match uid.split('-').next() {
                Some("set") => ("apps/v1", "StatefulSet", "db"),
                Some("pod") => ("v1", "Pod", "db-1"),
                _ => ("example.com/v1", "Backup", "b"),
            };
            apimachinery::object::typed(
                &json!({"apiVersion": api_version, "kind": kind, "name": name, "uid": uid,
                "controller": *uid != "user"}),
            )
            .unwrap()
        };
        for (deleted, scaled, replicas, present, want) in [
            ("Retain", "Retain", 1, &[][..], &[][..]),
            ("Retain", "Retain", 2, &["set", "user"], &["user"]),
            ("Delete", "Retain", 2, &["user"], &["user", "set"]),
            ("Delete", "Retain", 1, &[], &["set"]),
            ("Retain", "Delete", 2, &[], &[]),
            ("Retain", "Delete", 1, &[], &["pod"]),
            ("Delete", "Delete", 1, &["set"], &["pod"]),
            // Scaled up again before the pod was gone.
            ("Delete", "Delete", 2, &["pod"], &["set"]),
            ("Delete", "Delete", 1, &["operator"], &["operator"]),
            ("Delete", "Delete", 2, &["set-earlier"], &["set-earlier"]),
            ("Retain", "Delete", 2, &["pod-earlier"], &["pod-earlier"]),
        ] {
            let set = json!({"metadata": {"name": "db", "uid": "set"}, "spec": {"replicas": replicas, "selector": {},
                "template": {}, "persistentVolumeClaimRetentionPolicy": {"whenDeleted": deleted, "whenScaled": scaled}}});
            let set = apimachinery::object::typed(&set).unwrap();
            let pod =
                apimachinery::object::typed(&json!({"metadata": {"name": "db-1", "uid": "pod"}})).unwrap();
            let owners: Vec<OwnerReference> = present.iter().map(reference).collect();
            let got = retention(&set, &pod, &owners);
            let uids: Vec<&str> = got.owners.iter().map(|owner| owner.uid.as_str()).collect();
            assert_eq!(uids, want, "{deleted} {scaled} {replicas} {present:?}");
            assert_eq!(got.conflict, present == ["operator"]);
            assert_eq!(goes_with_earlier_pod(&set, &pod, &owners), present == ["pod-earlier"]);
        }
    }
}
