//! The pod that empties a released volume: its manifest and its result.

use anyhow::Context as _;
use k8s_openapi::api::core::v1::{PersistentVolume, Pod, Volume};

use super::fields::{capacity_bytes, text};
use crate::VolumeSettings;
use crate::support::pods;

const DEFAULT_MANIFEST: &str = r#"{"metadata": {}, "spec": {"restartPolicy": "Never", "volumes": [{"name": "vol"}],
"containers": [{"name": "pv-recycler", "image": "registry.k8s.io/build-image/debian-base:bookworm-v1.0.6",
"command": ["/bin/sh", "-c", "find /scrub -mindepth 1 -delete && [ -z \"$(ls -A /scrub)\" ]"],
"volumeMounts": [{"name": "vol", "mountPath": "/scrub"}]}]}}"#;

/// The recycler pod templates, by type of volume.
pub(crate) struct Templates {
    nfs: Box<Pod>,
    host_path: Box<Pod>,
}

fn read_template(path: &str) -> anyhow::Result<Box<Pod>> {
    let manifest = if path.is_empty() { DEFAULT_MANIFEST.as_bytes().to_vec() } else { std::fs::read(path)? };
    let pod: Pod = apimachinery::object::typed(&apimachinery::config_file::read(&manifest)?.value)?;
    let volume = pod.spec.as_ref().and_then(|spec| spec.volumes.as_ref()?.first());
    anyhow::ensure!(volume.is_some(), "the pod has no volume");
    Ok(Box::new(pod))
}

impl Templates {
    pub(crate) fn load(settings: &VolumeSettings) -> anyhow::Result<Templates> {
        let load = |path: &str| read_template(path).with_context(|| format!("recycler pod template {path}"));
        Ok(Templates {
            nfs: load(text(&settings.pv_recycler_pod_template_filepath_nfs))?,
            host_path: load(text(&settings.pv_recycler_pod_template_filepath_hostpath))?,
        })
    }

    /// `None` if this type of volume cannot be recycled.
    pub(super) fn pod_for(&self, volume: &PersistentVolume, settings: &VolumeSettings) -> Option<Box<Pod>> {
        let source = volume.spec.as_ref()?;
        let (mut pod, minimum, per_gib) = if source.nfs.is_some() {
            (
                self.nfs.clone(),
                settings.pv_recycler_minimum_timeout_nfs,
                settings.pv_recycler_increment_timeout_nfs,
            )
        } else if source.host_path.is_some() {
            (
                self.host_path.clone(),
                settings.pv_recycler_minimum_timeout_hostpath,
                settings.pv_recycler_timeout_increment_hostpath,
            )
        } else {
            return None;
        };
        pod.metadata.name = Some(format!("recycler-for-{}", text(&volume.metadata.name)));
        pod.metadata.generate_name = None;
        pod.metadata.namespace.get_or_insert_with(|| "default".to_owned());
        let spec = pod.spec.as_mut()?;
        let gib = capacity_bytes(volume).unwrap_or(0) >> 30;
        spec.active_deadline_seconds = Some(gib.saturating_mul(i64::from(per_gib)).max(i64::from(minimum)));
        let first = spec.volumes.as_mut()?.first_mut()?;
        *first = Volume {
            name: first.name.clone(),
            nfs: source.nfs.clone(),
            host_path: source.host_path.clone(),
            ..Volume::default()
        };
        if let Some(nfs) = &mut first.nfs {
            nfs.read_only = None;
        }
        // On another node, the pod would empty the wrong directory and succeed.
        if let Some(nodes) = source.node_affinity.as_ref().and_then(|affinity| affinity.required.clone()) {
            let affinity = spec.affinity.get_or_insert_default().node_affinity.get_or_insert_default();
            affinity.required_during_scheduling_ignored_during_execution = Some(nodes);
        }
        Some(pod)
    }
}

#[derive(Debug, thiserror::Error)]
pub(super) enum RecyclerError {
    #[error("recycler pod was deleted")]
    Deleted,
    /// With the message of the pod's status.
    #[error("{}", .0.as_deref().unwrap_or("pod failed, pod.Status.Message unknown"))]
    Failed(Option<String>),
}

/// Whether the recycler pod with this UID has succeeded, or why it failed. `pod` is the one that now has its name.
pub(super) fn has_succeeded(pod: Option<&Pod>, uid: &str) -> Result<bool, RecyclerError> {
    // A pod that is terminated early may exit with 0.
    let pod =
        pod.filter(|pod| pods::uid(pod) == uid && !pods::is_deleting(pod)).ok_or(RecyclerError::Deleted)?;
    let message = pod.status.as_ref().and_then(|status| status.message.as_deref());
    match pods::phase(pod) {
        "Failed" => Err(RecyclerError::Failed(message.map(str::to_owned))),
        phase => Ok(phase == "Succeeded"),
    }
}
