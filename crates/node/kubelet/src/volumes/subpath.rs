//! `subPath` mounts. A container could replace the subpath with a symlink, so it is opened without leaving the volume,
//! and the opened file is bind-mounted to a path that the kubelet owns.

use std::fs;
use std::os::fd::OwnedFd;
use std::path::{Component, Path, PathBuf};

use mounts::{is_same_file, path_of};
use nix::mount::MsFlags;

use super::mounter::Mounter;
use crate::host::beneath::open;
use crate::host::files::is_listed;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("subPath {0:?} must be relative and must not contain '..'")]
    LeavesVolume(String),
    #[error("failed to prepare subPath {part:?}: {error}")]
    Prepare { part: String, error: std::io::Error },
    #[error(transparent)]
    Io(#[from] std::io::Error),
}

/// Bind-mounts `part` of `volume` at `place` and returns that. A missing subpath is created as a directory.
pub fn bind(mounter: &Mounter, volume: &Path, part: &str, place: &Path) -> Result<PathBuf, Error> {
    if Path::new(part).components().any(|c| matches!(c, Component::ParentDir | Component::RootDir)) {
        return Err(Error::LeavesVolume(part.to_owned()));
    }
    let fail = |error| Error::Prepare { part: part.to_owned(), error };
    attach(mounter, &open(volume, Path::new(part)).map_err(fail)?, place).map_err(fail)?;
    Ok(place.to_path_buf())
}

fn attach(mounter: &Mounter, opened: &OwnedFd, place: &Path) -> std::io::Result<()> {
    let source = path_of(opened);
    if mounter.is_mount_point(place)? {
        // The runtime may be mounting it right now, for a start that an earlier kubelet has asked for.
        if is_same_file(&source, place) {
            return Ok(());
        }
        let _ = mounter.detach(place, true);
    }
    if let Some(parent) = place.parent() {
        fs::create_dir_all(parent)?;
    }
    // The subpath may have been of the other type before. Neither call removes what is still mounted.
    let _ = fs::remove_file(place).or_else(|_| fs::remove_dir(place));
    if fs::metadata(&source)?.is_dir() {
        fs::create_dir_all(place)?;
    } else if !is_listed(place) {
        // An existing file may still be a mount of the volume's file, which this would truncate.
        fs::write(place, b"")?;
    }
    Ok(mounter.mount(Some(source.as_path()), place, None, MsFlags::MS_BIND | MsFlags::MS_REC, None)?)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{MetadataExt, symlink};

    use super::*;

    /// CVE-2017-1002101.
    #[test]
    fn a_link_does_not_lead_out_of_the_volume() {
        let directory = tempfile::tempdir().unwrap();
        let [volume, host, place] = ["volume", "host", "place"].map(|name| directory.path().join(name));
        for path in [&volume, &host] {
            fs::create_dir(path).unwrap();
        }
        symlink(&host, volume.join("absolute")).unwrap();
        symlink("../host", volume.join("relative")).unwrap();
        symlink("../host/new", volume.join("dangling")).unwrap();
        for part in ["absolute", "relative", "dangling", "absolute/new", "relative/new", "../host", "/"] {
            assert!(bind(&Mounter::default(), &volume, part, &place).is_err(), "{part}");
        }
        let refusal = bind(&Mounter::default(), &volume, "relative", &place).unwrap_err().to_string();
        assert_eq!(refusal, "failed to prepare subPath \"relative\": a link leads out of the volume");
        assert!(!place.exists() && !host.join("new").exists());
    }

    /// CVE-2021-25741.
    #[test]
    fn a_subpath_that_becomes_a_link_after_the_check_mounts_what_was_checked() {
        let directory = tempfile::tempdir().unwrap();
        let [volume, host, place] = ["volume", "host", "place"].map(|name| directory.path().join(name));
        for path in [volume.join("sub/own"), host.join("foreign")] {
            fs::create_dir_all(path).unwrap();
        }
        let checked = open(&volume, Path::new("sub")).unwrap();
        fs::rename(volume.join("sub"), volume.join("moved")).unwrap();
        symlink(&host, volume.join("sub")).unwrap();
        if attach(&Mounter::default(), &checked, &place).is_err() {
            return crate::host::files::tests::report_skipped();
        }
        let seen = (place.join("own").exists(), place.join("foreign").exists());
        Mounter::default().detach(&place, false).unwrap();
        assert_eq!(seen, (true, false));
    }

    /// Unlike autofs, the automount point `tracing` of debugfs needs no daemon.
    #[test]
    fn an_automount_point_is_mounted_before_it_is_opened() {
        for (volume, part) in [("", "tracing"), ("tracing", ".")] {
            if !prerequisites::root() {
                return;
            }
            let (mounter, directory) = (Mounter::default(), tempfile::tempdir().unwrap());
            let (top, point) = (directory.path(), directory.path().join("tracing"));
            if mounter.mount(Some("none".as_ref()), top, Some("debugfs"), MsFlags::empty(), None).is_err() {
                return prerequisites::kernel_lacks("debugfs");
            }
            let device = |path: &Path| fs::metadata(path).map(|meta| meta.dev());
            let opened =
                is_listed(&point).then(|| device(&path_of(&open(&top.join(volume), part.as_ref())?)));
            let outer = device(top);
            mounter.detach(top, true).unwrap();
            let Some(opened) = opened else { return prerequisites::kernel_lacks("`tracing` in debugfs") };
            assert_ne!(opened.unwrap(), outer.unwrap(), "{volume:?} {part:?}");
        }
    }

    #[test]
    fn a_subpath_may_change_between_file_and_directory() {
        let mounter = Mounter(std::sync::Arc::new(crate::volumes::sync_tests::FakeMounts::default()));
        let directory = tempfile::tempdir().unwrap();
        let [volume, place] = ["volume", "place"].map(|name| directory.path().join(name));
        fs::create_dir_all(volume.join("directory")).unwrap();
        fs::write(volume.join("file"), "").unwrap();
        for part in ["file", "directory", "file"] {
            bind(&mounter, &volume, part, &place).unwrap();
            assert_eq!(place.is_dir(), part == "directory");
        }
    }
}
