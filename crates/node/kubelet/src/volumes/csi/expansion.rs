//! Online volume expansion: the driver resizes the file system, and the claim's capacity is updated.

use std::collections::HashMap;
use std::path::Path;

use k8s_openapi::api::core::v1::{
    PersistentVolume, PersistentVolumeClaim, PersistentVolumeClaimCondition, PersistentVolumeSpec, Pod,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::api::PostParams;
use parking_lot::Mutex;
use tonic::{Code, Status};

use super::api::{AccessMode, CapacityRange, Empty, MountVolume, NodeExpandVolumeRequest, VolumeCapability};
use super::staging::{Volume, is_final};
use super::volumes::{access_mode, is_claimed_read_only, recorded, secrets, staging_directory};
use super::{Capabilities, Csi, Error};
use crate::host::files::is_listed;
use crate::model::events::pod_reference;
use crate::model::quantity;
use crate::plugins::grpc::{RpcError, describe};

/// How far a claim's growth has come, in its `allocatedResourceStatuses`.
const PENDING: &str = "NodeResizePending";
const IN_PROGRESS: &str = "NodeResizeInProgress";
const INFEASIBLE: &str = "NodeResizeInfeasible";
/// The condition of a claim whose volume could not grow.
const FAILED: &str = "NodeResizeError";
/// The resizer's annotation on claims whose volumes grow without the nodes.
const NOT_REQUIRED: &str = "volume.kubernetes.io/node-expansion-not-required";

/// The bytes that ReadWriteMany volumes have on this node, by driver and handle. Their claims do not tell: the first
/// node to expand a volume updates the claim for all.
#[derive(Default)]
pub(super) struct Sizes(Mutex<HashMap<(String, String), i64>>);

impl Sizes {
    /// The claim's capacity, if another node has raised it since this one first saw the volume or last expanded it.
    fn missed(&self, key: &(String, String), claim: &PersistentVolumeClaim) -> Option<Quantity> {
        claim.spec.as_ref()?.access_modes.as_ref()?.iter().find(|mode| *mode == "ReadWriteMany")?;
        let capacity = claim.status.as_ref()?.capacity.as_ref()?.get("storage")?;
        let bytes = quantity::value(&capacity.0)?;
        let on_node = *self.0.lock().entry(key.clone()).or_insert(bytes);
        let exempt = claim.metadata.annotations.as_ref().is_some_and(|all| all.contains_key(NOT_REQUIRED));
        (bytes > on_node && !exempt && progress(claim).is_none()).then(|| capacity.clone())
    }

    fn reached(&self, key: &(String, String), size: &Quantity) {
        if let Some(on_node) = self.0.lock().get_mut(key) {
            *on_node = quantity::value(&size.0).unwrap_or(0).max(*on_node);
        }
    }

    /// Forgets a volume that no pod has any longer.
    pub(super) fn release(&self, root: &Path, volume: &Volume) {
        let key = (volume.driver.clone(), volume.handle.clone());
        let is_known = self.0.lock().contains_key(&key);
        let is_same = |other: Volume| other.driver == volume.driver && other.handle == volume.handle;
        if is_known && !recorded(root).iter().any(|(_, record)| is_same(Volume::of(record))) {
            self.0.lock().remove(&key);
        }
    }
}

/// The size that a claim is to get, if its volume has grown.
pub fn grown(claim: &PersistentVolumeClaim, volume: &PersistentVolume) -> Option<Quantity> {
    let size = |resources: Option<&quantity::Resources>| quantity::of(resources, "storage");
    let capacity = volume.spec.as_ref()?.capacity.as_ref();
    let has = size(claim.status.as_ref()?.capacity.as_ref())?;
    (size(capacity)? > has).then(|| capacity?.get("storage").cloned())?
}

/// How far a claim's growth has come; a resizer that does not write this down leaves all of it to the kubelet.
fn progress(claim: &PersistentVolumeClaim) -> Option<&str> {
    claim.status.as_ref()?.allocated_resource_statuses.as_ref()?.get("storage").map(String::as_str)
}

fn set_progress(claim: &mut PersistentVolumeClaim, progress: &str) {
    let status = claim.status.get_or_insert_default();
    status.allocated_resource_statuses.get_or_insert_default().insert("storage".into(), progress.into());
}

/// The size that the driver is to reach now, for a volume of `size`; `None` while it is the resizer's turn.
fn size_to_reach(claim: &PersistentVolumeClaim, size: Quantity) -> Option<Quantity> {
    match progress(claim) {
        None => Some(size),
        Some(PENDING | IN_PROGRESS) => {
            let allocated = claim.status.as_ref().and_then(|s| s.allocated_resources.as_ref());
            Some(allocated.and_then(|a| a.get("storage").cloned()).unwrap_or(size))
        }
        Some(_) => None,
    }
}

/// Records that node expansion to `size` failed. If it is infeasible, or the user has requested another size since the
/// last failure, the resizer starts over.
fn note_failure(claim: &mut PersistentVolumeClaim, size: &Quantity, status: &Status) {
    let requests = claim.spec.as_ref().and_then(|s| s.resources.as_ref()?.requests.as_ref());
    let requested = requests.and_then(|r| r.get("storage")).and_then(|q| quantity::value(&q.0));
    let other_size = requested != quantity::value(&size.0);
    let conditions = claim.status.get_or_insert_default().conditions.get_or_insert_default();
    let has_failed = conditions.iter().any(|c| c.type_ == FAILED && c.status == "True");
    if !has_failed {
        conditions.retain(|c| c.type_ != FAILED);
        conditions.push(PersistentVolumeClaimCondition {
            type_: FAILED.into(),
            status: "True".into(),
            last_transition_time: Some(Time(jiff::Timestamp::now())),
            message: Some(format!("failed to expand pvc with {}", describe(status))),
            ..PersistentVolumeClaimCondition::default()
        });
    }
    let is_infeasible = matches!(status.code(), Code::InvalidArgument | Code::OutOfRange | Code::NotFound);
    if is_infeasible || has_failed && other_size {
        set_progress(claim, INFEASIBLE);
    }
}

async fn write_status(csi: &Csi, claim: &PersistentVolumeClaim) -> Result<PersistentVolumeClaim, Error> {
    let (namespace, name) = (claim.metadata.namespace.as_deref(), claim.metadata.name.as_deref());
    let claims = csi.client.namespaced::<PersistentVolumeClaim>(namespace.unwrap_or_default());
    let written = claims.replace_status(name.unwrap_or_default(), &PostParams::default(), claim).await;
    Ok(written?)
}

/// How the volume is used. CSI requires the access mode in every capability.
fn capability(spec: &PersistentVolumeSpec, driver: Capabilities) -> VolumeCapability {
    let block = spec.volume_mode.as_deref() == Some("Block");
    let mode = access_mode(spec.access_modes.as_deref().unwrap_or_default(), driver);
    VolumeCapability {
        block: block.then_some(Empty {}),
        mount: (!block).then(|| MountVolume {
            fs_type: spec.csi.as_ref().and_then(|source| source.fs_type.clone()).unwrap_or_default(),
            mount_flags: spec.mount_options.clone().unwrap_or_default(),
            volume_mount_group: String::new(),
        }),
        access_mode: Some(AccessMode { mode: mode.into() }),
    }
}

/// Has the driver grow a volume that is larger than its claim knows, or that so far has grown only on other nodes.
pub async fn expand(
    csi: &Csi,
    pod: &Pod,
    mut claim: PersistentVolumeClaim,
    volume: &PersistentVolume,
    path: &Path,
) -> Result<(), Error> {
    let spec = volume.spec.clone().unwrap_or_default();
    let Some(source) = spec.csi.clone() else { return Ok(()) };
    let (sizes, key) = (&csi.sizes, (source.driver.clone(), source.volume_handle.clone()));
    let (due, missed) = (grown(&claim, volume), sizes.missed(&key, &claim));
    let is_claim_updated = due.is_none();
    let Some(size) = due.or(missed) else { return Ok(()) };
    if is_claimed_read_only(pod, volume) {
        // A read-only mount cannot be resized; the next pod that writes does it.
        return Ok(());
    }
    let Some(size) = size_to_reach(&claim, size) else { return Ok(()) };
    let driver = csi.driver(&source.driver)?;
    if driver.capabilities.expands && source.read_only != Some(true) {
        let secret = source.node_expand_secret_ref;
        let secret = secret.map(|r| (r.namespace.unwrap_or_default(), r.name.unwrap_or_default()));
        let secrets = secrets(&csi.client, &secret).await?;
        let staging = staging_directory(&csi.paths.root, &source.driver, &source.volume_handle);
        let _guard = csi.locks.lock(&source.volume_handle).await;
        let request = NodeExpandVolumeRequest {
            volume_id: source.volume_handle,
            volume_path: csi.path_for(&driver, path),
            capacity_range: Some(CapacityRange { required_bytes: quantity::value(&size.0).unwrap_or(0) }),
            staging_target_path: if is_listed(&staging) {
                csi.path_for(&driver, &staging)
            } else {
                String::new()
            },
            volume_capability: Some(capability(&spec, driver.capabilities)),
            secrets,
        };
        if progress(&claim) == Some(PENDING) {
            set_progress(&mut claim, IN_PROGRESS);
            claim = write_status(csi, &claim).await?;
        }
        let grown = driver.plugin.try_call::<_, Empty>("/csi.v1.Node/NodeExpandVolume", request).await;
        if let Err(status) = grown {
            if is_claim_updated && status.code() == Code::FailedPrecondition {
                // The driver does not expand volumes that are in use, so a retry would fail as well.
                sizes.reached(&key, &size);
            }
            if progress(&claim).is_some() && is_final(&status) {
                note_failure(&mut claim, &size, &status);
                write_status(csi, &claim).await?;
            }
            return Err(RpcError(status).into());
        }
        if is_claim_updated {
            report_success(csi, pod, volume);
        }
    }
    sizes.reached(&key, &size);
    if is_claim_updated { Ok(()) } else { report(csi, pod, claim, volume, size).await }
}

/// Gives a claim the new size of its volume, whose file system has grown.
pub async fn report(
    csi: &Csi,
    pod: &Pod,
    mut claim: PersistentVolumeClaim,
    volume: &PersistentVolume,
    size: Quantity,
) -> Result<(), Error> {
    let status = claim.status.get_or_insert_default();
    status.capacity.get_or_insert_default().insert("storage".into(), size);
    let over = ["FileSystemResizePending", "Resizing", "ControllerResizeError", FAILED];
    status.conditions.get_or_insert_default().retain(|c| !over.contains(&c.type_.as_str()));
    if let Some(statuses) = &mut status.allocated_resource_statuses {
        statuses.remove("storage");
    }
    write_status(csi, &claim).await?;
    report_success(csi, pod, volume);
    Ok(())
}

pub fn report_failure(csi: &Csi, pod: &Pod, volume: &str, error: &dyn std::fmt::Display) {
    let text = format!("NodeExpandVolume.NodeExpandVolume failed for volume {volume:?} : {error}");
    csi.events.warning(&pod_reference(pod), "VolumeResizeFailed", text);
}

fn report_success(csi: &Csi, pod: &Pod, volume: &PersistentVolume) {
    let volume = volume.metadata.name.as_deref().unwrap_or_default();
    let text = format!("MountVolume.NodeExpandVolume succeeded for volume {volume:?}");
    csi.events.normal(&pod_reference(pod), "FileSystemResizeSuccessful", text);
}

#[cfg(test)]
mod tests {
    use super::*;

    use serde_json::json;

    #[test]
    fn claims_grow_with_their_volume() {
        for (has, volume, want) in [("1Gi", "2Gi", Some("2Gi")), ("2Gi", "2Gi", None), ("2Gi", "1Gi", None)] {
            let claim = json!({"status": {"capacity": {"storage": has}}});
            let volume = json!({"spec": {"capacity": {"storage": volume}}});
            let (claim, volume) =
                (apimachinery::object::typed(&claim).unwrap(), apimachinery::object::typed(&volume).unwrap());
            assert_eq!(grown(&claim, &volume).map(|q| q.0).as_deref(), want);
        }
    }

    #[test]
    fn expansion_requests_carry_the_access_mode() {
        let spec = json!({"accessModes": ["ReadWriteMany"], "csi": {"fsType": "xfs"}});
        let capability = capability(&apimachinery::object::typed(&spec).unwrap(), Capabilities::default());
        assert_eq!(capability.access_mode, Some(AccessMode { mode: 5 }));
        assert_eq!(capability.mount.unwrap().fs_type, "xfs");
    }

    fn claim(progress: &str, requested: &str) -> PersistentVolumeClaim {
        apimachinery::object::typed(
            &json!({"spec": {"resources": {"requests": {"storage": requested}}}, "status": {
            "allocatedResources": {"storage": "3Gi"}, "allocatedResourceStatuses": {"storage": progress}}}),
        )
        .unwrap()
    }

    #[test]
    fn a_volume_is_expanded_when_node_expansion_is_due() {
        let size = |claim: &PersistentVolumeClaim| size_to_reach(claim, Quantity("4Gi".into())).map(|q| q.0);
        assert_eq!(size(&PersistentVolumeClaim::default()).as_deref(), Some("4Gi"));
        for (progress, want) in [
            (PENDING, Some("3Gi")),
            (IN_PROGRESS, Some("3Gi")),
            (INFEASIBLE, None),
            ("ControllerResizeInProgress", None),
        ] {
            assert_eq!(size(&claim(progress, "3Gi")).as_deref(), want, "{progress}");
        }
    }

    #[test]
    fn infeasible_expansion_is_reported_to_the_resizer() {
        let size = Quantity("3Gi".into());
        let mut hopeless = claim(IN_PROGRESS, "3Gi");
        note_failure(&mut hopeless, &size, &Status::invalid_argument("no"));
        assert_eq!(progress(&hopeless), Some(INFEASIBLE));
        // The user asks for less after the first failure.
        let mut failing = claim(IN_PROGRESS, "2Gi");
        note_failure(&mut failing, &size, &Status::internal("full"));
        assert_eq!(progress(&failing), Some(IN_PROGRESS));
        note_failure(&mut failing, &size, &Status::internal("full"));
        assert_eq!(progress(&failing), Some(INFEASIBLE));
        let conditions = failing.status.unwrap().conditions.unwrap();
        let message = conditions[0].message.as_deref();
        assert_eq!(conditions.len(), 1);
        assert_eq!(message, Some("failed to expand pvc with rpc error: code = Internal desc = full"));
    }

    #[test]
    fn a_shared_volume_that_another_node_expanded_is_expanded_here_once() {
        for (mode, annotation, want) in [
            ("ReadWriteMany", "other", Some("2Gi")),
            ("ReadWriteMany", NOT_REQUIRED, None),
            ("ReadWriteOnce", "other", None),
        ] {
            let (sizes, key) = (Sizes::default(), ("driver".to_owned(), "handle".to_owned()));
            let missed = |capacity: &str| {
                let claim = json!({"metadata": {"annotations": {annotation: "true"}},
                    "spec": {"accessModes": [mode]}, "status": {"capacity": {"storage": capacity}}});
                sizes.missed(&key, &apimachinery::object::typed(&claim).unwrap()).map(|size| size.0)
            };
            assert_eq!(missed("1Gi"), None);
            assert_eq!(missed("2Gi").as_deref(), want, "{mode} {annotation}");
            assert_eq!(missed("2Gi").as_deref(), want, "due until the driver succeeds");
            sizes.reached(&key, &Quantity("2Gi".into()));
            assert_eq!(missed("2Gi"), None);
            let root = tempfile::tempdir().unwrap();
            sizes.release(root.path(), &Volume { driver: key.0.clone(), handle: key.1.clone() });
            assert_eq!(missed("3Gi"), None, "a new mount has the new size");
        }
    }
}
