//! Local persistent volumes: a directory of the node, or a disk of it that gets a file system when a pod first needs it.
//! A disk is mounted once, below `plugins/kubernetes.io/local-volume`, and from there into each pod that uses it.

use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::{LocalVolumeSource, PersistentVolume, PersistentVolumeClaim, Pod};

use super::csi::expansion;
use super::csi::volumes::is_claimed_read_only;
use super::ownership::Ownership;
use super::{Dependencies, disk};
use crate::host::files::blocking;
use crate::host::mount_table::{is_mount_point, mount_points_below};
use crate::model::events::pod_reference;

pub const PLUGIN: &str = "local-volume";

/// One at a time: two pods may use a volume first.
static LOCK: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{}: only directory and block device are supported", .0.display())]
    UnsupportedFile(PathBuf),
    #[error(transparent)]
    Disk(#[from] disk::Error),
    /// The claim did not get its new size.
    #[error(transparent)]
    Claim(#[from] super::csi::Error),
    #[error(transparent)]
    Io(#[from] io::Error),
}

fn mounts(root: &Path) -> PathBuf {
    root.join("plugins/kubernetes.io").join(PLUGIN).join("mounts")
}

async fn metadata(path: &Path) -> io::Result<std::fs::Metadata> {
    tokio::fs::metadata(path).await.map_err(crate::host::files::at(path))
}

/// Whether the volume is a disk, which can grow.
pub async fn is_disk(source: &LocalVolumeSource) -> bool {
    metadata(Path::new(&source.path)).await.is_ok_and(|meta| meta.file_type().is_block_device())
}

/// Whether a pod has the volume.
fn is_used(root: &Path, name: &str) -> io::Result<bool> {
    let points = mount_points_below(&root.join("pods"))?;
    let of_volume = Path::new(&format!("kubernetes.io~{PLUGIN}")).join(name);
    Ok(points.iter().any(|point| point.ends_with(&of_volume)))
}

/// A reader must not take the files from their group, or open them to its own.
pub(super) fn ownership(pod: &Pod, volume: &PersistentVolume) -> Option<Ownership> {
    Ownership::of(pod).filter(|_| !is_claimed_read_only(pod, volume))
}

/// Makes a volume available to a pod at `path`.
pub async fn set_up(
    deps: &Dependencies,
    pod: &Pod,
    volume: &PersistentVolume,
    source: &LocalVolumeSource,
    path: &Path,
) -> Result<(), Error> {
    if is_mount_point(path)? {
        return Ok(());
    }
    let root = &deps.paths.root;
    let name = volume.metadata.name.as_deref().unwrap_or_default();
    let mut from = PathBuf::from(&source.path);
    // Before the lock, so that a dead mount does not block other volumes.
    let kind = metadata(&from).await?.file_type();
    let _guard = LOCK.lock().await;
    if kind.is_block_device() {
        let place = mounts(root).join(name);
        if !is_mount_point(&place)? {
            std::fs::create_dir_all(&place)?;
            let options = super::mount_options(volume);
            let read_only = is_claimed_read_only(pod, volume);
            disk::mount_at(&from, &place, source.fs_type.as_deref(), &options, read_only).await?;
        }
        from = place;
    } else if !kind.is_dir() {
        return Err(Error::UnsupportedFile(from));
    }
    let is_shared = is_used(root, name)?;
    // Not on the thread: after a cancellation, that must not recreate a mount point that teardown has removed.
    std::fs::create_dir_all(path)?;
    let target = path.to_owned();
    blocking(move || disk::bind_existing(&from, &target)).await?;
    let Some(ownership) = ownership(pod, volume) else { return Ok(()) };
    if is_shared {
        let (wanted, has) = (ownership.group, metadata(path).await?.gid());
        if wanted != has {
            let text = format!(
                "The requested fsGroup is {wanted}, but the volume {name} has GID {has}. The volume may not be shareable."
            );
            deps.events.warning(&pod_reference(pod), "AlreadyMountedVolume", text);
        }
        return Ok(());
    }
    Ok(ownership.apply_or_unmount(path).await?)
}

/// Lets the file system fill a disk whose volume has grown. Directories have no size of their own.
pub async fn expand(
    deps: &Dependencies,
    pod: &Pod,
    claim: PersistentVolumeClaim,
    volume: &PersistentVolume,
    source: &LocalVolumeSource,
) -> Result<(), Error> {
    let Some(size) = expansion::grown(&claim, volume) else { return Ok(()) };
    let place = mounts(&deps.paths.root).join(volume.metadata.name.as_deref().unwrap_or_default());
    if is_mount_point(&place)? {
        disk::grow(Path::new(&source.path), &place).await?;
    }
    Ok(expansion::report(&deps.csi, pod, claim, volume, size).await?)
}

/// Unmounts disks that no pod uses any more.
pub async fn release(root: &Path) -> Result<(), Error> {
    let mounts = mounts(root);
    if !mounts.exists() {
        return Ok(());
    }
    let _guard = LOCK.lock().await;
    for entry in std::fs::read_dir(mounts)?.flatten() {
        let place = entry.path();
        if is_used(root, &entry.file_name().to_string_lossy())? {
            continue;
        }
        if is_mount_point(&place)? {
            disk::unmount(&place).await?;
        }
        let _ = std::fs::remove_dir(&place);
    }
    Ok(())
}
