//! PreBind for a pod's PersistentVolumeClaims: reserves the matched volumes, sets the selected node on claims that need
//! provisioning, and waits until all are bound.

use std::sync::Arc;
use std::time::Duration;

use client::Client;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use kube::api::{Patch, PatchParams};
use serde_json::json;

use super::Shared;
use crate::cache::storage::{BY_CONTROLLER, Claim, SELECTED_NODE, Storage};
use crate::plugins::volumes::Bindings;
use crate::pod::Pod;

/// Claims of one decision, as they were written.
struct Written {
    claim: Arc<Claim>,
    /// Whether the claim needs dynamic provisioning.
    provision: bool,
    version: u64,
}

/// Why a pod's claims were not bound.
#[derive(Debug, thiserror::Error)]
pub enum BindError {
    #[error(transparent)]
    Write(kube::Error),
    #[error("running PreBind plugin \"VolumeBinding\": binding volumes: {0}")]
    Wait(WaitError),
}

/// What ended the wait for a binding.
#[derive(Debug, thiserror::Error)]
pub enum WaitError {
    #[error("pod does not exist any more")]
    PodGone,
    #[error("persistentvolumeclaim {0:?} not found")]
    ClaimGone(String),
    #[error("selectedNode annotation reset for PVC {0:?}")]
    NodeRefused(String),
    #[error("context deadline exceeded")]
    TimedOut,
    #[error("the scheduler is shutting down")]
    Stopping,
}

/// Returns once all claims are bound. On error the pod must be rescheduled.
pub async fn bind(
    client: &Client,
    shared: &Shared,
    pod: &Pod,
    node: &str,
    bindings: &Bindings,
    wait_limit: Duration,
) -> Result<(), BindError> {
    let written = write(client, node, bindings).await.map_err(BindError::Write)?;
    let mut changes = shared.storage_changed.subscribe();
    let done = async {
        loop {
            {
                let state = shared.state.lock();
                if !state.is_waiting(&pod.uid) {
                    return Err(WaitError::PodGone);
                }
                if all_bound(&state.snapshot.storage, &written)? {
                    return Ok(());
                }
            }
            if changes.changed().await.is_err() {
                return Err(WaitError::Stopping);
            }
        }
    };
    let outcome = tokio::time::timeout(wait_limit, done).await;
    outcome.unwrap_or(Err(WaitError::TimedOut)).map_err(BindError::Wait)
}

async fn write(client: &Client, node: &str, bindings: &Bindings) -> kube::Result<Vec<Written>> {
    let mut written = Vec::new();
    let params = PatchParams::default();
    for (claim, volume) in &bindings.found {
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
        volumes.patch(&volume.name, &params, &Patch::Merge(patch)).await?;
        written.push(Written { claim: claim.clone(), provision: false, version: 0 });
    }
    for claim in &bindings.to_provision {
        let patch = json!({"metadata": {"uid": claim.uid, "annotations": {SELECTED_NODE: node}}});
        let claims = client.namespaced::<PersistentVolumeClaim>(&claim.namespace);
        let now = claims.patch(&claim.name, &params, &Patch::Merge(patch)).await?;
        let version = now.metadata.resource_version.and_then(|v| v.parse().ok()).unwrap_or(0);
        written.push(Written { claim: claim.clone(), provision: true, version });
    }
    Ok(written)
}

fn all_bound(storage: &Storage, written: &[Written]) -> Result<bool, WaitError> {
    let mut all = true;
    for Written { claim, provision, version } in written {
        let now = storage
            .claim(&claim.namespace, &claim.name)
            .filter(|now| now.uid == claim.uid)
            .ok_or_else(|| WaitError::ClaimGone(claim.name.clone()))?;
        if now.version < *version {
            all = false;
            continue;
        }
        // A provisioner clears the selected node if it cannot provision the volume there.
        if *provision && now.selected_node.is_empty() {
            return Err(WaitError::NodeRefused(claim.name.clone()));
        }
        all &= now.bound && !now.volume.is_empty();
    }
    Ok(all)
}
