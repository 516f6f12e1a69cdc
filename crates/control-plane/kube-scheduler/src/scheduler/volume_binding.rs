//! PreBind for a pod's PersistentVolumeClaims: reserves the matched volumes, sets the selected node on claims that need
//! provisioning, and waits until all are bound.

use client::Client;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::{Patch, PatchParams};
use serde_json::json;

use super::binding::{BindError, Placement};
use super::reporter::Reporter;
use crate::cache::node::Node;
use crate::cache::storage::{BY_CONTROLLER, Claim, SELECTED_NODE, Storage, Volume};
use crate::plugins::volumes::is_reachable;

/// The write that starts the binding of a claim.
struct Written<'a> {
    claim: &'a Claim,
    /// The reserved volume; `None` if one is provisioned.
    volume: Option<&'a str>,
    /// The resource version of the reserved volume, or else of the claim. Older versions do not show the write.
    version: u64,
}

/// Why a pod's claims were not bound.
#[derive(Debug, thiserror::Error)]
pub(super) enum VolumeError {
    #[error(transparent)]
    Write(#[from] kube::Error),
    #[error("persistentvolumeclaim {0:?} not found")]
    ClaimGone(String),
    #[error("persistentvolume {0:?} not found")]
    VolumeGone(String),
    #[error("ClaimRef got reset for pv {0:?}")]
    Released(String),
    #[error("provisioning failed for PVC {0:?}")]
    NodeRefused(String),
    #[error("pv {volume:?} node affinity doesn't match node {node:?}")]
    Unreachable { volume: String, node: String },
    #[error("context deadline exceeded")]
    TimedOut,
}

/// Returns once all claims are bound. On error the pod must be rescheduled.
pub(super) async fn bind(reporter: &Reporter, placement: &Placement) -> Result<(), BindError> {
    let mut writes = Vec::new();
    for (claim, volume) in &placement.volumes.found {
        let version = reserve(&reporter.client, claim, volume).await?;
        writes.push(Written { claim, volume: Some(&volume.name), version });
    }
    for claim in &placement.volumes.to_provision {
        let version = select_node(&reporter.client, claim, &placement.node).await?;
        writes.push(Written { claim, volume: None, version });
    }

    let bound = placement.wait(&reporter.shared, |snapshot, node| {
        writes.iter().try_fold(true, |all, written| Ok(written.is_bound(&snapshot.storage, node)? && all))
    });
    tokio::time::timeout(reporter.profile.volume_binding_timeout, bound)
        .await
        .map_err(|_| VolumeError::TimedOut)?
}

fn version_of(metadata: &ObjectMeta) -> u64 {
    metadata.resource_version.as_deref().and_then(|version| version.parse().ok()).unwrap_or(0)
}

/// Returns the version of the volume that refers to the claim.
async fn reserve(client: &Client, claim: &Claim, volume: &Volume) -> Result<u64, VolumeError> {
    // A concurrent binding of the volume has changed its resourceVersion.
    let mut patch = json!({
        "metadata": {"resourceVersion": volume.version.to_string()},
        "spec": {"claimRef": {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "name": claim.name,
            "namespace": claim.namespace, "uid": claim.uid, "resourceVersion": claim.version.to_string()}},
    });
    if volume.claim.is_none() {
        patch["metadata"]["annotations"] = json!({BY_CONTROLLER: "yes"});
    }
    let volumes = client.all::<PersistentVolume>();
    let written = volumes.patch(&volume.name, &PatchParams::default(), &Patch::Merge(patch)).await?;
    Ok(version_of(&written.metadata))
}

/// Returns the version of the claim that names the node. Another scheduler's choice is never overwritten.
async fn select_node(client: &Client, claim: &Claim, node: &str) -> Result<u64, VolumeError> {
    let claims = client.namespaced::<PersistentVolumeClaim>(&claim.namespace);
    let mut version = claim.version;
    loop {
        let patch = json!({"metadata": {"resourceVersion": version.to_string(), "annotations": {SELECTED_NODE: node}}});
        let conflict = match claims.patch(&claim.name, &PatchParams::default(), &Patch::Merge(patch)).await {
            Err(kube::Error::Api(status)) if status.code == 409 => kube::Error::Api(status),
            outcome => return Ok(version_of(&outcome?.metadata)),
        };

        let live = claims.get(&claim.name).await?.metadata;
        let selected = live.annotations.as_ref().and_then(|annotations| annotations.get(SELECTED_NODE));
        let is_taken = selected.is_some_and(|selected| selected != node);
        if is_taken || live.uid.as_ref() != Some(&claim.uid) || version_of(&live) == version {
            return Err(conflict.into());
        }
        version = version_of(&live);
    }
}

impl Written<'_> {
    /// Whether the claim is bound to a volume that the node can reach; an error if it never will be.
    fn is_bound(&self, storage: &Storage, node: &Node) -> Result<bool, VolumeError> {
        let claim = storage
            .claim(&self.claim.namespace, &self.claim.name)
            .filter(|now| now.uid == self.claim.uid)
            .ok_or_else(|| VolumeError::ClaimGone(self.claim.name.clone()))?;

        if let Some(name) = self.volume {
            let volume = storage.volume(name).ok_or_else(|| VolumeError::VolumeGone(name.to_owned()))?;
            let is_reserved = volume.claim.as_ref().is_some_and(|owner| owner.uid == claim.uid);
            if volume.version >= self.version && !is_reserved {
                return Err(VolumeError::Released(name.to_owned()));
            }
        } else if claim.version >= self.version && claim.selected_node != node.name {
            // A provisioner clears the selected node if it cannot provision the volume there.
            return Err(VolumeError::NodeRefused(claim.name.clone()));
        }

        // The informer of volumes may lag behind that of claims.
        let Some(volume) = storage.volume(&claim.volume) else { return Ok(false) };
        if !is_reachable(volume, node) {
            return Err(VolumeError::Unreachable { volume: volume.name.clone(), node: node.name.clone() });
        }
        // A reserved volume stays assumed until the cache shows its claim, or another pod could pick it.
        Ok(claim.bound && (self.volume.is_none() || volume.claim.is_some()))
    }
}
