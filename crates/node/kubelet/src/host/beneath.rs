//! Opens a path in a volume without leaving the volume, whatever links a container has put there.

use std::ffi::OsStr;
use std::fs;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{MetadataExt, chown};
use std::path::{Component, Path, PathBuf};

use mounts::path_of;
use nix::errno::Errno;
use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat, openat2};
use nix::sys::stat::{Mode, mkdirat};

/// As [`open`], but creates nothing.
pub fn open_existing(volume: &Path, part: &Path) -> std::io::Result<OwnedFd> {
    let root = automounting(|flags| nix::fcntl::open(volume, flags, Mode::empty()))?;
    Ok(beneath(&root, part)?)
}

/// Opens `part` of `volume` with `O_PATH`. A missing one is created as a directory.
pub fn open(volume: &Path, part: &Path) -> std::io::Result<OwnedFd> {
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
}
