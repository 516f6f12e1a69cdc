//! `hostPath` volumes and their type checks.

use std::fs;
use std::os::unix::fs::{DirBuilderExt, FileTypeExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use async_trait::async_trait;
use k8s_openapi::api::core::v1::HostPathVolumeSource;

use super::claims::mount_options;
use super::local_path;
use super::setup::{Outcome, Persistent, Setup, VolumeType};
use crate::host::bounded;
use crate::model::events::pod_reference;
use crate::model::mounted::{Measure, Mounted};
use crate::plugins::host_view::{self, Scope};

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("hostPath type check failed: {} is not a {wanted}", path.display())]
    WrongType { path: PathBuf, wanted: &'static str },
    #[error("{0} is an invalid volume type")]
    UnknownType(String),
    #[error("mount options are not supported for this volume type")]
    MountOptions,
    #[error(transparent)]
    Io(#[from] std::io::Error),
}

#[async_trait]
impl VolumeType for HostPathVolumeSource {
    fn plugin(&self) -> String {
        "host-path".into()
    }

    async fn set_up(&self, setup: &mut Setup<'_>, _: &str) -> Outcome {
        if self.path == pod_options::HOST_ACCESS {
            return set_up(PathBuf::from("/dev/null"), "").await;
        }

        check_not_awaited(setup.deps.awaited_paths_dir.clone(), self.path.clone()).await?;
        // A program on the host may have created the path through /var/lib/kubelet.
        host_view::update(&setup.deps.paths.root, Scope::Node);
        let path = setup.deps.paths.host_path(Path::new(&self.path));
        set_up(path, self.type_.as_deref().unwrap_or_default()).await
    }
}

#[async_trait]
impl VolumeType for Persistent<'_, HostPathVolumeSource> {
    fn plugin(&self) -> String {
        self.source.plugin()
    }

    async fn set_up(&self, setup: &mut Setup<'_>, name: &str) -> Outcome {
        let is_local_path = local_path::is_provisioned(self.volume);
        if !mount_options(self.volume).is_empty() {
            // The provisioner copies them from the class, whatever the type of the volume. A pod that has started with
            // such options keeps its volume, also when a reboot has stopped its sandbox.
            if !is_local_path && setup.handle.observed().sandboxes.is_empty() {
                return Err(Error::MountOptions.into());
            }
            let text =
                format!("The mountOptions of volume {name} have no effect: its type is hostPath, not local");
            setup.deps.events.warning(&pod_reference(setup.pod), "MountOptionsIgnored", text);
        }

        check_not_awaited(setup.deps.awaited_paths_dir.clone(), self.source.path.clone()).await?;
        if is_local_path {
            // The directory must exist whatever the type says: a stored volume may have `DirectoryOrCreate`.
            let path = local_path::locate_own(&setup.deps.volume_roots, &self.source.path).await?;
            return Ok(Mounted { must_exist: true, is_local_path, ..set_up(path, "Directory").await? });
        }
        set_up(PathBuf::from(&self.source.path), self.source.type_.as_deref().unwrap_or_default()).await
    }
}

/// Fails while the path lacks the files that it had before a restore.
pub(super) async fn check_not_awaited(records: PathBuf, path: String) -> Result<(), Error> {
    Ok(bounded::call(Path::new(&path), move |path| volume_copy::awaited::check(&records, path)).await?)
}

async fn set_up(path: PathBuf, kind: &str) -> Outcome {
    // An init container may yet create a path without a type, perhaps as a file. If it is still missing when a container
    // mounts it, the runtime makes a directory.
    if !kind.is_empty() {
        check(&path, kind).await?;
    }
    Ok(Mounted::new(path, false).measured(Measure::Nothing).keeping_labels())
}

/// Fails if a provisioned directory has vanished since its setup: the runtime would give the container an empty one.
pub async fn check_provisioned(volume: &Mounted) -> Result<(), local_path::Error> {
    if volume.must_exist && !bounded::call(&volume.path, Path::try_exists).await? {
        return Err(local_path::Error::Missing(volume.path.clone()));
    }
    Ok(())
}

/// Makes a missing host path a directory, for a `subPath` mount: the runtime gets only the subpath.
pub async fn create_if_missing(volume: &Mounted) -> Result<(), Error> {
    if volume.plugin == super::HOST_PATH && !bounded::call(&volume.path, Path::try_exists).await? {
        check(&volume.path, "DirectoryOrCreate").await?;
    }
    Ok(())
}

/// Checks that `path` has the type `kind`, creating it for the `OrCreate` types.
pub async fn check(path: &Path, kind: &str) -> Result<(), Error> {
    let kind = kind.to_owned();
    bounded::call(path, move |path| check_blocking(path, &kind)).await
}

fn check_blocking(path: &Path, kind: &str) -> Result<(), Error> {
    let failed = |error| Error::Io(atomic_file::at(path)(error));
    let wrong = |wanted| Err(Error::WrongType { path: path.to_owned(), wanted });
    let meta = fs::metadata(path);
    match kind {
        "DirectoryOrCreate" => match meta {
            Ok(m) if m.is_dir() => Ok(()),
            Ok(_) => wrong("directory"),
            Err(_) => fs::DirBuilder::new().recursive(true).mode(0o755).create(path).map_err(failed),
        },
        "FileOrCreate" => match meta {
            Ok(m) if m.is_file() => Ok(()),
            Ok(_) => wrong("file"),
            Err(_) => fs::OpenOptions::new()
                .create(true)
                .append(true)
                .mode(0o644)
                .open(path)
                .map(drop)
                .map_err(failed),
        },
        _ => {
            let kind_of = meta.ok().map(|m| m.file_type());
            let (fits, what) = match kind {
                "Directory" => (kind_of.is_some_and(|t| t.is_dir()), "directory"),
                "File" => (kind_of.is_some_and(|t| t.is_file()), "file"),
                "Socket" => (kind_of.is_some_and(|t| t.is_socket()), "socket file"),
                "CharDevice" => (kind_of.is_some_and(|t| t.is_char_device()), "character device"),
                "BlockDevice" => (kind_of.is_some_and(|t| t.is_block_device()), "block device"),
                other => return Err(Error::UnknownType(other.to_owned())),
            };
            if fits { Ok(()) } else { wrong(what) }
        }
    }
}
