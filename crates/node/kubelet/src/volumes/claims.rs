//! Finds the persistent volume behind a pod's claim, and checks that the pod may use it.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use client::Client;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod, Volume};
use parking_lot::Mutex;
use pod_rules::placement::{NodeView, term_matches};
use volume_copy::awaited;
use volume_copy::mounted::{HOLDER, RESTORING, awaited_path};

use super::failure::{ClaimError, SetupError};
use super::setup::Setup;
use crate::model::pods::PodHandle;
use crate::model::spec;

const GID_ANNOTATION: &str = "pv.beta.kubernetes.io/gid";

pub struct BoundClaim {
    pub claim: PersistentVolumeClaim,
    pub volume: PersistentVolume,
}

impl BoundClaim {
    /// The group that containers must be in to use the volume.
    pub fn group(&self) -> Option<u32> {
        annotation(&self.volume, GID_ANNOTATION)?.parse().ok()
    }

    /// Refuses a volume of other nodes: its path may be another disk here. Without a sandbox only, so that a changed
    /// label does not stop a pod that has the volume.
    pub(super) async fn check_node(&self, setup: &Setup<'_>) -> Result<(), SetupError> {
        let required =
            self.volume.spec.as_ref().and_then(|spec| spec.node_affinity.as_ref()?.required.as_ref());
        let Some(required) = required.filter(|_| setup.handle.observed().current().is_none()) else {
            return Ok(());
        };
        let name = &setup.deps.node.name;
        let node =
            setup.deps.client.all::<Node>().get(name).await.map_err(|e| SetupError::FetchNode(e.into()))?;
        let labels = &node.metadata.labels.unwrap_or_default();
        match required.node_selector_terms.iter().any(|term| term_matches(term, NodeView { name, labels })) {
            true => Ok(()),
            false => Err(SetupError::WrongNode),
        }
    }

    /// Refuses a volume whose files a restore has yet to check or to write.
    pub(super) fn check_not_restoring(&self, setup: &Setup<'_>) -> Result<(), SetupError> {
        let is_marked =
            self.claim.metadata.annotations.as_ref().is_some_and(|all| all.contains_key(RESTORING));
        let path = awaited_path(self.volume.metadata.name.as_deref().unwrap_or_default());
        let is_held = is_marked || awaited::check_holds(&setup.deps.awaited_paths_dir, &path).is_err();

        if is_held && !is_holder(setup.pod) { Err(SetupError::Restoring) } else { Ok(()) }
    }

    /// Refuses a volume for one pod only that another pod of this node has, and otherwise reserves it.
    pub(super) fn reserve(&self, setup: &Setup<'_>) -> Result<(), SetupError> {
        let modes = self.volume.spec.as_ref().and_then(|spec| spec.access_modes.as_deref());
        if !matches!(modes, Some([only]) if only == "ReadWriteOncePod") {
            return Ok(());
        }
        let (namespace, uid) = (spec::namespace(setup.pod), spec::uid(setup.pod));
        let claim = self.claim.metadata.name.as_deref().unwrap_or_default();
        let has_sandbox = |handle: &PodHandle| handle.observed().current().is_some();
        // A pod with a sandbox has its volumes, perhaps from an earlier kubelet.
        let is_in_use = setup.deps.pods.list().iter().any(|other| {
            other.namespace == namespace
                && other.uid != uid
                && has_sandbox(other)
                && other.decode().is_some_and(|pod| uses_claim(&pod, claim))
        });
        let name = self.volume.metadata.name.clone().unwrap_or_default();
        let mut users = setup.deps.sole_users.0.lock();
        users.retain(|_, user| user.upgrade().is_some_and(|user| !user.cleaned.is_cancelled()));
        let is_reserved = users.get(&name).and_then(Weak::upgrade).is_some_and(|user| user.uid != uid);
        if is_in_use || is_reserved && !has_sandbox(setup.handle) {
            return Err(SetupError::InUse);
        }
        users.insert(name, Arc::downgrade(setup.handle));
        Ok(())
    }
}

/// The pod of each ReadWriteOncePod volume, by the volume's name, from its first setup until the pod is cleaned up.
#[derive(Default)]
pub struct SoleUsers(Mutex<HashMap<String, Weak<PodHandle>>>);

/// Whether the pod only keeps a volume mounted for a backup or restore.
pub fn is_holder(pod: &Pod) -> bool {
    pod.metadata.labels.as_ref().is_some_and(|labels| labels.contains_key(HOLDER))
}

pub fn is_block(volume: &PersistentVolume) -> bool {
    volume.spec.as_ref().and_then(|spec| spec.volume_mode.as_deref()) == Some("Block")
}

/// The claim and persistent volume behind `source`, if it refers to a claim.
/// Boxed, because it is part of every setup's future.
pub async fn resolve(
    client: &Client,
    pod: &Pod,
    source: &Volume,
) -> Result<Option<Box<BoundClaim>>, ClaimError> {
    let ephemeral = source.ephemeral.is_some();
    // Whoever may mount host paths can reach the directories of this node's volumes anyway.
    let borrowed = source.host_path.as_ref().and_then(|host| pod_options::claim_at(&host.path));
    let name = &match (&source.persistent_volume_claim, borrowed) {
        (Some(claim), _) => claim.claim_name.clone(),
        (None, Some((_, claim))) => claim.to_owned(),
        (None, None) if ephemeral => format!("{}-{}", spec::name(pod), source.name),
        (None, None) => return Ok(None),
    };
    let namespace = borrowed.map_or(spec::namespace(pod), |(namespace, _)| namespace);
    let shown = || format!("{namespace}/{name}");
    let api_error = |e: kube::Error| ClaimError::Fetch { claim: shown(), error: e.into() };
    let claim: PersistentVolumeClaim = client.namespaced(namespace).get(name).await.map_err(api_error)?;
    if ephemeral && !is_controlled_by(&claim, spec::uid(pod)) {
        let pod = format!("{namespace}/{}", spec::name(pod));
        return Err(ClaimError::NotOwner { claim: shown(), pod });
    }
    let bound = claim.status.as_ref().and_then(|s| s.phase.as_deref()) == Some("Bound");
    let volume = claim.spec.as_ref().and_then(|s| s.volume_name.clone()).filter(|v| !v.is_empty());
    let Some(volume) = volume.filter(|_| bound) else {
        return Err(ClaimError::NotBound(shown()));
    };
    let volume: PersistentVolume = client.all().get(&volume).await.map_err(api_error)?;
    if is_being_released(&claim) {
        return Err(ClaimError::Deleted(shown()));
    }
    check_binding(&claim, &volume)?;
    if borrowed.is_some() && !super::local_path::is_provisioned(&volume) {
        return Err(ClaimError::NotShareable(shown()));
    }

    check_mode(pod, &source.name, is_block(&volume))?;
    Ok(Some(Box::new(BoundClaim { claim, volume })))
}

/// Whether a claim is deleted and no longer waits for its pods, so that its volume may be deleted under a new one.
fn is_being_released(claim: &PersistentVolumeClaim) -> bool {
    let mut finalizers = claim.metadata.finalizers.iter().flatten();
    claim.metadata.deletion_timestamp.is_some()
        && !finalizers.any(|name| name == "kubernetes.io/pvc-protection")
}

/// Anybody may name a volume in a claim; the volume's own reference says whose it is.
fn check_binding(claim: &PersistentVolumeClaim, volume: &PersistentVolume) -> Result<(), ClaimError> {
    let owner = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref()?.uid.as_ref());
    if owner.is_some() && owner == claim.metadata.uid.as_ref() {
        return Ok(());
    }
    let [volume, claim] =
        [&volume.metadata, &claim.metadata].map(|meta| meta.name.clone().unwrap_or_default());
    Err(ClaimError::BoundElsewhere { volume, claim })
}

/// Refuses a device that a container wants as a directory, and the other way around.
fn check_mode(pod: &Pod, volume: &str, block: bool) -> Result<(), ClaimError> {
    let containers = || spec::init_containers(pod).iter().chain(&spec::spec(pod).containers);
    let (mode, used_as, is_used) = match block {
        true => {
            let mut mounts = containers().flat_map(|c| c.volume_mounts.iter().flatten());
            ("Block", "volumeMounts", mounts.any(|mount| mount.name == volume))
        }
        false => {
            let mut devices = containers().flat_map(|c| c.volume_devices.iter().flatten());
            ("Filesystem", "volumeDevices", devices.any(|device| device.name == volume))
        }
    };
    match is_used {
        true => Err(ClaimError::WrongMode { volume: volume.to_owned(), mode, used_as }),
        false => Ok(()),
    }
}

/// Whether a pod uses a claim, by name or through a generic ephemeral volume.
fn uses_claim(pod: &Pod, claim: &str) -> bool {
    spec::used_volumes(pod).into_iter().any(|volume| {
        volume.persistent_volume_claim.as_ref().is_some_and(|source| source.claim_name == claim)
            || volume.ephemeral.is_some() && format!("{}-{}", spec::name(pod), volume.name) == claim
    })
}

/// The mount options of an NFS, iSCSI or local volume. The beta annotation takes precedence over the field.
pub fn mount_options(volume: &PersistentVolume) -> Vec<String> {
    match annotation(volume, "volume.beta.kubernetes.io/mount-options") {
        Some(list) => list.split(',').filter(|option| !option.is_empty()).map(str::to_owned).collect(),
        None => volume.spec.as_ref().and_then(|spec| spec.mount_options.clone()).unwrap_or_default(),
    }
}

pub(super) fn annotation<'a>(volume: &'a PersistentVolume, key: &str) -> Option<&'a str> {
    volume.metadata.annotations.as_ref()?.get(key).map(String::as_str)
}

fn is_controlled_by(claim: &PersistentVolumeClaim, uid: &str) -> bool {
    claim
        .metadata
        .owner_references
        .iter()
        .flatten()
        .any(|owner| owner.controller == Some(true) && owner.uid == uid)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_mount_options_annotation_overrides_the_field() {
        for (key, want) in [("volume.beta.kubernetes.io/mount-options", "ro soft"), ("other", "hard")] {
            let volume =
                json!({"metadata": {"annotations": {key: "ro,,soft"}}, "spec": {"mountOptions": ["hard"]}});
            assert_eq!(mount_options(&apimachinery::object::typed(&volume).unwrap()).join(" "), want);
        }
    }

    #[test]
    fn an_ephemeral_claim_must_be_controlled_by_its_pod() {
        for (uid, controller, want) in [("pod", true, true), ("pod", false, false), ("other", true, false)] {
            let owner =
                json!({"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": uid, "controller": controller});
            let claim =
                apimachinery::object::typed(&json!({"metadata": {"ownerReferences": [owner]}})).unwrap();
            assert_eq!(is_controlled_by(&claim, "pod"), want);
        }
    }

    #[test]
    fn devices_and_directories_are_not_confused() {
        let container = json!({"name": "c", "volumeMounts": [{"name": "files", "mountPath": "/a"}],
            "volumeDevices": [{"name": "disk", "devicePath": "/b"}]});
        let pod: Pod = apimachinery::object::typed(&json!({"spec": {"containers": [container]}})).unwrap();
        for (volume, block, fits) in [
            ("files", false, true),
            ("files", true, false),
            ("disk", true, true),
            ("disk", false, false),
            ("unused", true, true),
            ("unused", false, true),
        ] {
            assert_eq!(check_mode(&pod, volume, block).is_ok(), fits, "{volume} {block}");
        }
    }

    #[test]
    fn a_claim_gets_only_a_volume_that_is_bound_to_it() {
        let claim = apimachinery::object::typed(&json!({"metadata": {"uid": "own"}})).unwrap();
        for (reference, fits) in
            [(json!({"uid": "own"}), true), (json!({"uid": "other"}), false), (json!(null), false)]
        {
            let volume = apimachinery::object::typed(&json!({"spec": {"claimRef": reference}})).unwrap();
            assert_eq!(check_binding(&claim, &volume).is_ok(), fits, "{reference}");
        }
    }

    #[test]
    fn a_deleted_claim_is_usable_only_while_it_is_protected() {
        for (deleted, finalizer, want) in [
            (None, "example.org/hold", false),
            (Some("2026-01-01T00:00:00Z"), "kubernetes.io/pvc-protection", false),
            (Some("2026-01-01T00:00:00Z"), "example.org/hold", true),
        ] {
            let claim = json!({"metadata": {"deletionTimestamp": deleted, "finalizers": [finalizer]}});
            assert_eq!(is_being_released(&apimachinery::object::typed(&claim).unwrap()), want, "{finalizer}");
        }
    }
}
