//! Makes way for a restore: a host path gets another name in its directory, and nothing ever deletes it there.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use crate::host_paths::{examine, mount_table, mounts_below};
use crate::room::{Reserve, Room};

/// Fails unless `path`, which has no links in it, can be renamed, and `bytes` more fit on its disk. `reserve` gets the
/// total bytes and inodes of that disk.
pub fn check(path: &Path, bytes: u64, reserve: impl FnOnce(u64, u64) -> Reserve) -> io::Result<()> {
    let parent = path.parent().ok_or(io::ErrorKind::InvalidInput)?;
    let metadata = fs::metadata(path)?;
    let mounts = mounts_below(parent, &mount_table()?);

    if mounts.iter().any(|mount| parent.join(mount).starts_with(path))
        || metadata.is_dir() && metadata.dev() != fs::metadata(parent)?.dev()
    {
        return Err(io::Error::other("it is a mount point, or contains one"));
    }
    if !metadata.is_dir() && !metadata.is_file() {
        return Err(io::Error::other("it is a socket, a pipe or a device"));
    }
    Room::of(parent, reserve)?.require(bytes)
}

/// Returns the new path. `identity` is that of the directory or file which the user has agreed to move.
pub(crate) fn rename(path: &Path, identity: &str) -> io::Result<PathBuf> {
    let parent = path.parent().ok_or(io::ErrorKind::InvalidInput)?;
    if examine(path)?.identity.as_deref() != Some(identity) {
        return Err(io::Error::other("it has been replaced meanwhile"));
    }

    let mut names = (1..u32::MAX).map(|number| {
        let mut name = path.as_os_str().to_owned();
        name.push(format!(".before-restore-{number}"));
        PathBuf::from(name)
    });
    let unused = names.find(|name| name.symlink_metadata().is_err()).ok_or(io::ErrorKind::AlreadyExists)?;

    fs::rename(path, &unused)?;
    File::open(parent)?.sync_all()?;
    Ok(unused)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_agreed_occupant_is_moved_and_it_replaces_no_earlier_one() {
        let project = tempfile::tempdir().unwrap();
        let file = project.path().join(".env");

        let moved = ["first", "second"].map(|content| {
            fs::write(&file, content).unwrap();
            assert!(rename(&file, "another").is_err());
            rename(&file, &examine(&file).unwrap().identity.unwrap()).unwrap()
        });

        assert_eq!(moved.map(|path| fs::read_to_string(path).unwrap()), ["first", "second"]);
        assert!(!file.exists());
    }

    #[test]
    fn the_disk_must_have_room_for_both() {
        let data = tempfile::tempdir().unwrap();
        let fits = |bytes| check(data.path(), bytes, |_, _| Reserve::default()).map_err(|error| error.kind());

        assert_eq!([1, u64::MAX].map(fits), [Ok(()), Err(io::ErrorKind::StorageFull)]);
    }
}
