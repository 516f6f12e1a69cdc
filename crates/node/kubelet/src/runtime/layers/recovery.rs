//! Makes containerd forget the blobs and layers that a power cut may have taken. Each step can be repeated.

use std::collections::BTreeSet;

use anyhow::{Context, Result};
use cri::api::{ContainerState, PodSandboxState};
use cri::image_store::{Snapshot, SnapshotKind};
use cri::{Cri, CriError};
use mounts::MountTable;
use serde::{Deserialize, Serialize};

use super::blobs::Blobs;
use super::plan;
use crate::runtime::containerd::Containerd;

/// In containerd's state directory.
const RECORD: &str = "recovered-layers.json";

#[derive(Serialize, Deserialize)]
struct Record {
    boot_id: String,
    doubtful: BTreeSet<String>,
}

/// Returns the unsynced layers of earlier boots that had to stay.
pub async fn once_per_boot(containerd: &Containerd, cri: &Cri) -> Result<BTreeSet<String>> {
    let path = containerd.state.join(RECORD);
    let boot_id =
        std::fs::read_to_string("/proc/sys/kernel/random/boot_id").context("reading the boot ID")?;
    let recorded = std::fs::read(&path).ok().and_then(|text| serde_json::from_slice::<Record>(&text).ok());
    if let Some(record) = recorded.filter(|record| record.boot_id == boot_id) {
        return Ok(record.doubtful);
    }

    let record = Record { boot_id, doubtful: recover(containerd, cri).await? };
    atomic_file::replace(&path, &serde_json::to_vec(&record)?).map_err(atomic_file::at(&path))?;
    Ok(record.doubtful)
}

async fn recover(containerd: &Containerd, cri: &Cri) -> Result<BTreeSet<String>> {
    let snapshots = cri.snapshots().await.context("listing snapshots")?;
    let mut needed = check_images(containerd, cri).await.context("checking the images' blobs")?;
    needed.extend(snapshots_in_use(containerd, cri, &snapshots).await.context("listing containers")?);

    let unsynced = snapshots.iter().filter(|snapshot| plan::is_unsynced_layer(snapshot));
    let mut doubtful: BTreeSet<String> = unsynced.map(|layer| layer.name.clone()).collect();
    let discarded = plan::to_discard(&snapshots, &needed);
    for name in &discarded {
        let removed = cri.remove_snapshot(name).await.or_else(CriError::unless_not_found);
        removed.with_context(|| format!("removing snapshot {name}"))?;
        doubtful.remove(*name);
    }

    if !discarded.is_empty() {
        tracing::info!(
            snapshots = discarded.len(),
            "discarded image layers that may not have reached the disk; they are unpacked again when a pod needs them"
        );
    }
    Ok(doubtful)
}

/// Removes the images that have lost a blob, which containerd would neither run nor download again. Returns the layers
/// of the others that cannot be unpacked again.
async fn check_images(containerd: &Containerd, cri: &Cri) -> Result<BTreeSet<String>> {
    let images = cri.image_records().await?;
    let blobs = Blobs::find(&containerd.store_dir(), cri.blob_records().await?)?;

    let mut irreplaceable = BTreeSet::new();
    for image in images {
        let contents = blobs.contents(&image.target.unwrap_or_default().digest)?;
        if contents.has_lost_blob {
            cri.remove_image_record(&image.name).await.or_else(CriError::unless_not_found)?;
            tracing::warn!(
                image = image.name,
                "removed an image whose files did not reach the disk; it must be pulled or imported again"
            );
        } else {
            for (layer, manifest) in contents.irreplaceable {
                // Until now, only the layers above it have kept it.
                cri.tie_snapshot_to_blob(&layer, &manifest).await?;
                irreplaceable.insert(layer);
            }
        }
    }

    // Last, because these records are what shows an image to be damaged.
    for digest in &blobs.lost {
        cri.remove_blob_record(digest).await.or_else(CriError::unless_not_found)?;
    }
    Ok(irreplaceable)
}

/// None after a boot. After an upgrade beside running pods, all but those of containers that have ended.
async fn snapshots_in_use(containerd: &Containerd, cri: &Cri, snapshots: &[Snapshot]) -> Result<Vec<String>> {
    let has_shims = containerd.has_shims();
    let has_image_volumes = MountTable::read()?
        .mounts()
        .any(|mount| mount.point.iter().any(|part| part == "kubernetes.io~image"));

    let sandboxes = cri.list_sandboxes(None).await?.into_iter();
    let stopped = sandboxes.filter(|sandbox| sandbox.state() == PodSandboxState::NotReady);
    let mut ended: BTreeSet<String> = stopped.map(|sandbox| sandbox.id).collect();
    for container in cri.list_containers(None).await? {
        let never_starts =
            container.state() == ContainerState::Created && ended.contains(&container.pod_sandbox_id);
        if never_starts || container.state() == ContainerState::Exited {
            ended.insert(container.id);
        }
    }

    let in_use = snapshots.iter().filter(|snapshot| match snapshot.kind() {
        SnapshotKind::Committed => false,
        SnapshotKind::View => has_shims || has_image_volumes,
        SnapshotKind::Active | SnapshotKind::Unknown => has_shims && !ended.contains(&snapshot.name),
    });
    Ok(in_use.map(|snapshot| snapshot.name.clone()).collect())
}
