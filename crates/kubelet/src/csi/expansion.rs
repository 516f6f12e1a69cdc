//! Online volume expansion: the driver resizes the file system, and the claim's capacity is updated.

use std::path::Path;

use k8s_openapi::api::core::v1::{
    PersistentVolume, PersistentVolumeClaim, PersistentVolumeClaimCondition, PersistentVolumeSpec, Pod,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::api::PostParams;
use tonic::{Code, Status};

use super::Capabilities;
use super::api::{AccessMode, CapacityRange, Empty, MountVolume, NodeExpandVolumeRequest, VolumeCapability};
use super::staging::is_final;
use super::volumes::{access_mode, is_claimed_read_only, secrets, staging_directory};
use crate::events::pod_reference;
use crate::files::is_listed;
use crate::grpc::describe;
use crate::kubelet::{Kubelet, api_message};
use crate::quantity;

/// How far a claim's growth has come, in its `allocatedResourceStatuses`.
const PENDING: &str = "NodeResizePending";
const IN_PROGRESS: &str = "NodeResizeInProgress";
const INFEASIBLE: &str = "NodeResizeInfeasible";
/// The condition of a claim whose volume could not grow.
const FAILED: &str = "NodeResizeError";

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

async fn write_status(
    kubelet: &Kubelet,
    claim: &PersistentVolumeClaim,
) -> Result<PersistentVolumeClaim, String> {
    let (namespace, name) = (claim.metadata.namespace.as_deref(), claim.metadata.name.as_deref());
    let claims = kubelet.client.namespaced::<PersistentVolumeClaim>(namespace.unwrap_or_default());
    let written = claims.replace_status(name.unwrap_or_default(), &PostParams::default(), claim).await;
    written.map_err(|e| api_message(&e))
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
        access_mode: Some(AccessMode { mode }),
    }
}

/// Has the driver grow a volume that is larger than its claim knows.
pub async fn expand(
    kubelet: &Kubelet,
    pod: &Pod,
    mut claim: PersistentVolumeClaim,
    volume: &PersistentVolume,
    path: &Path,
) -> Result<(), String> {
    let spec = volume.spec.clone().unwrap_or_default();
    let (Some(size), Some(source)) = (grown(&claim, volume), spec.csi.clone()) else { return Ok(()) };
    if is_claimed_read_only(pod, volume) {
        // A read-only mount cannot be resized; the next pod that writes does it.
        return Ok(());
    }
    let Some(size) = size_to_reach(&claim, size) else { return Ok(()) };
    let driver = kubelet.csi.driver(&source.driver)?;
    if driver.capabilities.expands && source.read_only != Some(true) {
        let secret = source.node_expand_secret_ref;
        let secret = secret.map(|r| (r.namespace.unwrap_or_default(), r.name.unwrap_or_default()));
        let secrets = secrets(kubelet, &secret).await?;
        let staging = staging_directory(&kubelet.config.root_dir, &source.driver, &source.volume_handle);
        let _guard = kubelet.csi.turn(&source.volume_handle).await;
        let request = NodeExpandVolumeRequest {
            volume_id: source.volume_handle,
            volume_path: kubelet.csi.as_seen(path),
            capacity_range: Some(CapacityRange { required_bytes: quantity::value(&size.0).unwrap_or(0) }),
            staging_target_path: if is_listed(&staging) {
                kubelet.csi.as_seen(&staging)
            } else {
                String::new()
            },
            volume_capability: Some(capability(&spec, driver.capabilities)),
            secrets,
        };
        if progress(&claim) == Some(PENDING) {
            set_progress(&mut claim, IN_PROGRESS);
            claim = write_status(kubelet, &claim).await?;
        }
        let grown = driver.plugin.try_call::<_, Empty>("/csi.v1.Node/NodeExpandVolume", request).await;
        if let Err(status) = grown {
            if progress(&claim).is_some() && is_final(&status) {
                note_failure(&mut claim, &size, &status);
                write_status(kubelet, &claim).await?;
            }
            return Err(describe(&status));
        }
    }
    report(kubelet, pod, claim, volume, size).await
}

/// Gives a claim the new size of its volume, whose file system has grown.
pub async fn report(
    kubelet: &Kubelet,
    pod: &Pod,
    mut claim: PersistentVolumeClaim,
    volume: &PersistentVolume,
    size: Quantity,
) -> Result<(), String> {
    let status = claim.status.get_or_insert_default();
    status.capacity.get_or_insert_default().insert("storage".into(), size);
    let over = ["FileSystemResizePending", "Resizing", "ControllerResizeError", FAILED];
    status.conditions.get_or_insert_default().retain(|c| !over.contains(&c.type_.as_str()));
    if let Some(statuses) = &mut status.allocated_resource_statuses {
        statuses.remove("storage");
    }
    write_status(kubelet, &claim).await?;
    let volume = volume.metadata.name.as_deref().unwrap_or_default();
    let text = format!("MountVolume.NodeExpandVolume succeeded for volume {volume:?}");
    kubelet.events.normal(&pod_reference(pod), "FileSystemResizeSuccessful", text);
    Ok(())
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
                (serde_json::from_value(claim).unwrap(), serde_json::from_value(volume).unwrap());
            assert_eq!(grown(&claim, &volume).map(|q| q.0).as_deref(), want);
        }
    }

    #[test]
    fn expansion_requests_carry_the_access_mode() {
        let spec = json!({"accessModes": ["ReadWriteMany"], "csi": {"fsType": "xfs"}});
        let capability = capability(&serde_json::from_value(spec).unwrap(), Capabilities::default());
        assert_eq!(capability.access_mode, Some(AccessMode { mode: 5 }));
        assert_eq!(capability.mount.unwrap().fs_type, "xfs");
    }

    fn claim(progress: &str, requested: &str) -> PersistentVolumeClaim {
        serde_json::from_value(
            json!({"spec": {"resources": {"requests": {"storage": requested}}}, "status": {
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
}
