//! `hostPath` volumes and their type checks.

use std::fs;
use std::os::unix::fs::{DirBuilderExt, FileTypeExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use async_trait::async_trait;
use k8s_openapi::api::core::v1::HostPathVolumeSource;

use super::claims::mount_options;
use super::setup::{Outcome, Persistent, Setup, VolumeType};
use crate::model::mounted::{Measure, Mounted};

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
        let path = setup.deps.paths.host_path(Path::new(&self.path));
        set_up(path, self.type_.as_deref().unwrap_or_default()).await
    }
}

#[async_trait]
impl VolumeType for Persistent<'_, HostPathVolumeSource> {
    fn plugin(&self) -> String {
        self.source.plugin()
    }

    async fn set_up(&self, setup: &mut Setup<'_>, _: &str) -> Outcome {
        // A pod that an earlier release started with them keeps its volume.
        if !mount_options(self.volume).is_empty() && setup.handle.observed().current().is_none() {
            return Err(Error::MountOptions.into());
        }
        set_up(PathBuf::from(&self.source.path), self.source.type_.as_deref().unwrap_or_default()).await
    }
}

async fn set_up(path: PathBuf, kind: &str) -> Outcome {
    check(&path, kind).await?;
    Ok(Mounted::new(path, false).measured(Measure::Nothing).keeping_labels())
}

/// Checks that `path` has the type `kind`, creating it for the `OrCreate` types.
pub async fn check(path: &Path, kind: &str) -> Result<(), Error> {
    let (path, kind) = (path.to_owned(), kind.to_owned());
    crate::host::files::blocking(move || check_blocking(&path, &kind)).await
}

fn check_blocking(path: &Path, kind: &str) -> Result<(), Error> {
    let failed = |error| Error::Io(crate::host::files::at(path)(error));
    let wrong = |wanted| Err(Error::WrongType { path: path.to_owned(), wanted });
    let meta = fs::metadata(path);
    match kind {
        "" => {
            // As runtimes do with a missing source of a bind mount.
            if meta.is_err() {
                fs::DirBuilder::new().recursive(true).mode(0o755).create(path).map_err(failed)?;
            }
            Ok(())
        }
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
