//! What a kubelet checks before it deletes a volume. The request alone proves nothing: a cluster that was restored from
//! a snapshot has the same keys and knows this node's address.

use std::path::Path;

use cri::CriError;
use cri::api::ContainerState;
use k8s_openapi::api::core::v1::PersistentVolume;

use super::error::Error;
use super::location::is_provisioned;
use crate::model::api_error::api_message;
use crate::volumes::Dependencies;

/// Succeeds if a live read of the PersistentVolume `volume` shows that the directory `name` is to be deleted, and
/// nothing on this node uses that directory.
pub async fn check(deps: &Dependencies, name: &str, volume: &str) -> Result<(), Error> {
    let not_confirmed = |reason: String| Error::NotConfirmed { volume: volume.to_owned(), reason };
    // An absent PersistentVolume is no confirmation: one with the policy Retain leaves its directory behind.
    let live = deps.client.all::<PersistentVolume>().get(volume).await;
    let live = live.map_err(|error| not_confirmed(api_message(&error)))?;
    if let Some(reason) = objection(&live, name) {
        return Err(not_confirmed(reason.to_owned()));
    }

    match user(deps, name).await? {
        Some(user) => Err(Error::InUse(user)),
        None => Ok(()),
    }
}

/// Why the PersistentVolume does not allow the deletion of the directory `name`.
fn objection(volume: &PersistentVolume, name: &str) -> Option<&'static str> {
    let spec = volume.spec.clone().unwrap_or_default();
    let path = spec.local.map(|local| local.path).or(spec.host_path.map(|host| host.path));
    if !is_provisioned(volume) || !path.is_some_and(|path| Path::new(&path).ends_with(name)) {
        return Some("it was not provisioned with this directory");
    }
    if spec.persistent_volume_reclaim_policy.as_deref() != Some("Delete") {
        return Some("its reclaim policy is not Delete");
    }

    let phase = volume.status.as_ref().and_then(|status| status.phase.as_deref()).unwrap_or_default();
    let is_due = if volume.metadata.deletion_timestamp.is_some() {
        // Removing the provisioner's finalizer is how an administrator deletes a volume and keeps its data.
        let mut finalizers = volume.metadata.finalizers.iter().flatten();
        phase != "Bound"
            && finalizers.any(|name| name == "external-provisioner.volume.kubernetes.io/finalizer")
    } else {
        // The phase is out of date if the volume was just reserved for another claim.
        let was_claimed = spec.claim_ref.and_then(|claim| claim.uid).is_some_and(|uid| !uid.is_empty());
        was_claimed && matches!(phase, "Released" | "Failed")
    };
    (!is_due).then_some("it is not released")
}

/// Describes a mount, pod or container that has the directory `name`, or a part of it.
async fn user(deps: &Dependencies, name: &str) -> Result<Option<String>, Error> {
    if let Some(point) = deps.mounter.table()?.point_showing(name) {
        return Ok(Some(format!("the mount at {}", point.display())));
    }

    // The name contains a UID, so it identifies the directory through whichever links a path leads.
    let is_inside = |path: &Path| path.iter().any(|part| part == name);
    for pod in deps.pods.list() {
        if pod.volumes().values().any(|volume| is_inside(&volume.path)) {
            return Ok(Some(format!("the pod {}/{}", pod.namespace, pod.name)));
        }
    }

    // Only the runtime knows the hostPath volumes of a pod that was deleted while no kubelet ran.
    for container in deps.cri.list_containers(None).await? {
        if container.state() != ContainerState::Running {
            continue;
        }
        let status = match deps.cri.container_status(&container.id).await {
            Err(CriError::NotFound(_)) => continue,
            status => status?,
        };
        if status.mounts.iter().any(|mount| is_inside(Path::new(&mount.host_path))) {
            return Ok(Some(format!("the container {}", container.id)));
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::model::mounted::Mounted;
    use crate::volumes::sync_tests::{Node, pod_handle};

    fn released() -> Value {
        json!({
            "metadata": {"name": "pvc-1", "deletionTimestamp": null,
                "finalizers": ["external-provisioner.volume.kubernetes.io/finalizer"],
                "annotations": {"pv.kubernetes.io/provisioned-by": "rancher.io/local-path"}},
            "spec": {"local": {"path": "/v/pvc-1_n_c"}, "persistentVolumeReclaimPolicy": "Delete", "claimRef": {"uid": "1"}},
            "status": {"phase": "Released"}})
    }

    #[test]
    fn only_a_released_or_deleted_volume_with_the_policy_delete_confirms_a_deletion() {
        let deleted = || ("/metadata/deletionTimestamp", json!("2026-01-01T00:00:00Z"));
        let phase = |phase: &str| ("/status/phase", json!(phase));
        for (changes, confirms) in [
            (vec![], true),
            (vec![phase("Bound")], false),
            (vec![phase("Available")], false),
            (vec![phase("Available"), deleted()], true),
            (vec![phase("Bound"), deleted()], false),
            (vec![("/metadata/finalizers", json!([])), deleted()], false),
            (vec![("/metadata/annotations", json!({}))], false),
            (vec![("/spec/claimRef", json!({"name": "next"}))], false),
            (vec![("/spec/local/path", json!("/v/pvc-2_n_c"))], false),
            (vec![("/spec/persistentVolumeReclaimPolicy", json!("Retain"))], false),
        ] {
            let mut volume = released();
            for (field, value) in &changes {
                *volume.pointer_mut(field).unwrap() = value.clone();
            }
            let volume = apimachinery::object::typed(&volume).unwrap();
            assert_eq!(objection(&volume, "pvc-1_n_c").is_none(), confirms, "{changes:?}");
        }
    }

    #[tokio::test]
    async fn a_directory_is_kept_if_its_volume_is_unknown_or_may_be_in_use() {
        let node = Node::new();
        let check = || check(&node.deps, "pvc-1_n_c", "pvc-1");
        std::assert_matches!(check().await, Err(Error::NotConfirmed { .. }));

        node.put("/api/v1/persistentvolumes/pvc-1", released());
        std::assert_matches!(check().await, Err(Error::Runtime(_)));

        let pod = pod_handle("u", json!({"containers": []}));
        pod.set_volumes(&[("data".to_owned(), Mounted::new("/v/pvc-1_n_c/part".into(), false))].into());
        node.deps.pods.insert(pod);
        std::assert_matches!(check().await, Err(Error::InUse(_)));
    }
}
