//! Local persistent volumes: a directory of the node, or a disk of it that gets a file system when a pod first needs it.
//! A disk is mounted once, below `plugins/kubernetes.io/local-volume`, and from there into each pod that uses it.

use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use async_trait::async_trait;
use k8s_openapi::api::core::v1::{LocalVolumeSource, PersistentVolume, PersistentVolumeClaim, Pod};
use mounts::as_mounted;

use super::claims::mount_options;
use super::csi::expansion;
use super::csi::volumes::is_claimed_read_only;
use super::mounter::Mounter;
use super::ownership::Ownership;
use super::setup::{Outcome, Persistent, Setup, VolumeType};
use super::{Dependencies, block, disk, host_path, local_path};
use crate::host::files::blocking;
use crate::host::locks::Locks;
use crate::model::events::pod_reference;
use crate::model::mounted::{Measure, Mounted};

const PLUGIN: &str = "local-volume";

/// By a volume's mount point and by its source: two pods may use either first.
static LOCKS: Locks = Locks::new();

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{}: only directory and block device are supported", .0.display())]
    UnsupportedFile(PathBuf),
    #[error(transparent)]
    Disk(#[from] disk::Error),
    #[error(transparent)]
    LocalPath(#[from] local_path::Error),
    /// The claim did not get its new size.
    #[error(transparent)]
    Claim(#[from] super::csi::Error),
    #[error(transparent)]
    Io(#[from] io::Error),
}

#[async_trait]
impl VolumeType for Persistent<'_, LocalVolumeSource> {
    fn plugin(&self) -> String {
        PLUGIN.into()
    }

    async fn set_up(&self, setup: &mut Setup<'_>, name: &str) -> Outcome {
        host_path::check_not_awaited(setup.deps.awaited_paths_dir.clone(), self.source.path.clone()).await?;
        let path = setup.dir(PLUGIN, name);
        set_up(setup.deps, setup.pod, self.volume, self.source, &path).await?;
        // The claim of a directory waits for its new size too.
        setup.resync_later();
        if let Err(error) = expand(setup.deps, setup.pod, self.claim.clone(), self.volume, self.source).await
        {
            setup.report_failed_expansion(name, &error);
        }
        let relabel = !is_claimed_read_only(setup.pod, self.volume);
        let is_local_path = local_path::is_provisioned(self.volume);
        Ok(Mounted { relabel, is_local_path, ..Mounted::new(path, false) }.measured(Measure::FileSystem))
    }

    async fn set_up_device(&self, setup: &mut Setup<'_>, name: &str) -> Outcome {
        let path = PathBuf::from(&self.source.path);
        host_path::check(&path, "BlockDevice").await?;
        setup.link_device(&block::LOCAL, name, &path)?;
        setup.resync_later();
        // There is no file system to grow, but the claim waits for its new size.
        if let Err(error) = expand(setup.deps, setup.pod, self.claim.clone(), self.volume, self.source).await
        {
            setup.report_failed_expansion(name, &error);
        }
        Ok(Mounted::device(path))
    }
}

fn mounts(root: &Path) -> PathBuf {
    root.join("plugins/kubernetes.io").join(PLUGIN).join("mounts")
}

async fn metadata(path: &Path) -> io::Result<std::fs::Metadata> {
    crate::host::bounded::call(path, |path| path.metadata().map_err(atomic_file::at(path))).await
}

/// Whether a pod has the volume.
fn is_used(mounter: &Mounter, root: &Path, name: &str) -> io::Result<bool> {
    let points = mounter.points_below(&root.join("pods"))?;
    let of_volume = Path::new(&format!("kubernetes.io~{PLUGIN}")).join(name);
    Ok(points.iter().any(|point| point.ends_with(&of_volume)))
}

/// Whether pods have the directory that is mounted at `path` elsewhere too, through whichever volume.
fn is_shared(mounter: &Mounter, root: &Path, path: &Path) -> io::Result<bool> {
    let (pods, own) = (root.join("pods").canonicalize()?, as_mounted(path));
    Ok(mounter.table()?.points_like(path).iter().any(|point| *point != own && point.starts_with(&pods)))
}

/// A reader must not take the files from their group, or open them to its own.
pub(super) fn ownership(pod: &Pod, volume: &PersistentVolume) -> Option<Ownership> {
    Ownership::of(pod).filter(|_| !is_claimed_read_only(pod, volume))
}

/// Makes a volume available to a pod at `path`.
async fn set_up(
    deps: &Dependencies,
    pod: &Pod,
    volume: &PersistentVolume,
    source: &LocalVolumeSource,
    path: &Path,
) -> Result<(), Error> {
    let mounter = &deps.mounter;
    if mounter.is_mount_point(path)? {
        return Ok(());
    }
    let root = &deps.paths.root;
    let name = volume.metadata.name.as_deref().unwrap_or_default();
    let mut from = if local_path::is_provisioned(volume) {
        local_path::locate_own(&deps.volume_roots, &source.path).await?
    } else {
        PathBuf::from(&source.path)
    };

    let kind = metadata(&from).await?.file_type();
    let (place, options) = (mounts(root).join(name), mount_options(volume));
    let real = tokio::fs::canonicalize(&from).await?;
    let _guards = LOCKS.lock_all([&place, &real].map(|path| path.display().to_string()).into()).await;
    if kind.is_block_device() {
        if !mounter.is_mount_point(&place)? {
            std::fs::create_dir_all(&place)?;
            let read_only = is_claimed_read_only(pod, volume);
            disk::mount_at(mounter, &from, &place, source.fs_type.as_deref(), &options, read_only).await?;
        }
        from = place;
    } else if !kind.is_dir() {
        return Err(Error::UnsupportedFile(from));
    }
    // Not on the thread: after a cancellation, that must not recreate a mount point that teardown has removed.
    std::fs::create_dir_all(path)?;
    // A disk has its options already.
    if kind.is_dir() && !options.is_empty() {
        disk::bind_with(mounter, &from, path, &options).await?;
    } else {
        let (own, target) = (mounter.clone(), path.to_owned());
        blocking(move || disk::bind_existing(&own, &from, &target)).await?;
    }
    let Some(ownership) = ownership(pod, volume) else { return Ok(()) };
    if is_shared(mounter, root, path)? {
        let (wanted, has) = (ownership.group, metadata(path).await?.gid());
        if wanted != has {
            let text = format!(
                "The requested fsGroup is {wanted}, but the volume {name} has GID {has}. The volume may not be shareable."
            );
            deps.events.warning(&pod_reference(pod), "AlreadyMountedVolume", text);
        }
        return Ok(());
    }
    Ok(ownership.apply_or_unmount(mounter, path).await?)
}

/// Lets the file system fill a disk whose volume has grown. Directories have no size of their own.
async fn expand(
    deps: &Dependencies,
    pod: &Pod,
    claim: PersistentVolumeClaim,
    volume: &PersistentVolume,
    source: &LocalVolumeSource,
) -> Result<(), Error> {
    let Some(size) = expansion::grown(&claim, volume) else { return Ok(()) };
    let mounter = &deps.mounter;
    let place = mounts(&deps.paths.root).join(volume.metadata.name.as_deref().unwrap_or_default());
    if mounter.is_mount_point(&place)? {
        disk::grow(mounter, Path::new(&source.path), &place).await?;
    }
    Ok(expansion::report(&deps.csi, pod, claim, volume, size).await?)
}

/// Unmounts disks that no pod uses any more.
pub async fn release(mounter: &Mounter, root: &Path) -> Result<(), Error> {
    let mounts = mounts(root);
    if !mounts.exists() {
        return Ok(());
    }
    let entries = std::fs::read_dir(&mounts).inspect_err(|error| {
        tracing::warn!(directory = %mounts.display(), %error, "failed to list the mounts of local PersistentVolumes; unused ones stay mounted");
    })?;
    let mut outcome = Ok(());
    for entry in entries.flatten() {
        let volume = entry.file_name().to_string_lossy().into_owned();
        let place = entry.path();
        // A pod is about to use it, and formatting may take long.
        let Some(_guard) = LOCKS.try_lock(&place.to_string_lossy()) else { continue };
        let is_in_use =
            is_used(mounter, root, &volume).inspect_err(|error| warn_unreleased(&volume, error))?;
        if is_in_use {
            continue;
        }
        if mounter.is_mount_point(&place).inspect_err(|error| warn_unreleased(&volume, error))?
            && let Err(error) = disk::unmount(mounter, &place).await
        {
            warn_unreleased(&volume, &error);
            outcome = Err(error.into());
            continue;
        }
        let _ = std::fs::remove_dir(&place);
    }
    outcome
}

fn warn_unreleased(volume: &str, error: &impl std::fmt::Display) {
    tracing::warn!(volume, %error, "failed to unmount a local PersistentVolume; it stays mounted on this node");
}
