//! Containers' writable layers in containerd, and the calls that let a layer outlast its container.
//!
//! containerd mounts the snapshot that a container's record names when the container starts, and deletes the snapshot
//! that the record names when the container is removed. So a *kept* layer is named in a record only during the start.

use std::path::PathBuf;
use std::time::Duration;

use crate::api::*;
use crate::client::{Cri, CriError, GC_ROOT_LABEL, Result, SNAPSHOTS};
use crate::image_store::{Snapshot, SnapshotMounts};
use crate::native::CONTAINERS;

/// On a kept layer: the ID of the container that uses it, or was the last to.
pub const USER_LABEL: &str = "isopod.io/container";

/// A file in the directory of a kept layer's snapshot. It tells that layer from an image's, which never changes, also
/// while containerd is stopped.
pub const KEPT_MARKER: &str = "isopod-kept";

/// The layer that takes longest is the likeliest cause of a full disk. Without its size, other pods would be evicted.
const MEASURE_TIMEOUT: Duration = Duration::from_secs(600);

/// The snapshot that a container's record names.
#[derive(Clone, Debug, PartialEq)]
pub enum NamedLayer {
    Key(String),
    /// The container has been given a kept layer.
    Detached,
    /// The container has another snapshotter than the one with which [`Cri`] works. This is its name.
    Foreign(String),
}

impl Cri {
    /// Has the container's snapshotter measure its writable layer now. A kept layer counts only for its last user.
    pub async fn measure_layer(&self, id: &str) -> Result<SnapshotUsage> {
        let StoredContainer { snapshotter, snapshot_key: mut key, .. } = self.stored_container(id).await?;
        if key.is_empty() {
            match self.snapshots_where(Some(format!("labels.{USER_LABEL:?}=={id:?}"))).await?.pop() {
                Some(kept) => key = kept.name,
                None => return Ok(SnapshotUsage::default()),
            }
        }
        self.call(SNAPSHOTS, "Usage", SnapshotRequest { snapshotter, key }, Some(MEASURE_TIMEOUT)).await
    }

    pub async fn named_layer(&self, id: &str) -> Result<NamedLayer> {
        let container = self.stored_container(id).await?;
        Ok(if container.snapshotter != self.snapshotter() {
            NamedLayer::Foreign(container.snapshotter)
        } else if container.snapshot_key.is_empty() {
            NamedLayer::Detached
        } else {
            NamedLayer::Key(container.snapshot_key)
        })
    }

    /// The directory that has what was written to the layer `key`.
    pub async fn layer_directory(&self, key: &str) -> Result<PathBuf> {
        let request = SnapshotRequest { snapshotter: self.snapshotter(), key: key.into() };
        let SnapshotMounts { mounts } = self.call(SNAPSHOTS, "Mounts", request, Some(self.timeout)).await?;
        let mount =
            mounts.first().ok_or_else(|| CriError::Failed(format!("the layer {key} has no mount")))?;

        // A layer that is no overlay is a bind mount.
        let upper = mount.options.iter().find_map(|option| option.strip_prefix("upperdir="));
        Ok(upper.unwrap_or(&mount.source).into())
    }

    /// Names the snapshot `key` in a container's record, or no snapshot.
    pub async fn name_layer(&self, id: &str, key: Option<&str>) -> Result<()> {
        let snapshot_key = key.unwrap_or_default().to_owned();
        let request = UpdateContainerRequest {
            container: Some(StoredContainer { id: id.into(), snapshot_key, ..Default::default() }),
            update_mask: Some(FieldMask { paths: vec!["snapshotkey".into()] }),
        };
        self.call::<_, Empty>(CONTAINERS, "Update", request, Some(self.timeout)).await.map(drop)
    }

    /// Makes the snapshot `key` a kept layer of the container `user`, with one more label of the caller's.
    pub async fn keep_layer(&self, key: &str, user: &str, label: &str, value: &str) -> Result<()> {
        if self.is_managed() {
            let marker = self.layer_directory(key).await?.with_file_name(KEPT_MARKER);
            // Only overlays have a directory for each snapshot around that of its files.
            if marker.with_file_name("work").is_dir() {
                let failed = |error| CriError::Failed(format!("create {}: {error}", marker.display()));
                std::fs::write(&marker, "").map_err(failed)?;
            }
        }
        self.label_snapshot(key, &[(GC_ROOT_LABEL, "isopod"), (USER_LABEL, user), (label, value)]).await
    }

    pub async fn kept_layers(&self) -> Result<Vec<Snapshot>> {
        self.snapshots_where(Some(format!("labels.{USER_LABEL:?}"))).await
    }
}
