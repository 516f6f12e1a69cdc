//! emptyDir volumes on disk, in memory or in huge pages.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use async_trait::async_trait;
use k8s_openapi::api::core::v1::{EmptyDirVolumeSource, Pod};
use mounts::entries;
use nix::mount::MsFlags;
use pod_options::TmpfsRoot;

use super::mounter::Mounter;
use super::setup::{Outcome, Setup, VolumeType};
use super::{Dependencies, TMPFS, pod_dir, volume_dir};
use crate::model::mounted::Mounted;
use crate::model::totals::pod_totals;
use crate::model::{quantity, spec};
use crate::runtime::carried_files;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("unknown storage medium {0:?}")]
    UnknownMedium(String),
    #[error("medium {0}: hugePages storage requested, but there is no resource request for huge pages")]
    NoHugePages(String),
    #[error("medium: {0} can't be used if container requests multiple huge page sizes")]
    SeveralPageSizes(String),
    #[error(transparent)]
    Io(#[from] std::io::Error),
}

/// A file system type and its mount options.
type FileSystem = (&'static str, String);

#[async_trait]
impl VolumeType for EmptyDirVolumeSource {
    fn plugin(&self) -> String {
        "empty-dir".into()
    }

    async fn set_up(&self, setup: &mut Setup<'_>, name: &str) -> Outcome {
        let path = setup.dir(&self.plugin(), name);
        let has_run = !setup.handle.observed().sandboxes.is_empty();
        set_up(setup.deps, setup.pod, self, &path, setup.fs_group(), has_run)?;
        let pod_dir = pod_dir(&setup.deps.paths.root, spec::uid(setup.pod));
        carried_files::give_to_empty_dir(&pod_dir, &path).map_err(Error::Io)?;
        Ok(Mounted::new(path, false))
    }
}

fn set_up(
    deps: &Dependencies,
    pod: &Pod,
    source: &EmptyDirVolumeSource,
    path: &Path,
    group: Option<u32>,
    has_run: bool,
) -> Result<(), Error> {
    let on_disk = source.medium.as_deref().is_none_or(str::is_empty);
    let is_there = if on_disk { path.exists() } else { deps.mounter.is_mount_point(path)? };
    // A container may have chosen the mode. One that none has used may be from a setup that was interrupted.
    if is_there && (has_run || !entries(path)?.is_empty()) {
        return Ok(());
    }
    let backing = match on_disk || is_there {
        true => None,
        false => Some(file_system(pod, source, quantity::of(Some(&deps.node.allocatable), "memory"))?),
    };
    Ok(create(&deps.mounter, path, backing, group)?)
}

/// Replaces the volume in memory at `path` with an empty one. No container may be using it.
pub fn renew(
    deps: &Dependencies,
    pod: &Pod,
    source: &EmptyDirVolumeSource,
    path: &Path,
    root: TmpfsRoot,
) -> Result<(), Error> {
    let group =
        spec::spec(pod).security_context.as_ref().and_then(|context| context.fs_group?.try_into().ok());
    detach(&deps.mounter, path)?;
    set_up(deps, pod, source, path, group, false)?;

    std::os::unix::fs::chown(path, root.uid, root.gid)?;
    if let Some(mode) = root.mode {
        fs::set_permissions(path, fs::Permissions::from_mode(mode))?;
    }
    Ok(())
}

/// Mounts an empty tmpfs like the one that a runtime gives a sandbox for `/dev/shm`, and returns its path. It lies among
/// the pod's `emptyDir` volumes and is removed with them, under a name that no volume can have.
pub fn renew_shared_memory(deps: &Dependencies, pod: &Pod) -> std::io::Result<PathBuf> {
    let path = volume_dir(&deps.paths.root, spec::uid(pod), "empty-dir", "dev.shm");
    fs::create_dir_all(&path)?;
    detach(&deps.mounter, &path)?;

    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
    deps.mounter.mount(Some(Path::new("shm")), &path, Some(TMPFS), flags, Some("mode=1777,size=65536k"))?;
    Ok(path)
}

fn detach(mounter: &Mounter, path: &Path) -> std::io::Result<()> {
    if mounter.is_mount_point(path)? {
        mounter.detach(path, false)?;
    }
    Ok(())
}

fn create(
    mounter: &Mounter,
    path: &Path,
    backing: Option<FileSystem>,
    group: Option<u32>,
) -> std::io::Result<()> {
    fs::create_dir_all(path)?;
    match backing {
        Some((TMPFS, options)) => super::in_memory::mount_tmpfs(mounter, path, MsFlags::empty(), &options)?,
        Some((kind, options)) => mounter.mount(
            Some(Path::new(kind)),
            path,
            Some(kind),
            MsFlags::empty(),
            Some(options.as_str()),
        )?,
        None => {}
    }
    if group.is_some() {
        std::os::unix::fs::chown(path, None, group)?;
    }
    // As upstream, a tmpfs keeps its sticky bit.
    let sticky = fs::metadata(path)?.permissions().mode() & 0o1000;
    let mode = sticky | if group.is_some() { 0o2777 } else { 0o777 };
    fs::set_permissions(path, fs::Permissions::from_mode(mode))
}

fn file_system(
    pod: &Pod,
    source: &EmptyDirVolumeSource,
    allocatable_memory: Option<i64>,
) -> Result<FileSystem, Error> {
    let medium = source.medium.as_deref().unwrap_or_default();
    if medium == "Memory" {
        let size_limit = source.size_limit.as_ref().and_then(|limit| quantity::value(&limit.0));
        let limits = [size_limit, pod_totals(pod).memory_limit, allocatable_memory];
        let size = limits.into_iter().flatten().filter(|bytes| *bytes > 0).min();
        return Ok((TMPFS, size.map(|bytes| format!("size={bytes}")).unwrap_or_default()));
    }
    let wanted = medium.strip_prefix("HugePages-").and_then(quantity::value);
    if wanted.is_none() && medium != "HugePages" {
        return Err(Error::UnknownMedium(medium.into()));
    }
    let containers = spec::init_containers(pod).iter().chain(&spec::spec(pod).containers);
    let mut sizes = containers
        .filter_map(|container| container.resources.as_ref())
        .chain(spec::spec(pod).resources.as_ref())
        .flat_map(|resources| resources.requests.iter().chain(&resources.limits).flatten())
        .filter_map(|(name, _)| quantity::value(name.strip_prefix("hugepages-")?))
        .filter(|size| wanted.is_none_or(|wanted| wanted == *size));
    let Some(size) = sizes.next() else {
        return Err(Error::NoHugePages(medium.into()));
    };
    if sizes.any(|other| other != size) {
        return Err(Error::SeveralPageSizes(medium.into()));
    }
    Ok(("hugetlbfs", format!("pagesize={size}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    use serde_json::json;

    #[test]
    fn the_directory_is_opened_to_all_and_keeps_its_sticky_bit() {
        for (before, want) in [(0o700, 0o777), (0o1777, 0o1777)] {
            let directory = tempfile::tempdir().unwrap();
            fs::set_permissions(&directory, fs::Permissions::from_mode(before)).unwrap();
            create(&Mounter::default(), directory.path(), None, None).unwrap();
            assert_eq!(fs::metadata(&directory).unwrap().permissions().mode() & 0o7777, want);
        }
    }

    #[test]
    fn mount_options_follow_the_medium_and_the_pod_limits() {
        let both = json!({"hugepages-2Mi": "2Mi", "hugepages-1Gi": "1Gi"});
        for (medium, size, limits, want) in [
            ("Memory", "0", json!({}), Some("size=900")),
            ("Memory", "700", json!({"memory": "500"}), Some("size=500")),
            ("Memory", "100", json!({"memory": "500"}), Some("size=100")),
            ("HugePages", "0", json!({"hugepages-2Mi": "4Mi"}), Some("pagesize=2097152")),
            ("HugePages-1Gi", "0", both.clone(), Some("pagesize=1073741824")),
            ("HugePages", "0", both, None),
            ("HugePages", "0", json!({}), None),
            ("Tape", "0", json!({}), None),
        ] {
            let pod = json!({"spec": {"containers": [{"name": "c", "resources": {"limits": limits}}]}});
            let source = apimachinery::object::typed(&json!({"medium": medium, "sizeLimit": size})).unwrap();
            let found = file_system(&apimachinery::object::typed(&pod).unwrap(), &source, Some(900));
            assert_eq!(found.ok().map(|(_, options)| options).as_deref(), want, "{medium} {size} {limits}");
        }
    }
}
