//! The one recursive deletion.

use std::ffi::OsString;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::{fs, io};

use nix::errno::Errno;
use nix::fcntl::{OFlag, open, openat};
use nix::sys::stat::{Mode, fstat};
use nix::unistd::{UnlinkatFlags, unlinkat};

/// A path that leads to an open file, however that was renamed or replaced since.
pub fn path_of(file: &OwnedFd) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}

/// The names in an open directory.
pub fn names(directory: &OwnedFd) -> io::Result<Vec<OsString>> {
    fs::read_dir(path_of(directory))?.map(|entry| entry.map(|entry| entry.file_name())).collect()
}

/// Deletes a file, or a directory with all in it; one that is gone is no error. Fails at a mount point, whose files are
/// somebody else's, and follows no link. Containers choose the depth, so it costs neither stack nor descriptors.
pub fn remove_tree(path: &Path) -> io::Result<()> {
    let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, format!("cannot delete {}", path.display())));
    };
    let flags = OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
    let identity = |directory: &OwnedFd| fstat(directory).map(|stat| (stat.st_dev, stat.st_ino));
    let mut directory = match open(&Path::new(".").join(parent), flags, Mode::empty()) {
        Err(Errno::ENOENT) => return Ok(()),
        opened => opened?,
    };
    let (mut left, mut above) = (vec![name.to_owned()], Vec::new());
    loop {
        let Some(name) = left.pop() else {
            let Some((emptied, expected, rest)): Option<(OsString, _, _)> = above.pop() else {
                return Ok(());
            };
            directory = openat(&directory, "..", flags, Mode::empty())?;
            if identity(&directory)? != expected {
                return Err(io::Error::other(format!("{} changed while it was deleted", path.display())));
            }
            unlinkat(&directory, emptied.as_os_str(), UnlinkatFlags::RemoveDir)?;
            left = rest;
            continue;
        };
        let removed = match unlinkat(&directory, name.as_os_str(), UnlinkatFlags::NoRemoveDir) {
            // The kernel reports a mount point before it looks whether a directory is empty.
            Err(Errno::EISDIR) => unlinkat(&directory, name.as_os_str(), UnlinkatFlags::RemoveDir),
            removed => removed,
        };
        match removed {
            Ok(()) | Err(Errno::ENOENT) => {}
            Err(Errno::ENOTEMPTY | Errno::EEXIST) => {
                let inner = openat(&directory, name.as_os_str(), flags | OFlag::O_NOFOLLOW, Mode::empty())?;
                above.push((name, identity(&directory)?, std::mem::replace(&mut left, names(&inner)?)));
                directory = inner;
            }
            Err(Errno::EBUSY) => {
                let point = fs::read_link(path_of(&directory))?.join(name);
                return Err(io::Error::other(format!("{} is still mounted", point.display())));
            }
            Err(error) => return Err(error.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tree_of_any_depth_is_deleted_without_following_links() {
        let directory = tempfile::tempdir().unwrap();
        let [tree, kept] = ["tree", "kept"].map(|name| directory.path().join(name));
        for path in [&tree, &kept] {
            fs::create_dir(path).unwrap();
            fs::write(path.join("file"), "").unwrap();
        }
        std::os::unix::fs::symlink(&kept, tree.join("link")).unwrap();
        let outer = tree.with_extension("outer");
        for _ in 0..2000 {
            fs::create_dir(&outer).unwrap();
            fs::rename(&tree, outer.join("deeper")).unwrap();
            fs::rename(&outer, &tree).unwrap();
        }

        for _ in 0..2 {
            remove_tree(&tree).unwrap();
        }
        assert!(!tree.exists() && kept.join("file").exists());
        assert!(remove_tree(&kept.join("..")).is_err());
    }

    #[test]
    fn deletion_stops_at_a_mount_point() {
        let directory = tempfile::tempdir().unwrap();
        let [tree, data] = ["tree", "data"].map(|name| directory.path().join(name));
        let point = tree.join("a/b/c/d/e/mount");
        for path in [&point, &data] {
            fs::create_dir_all(path).unwrap();
        }
        fs::write(data.join("file"), "").unwrap();
        let none = None::<&str>;
        if nix::mount::mount(Some(&data), &point, none, nix::mount::MsFlags::MS_BIND, none).is_err() {
            return prerequisites::missing("the right to mount file systems");
        }
        let removed = remove_tree(&tree);
        nix::mount::umount(&point).unwrap();
        assert!(removed.unwrap_err().to_string().ends_with("e/mount is still mounted"));
        assert!(data.join("file").exists());
    }
}
