//! `subPath` mounts. A container could replace the subpath with a symlink, so it is opened without leaving the volume,
//! and the opened file is bind-mounted to a path that the kubelet owns.

use std::ffi::OsStr;
use std::fs;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{MetadataExt, chown};
use std::path::{Component, Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat, openat2};
use nix::mount::MsFlags;
use nix::sys::stat::{Mode, mkdirat};

use super::mounter::Mounter;
use crate::host::files::{is_listed, path_of};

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

fn open(volume: &Path, part: &Path) -> std::io::Result<OwnedFd> {
    let root = automounting(|flags| nix::fcntl::open(volume, flags, Mode::empty()))?;
    let opened = match beneath(&root, part) {
        Err(Errno::ENOENT) => make(&root, part).and_then(|()| beneath(&root, part)),
        opened => opened,
    };
    opened.map_err(|error| match error {
        Errno::EXDEV => std::io::Error::other("a link leads out of the volume"),
        other => other.into(),
    })
}

fn attach(mounter: &Mounter, opened: &OwnedFd, place: &Path) -> std::io::Result<()> {
    let source = path_of(opened);
    if mounter.is_mount_point(place)? {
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

/// Opens a path of any type. An automount point is mounted only for those who ask for a directory.
fn automounting(open: impl Fn(OFlag) -> nix::Result<OwnedFd>) -> nix::Result<OwnedFd> {
    let flags = OFlag::O_PATH | OFlag::O_CLOEXEC;
    match open(flags | OFlag::O_DIRECTORY) {
        Err(Errno::ENOTDIR) => open(flags),
        opened => opened,
    }
}

fn beneath(root: &OwnedFd, part: &Path) -> nix::Result<OwnedFd> {
    let how = OpenHow::new().resolve(ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_MAGICLINKS);
    let open = |part: &Path| automounting(|flags| openat2(root, part, how.flags(flags)));
    match open(part) {
        // The kernel refuses absolute links even if they end in the volume, and `..` while anything is renamed or mounted.
        Err(Errno::EXDEV | Errno::EAGAIN) => open(&without_links(root, part)?),
        opened => opened,
    }
}

/// Where `part` leads, relative to the volume. That may change at once, so it still has to be opened beneath the volume.
fn without_links(root: &OwnedFd, part: &Path) -> nix::Result<PathBuf> {
    let resolve = |path: PathBuf| {
        path.canonicalize().map_err(|error| error.raw_os_error().map_or(Errno::EINVAL, Errno::from_raw))
    };
    let volume = resolve(path_of(root))?;
    let target = resolve(volume.join(part))?;
    Ok(Path::new(".").join(target.strip_prefix(&volume).map_err(|_| Errno::EXDEV)?))
}

/// Makes the directories of `part` that are missing, one by one and each beneath the volume.
fn make(root: &OwnedFd, part: &Path) -> nix::Result<()> {
    let mut so_far = PathBuf::new();
    for component in part.components() {
        let parent = if so_far.as_os_str().is_empty() { None } else { Some(beneath(root, &so_far)?) };
        let Component::Normal(name) = component else { continue };
        so_far.push(name);
        let parent = parent.as_ref().unwrap_or(root);
        match mkdirat(parent, name, Mode::from_bits_truncate(0o750)) {
            Ok(()) => share(root, parent, name)?,
            Err(Errno::EEXIST) => {}
            Err(e) => return Err(e),
        }
    }
    Ok(())
}

/// Makes a new directory as open as the volume itself: the container's user has to get in. A running container may have
/// replaced it with a link to a file that it may not read.
fn share(root: &OwnedFd, parent: &OwnedFd, name: &OsStr) -> nix::Result<()> {
    let flags = OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
    let directory = openat(parent, name, flags, Mode::empty())?;
    let path = path_of(&directory);
    if let Ok(meta) = fs::metadata(path_of(root)) {
        let _ = fs::set_permissions(&path, meta.permissions());
        let _ = chown(&path, Some(meta.uid()), Some(meta.gid()));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, symlink};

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

    #[test]
    fn an_absolute_link_that_ends_in_the_volume_is_followed() {
        let directory = tempfile::tempdir().unwrap();
        let volume = directory.path().canonicalize().unwrap();
        fs::create_dir(volume.join("run")).unwrap();
        symlink(volume.join("run"), volume.join("link")).unwrap();
        for (part, target) in [("link", "run"), ("link/new/below", "run/new/below")] {
            let opened = open(&volume, Path::new(part)).unwrap();
            assert_eq!(fs::read_link(path_of(&opened)).unwrap(), volume.join(target));
        }
    }

    #[test]
    fn only_a_new_directory_gets_the_mode_of_the_volume() {
        let directory = tempfile::tempdir().unwrap();
        let volume = directory.path();
        fs::write(volume.join("key"), "private").unwrap();
        fs::create_dir(volume.join("closed")).unwrap();
        for (name, mode) in [(".", 0o777), ("key", 0o600), ("closed", 0o700)] {
            fs::set_permissions(volume.join(name), fs::Permissions::from_mode(mode)).unwrap();
        }
        symlink("key", volume.join("to-file")).unwrap();
        symlink("closed", volume.join("to-directory")).unwrap();
        let root = OwnedFd::from(fs::File::open(volume).unwrap());
        for name in ["to-file", "to-directory", "key"] {
            assert!(share(&root, &root, OsStr::new(name)).is_err(), "{name}");
        }
        open(volume, Path::new("new/below")).unwrap();
        let mode = |name: &str| fs::metadata(volume.join(name)).unwrap().permissions().mode() & 0o777;
        assert_eq!(["key", "closed", "new", "new/below"].map(mode), [0o600, 0o700, 0o777, 0o777]);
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
