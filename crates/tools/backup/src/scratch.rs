//! Temporary directories on the server's disk. Those of a killed command are deleted by the next one.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::Path;

use mounts::Space;
use tempfile::TempDir;

pub struct Scratch {
    directory: TempDir,
    /// A shared lock on the directory above, which tells other commands that something there is in use.
    _in_use: Option<File>,
}

impl Scratch {
    /// A machine without a cluster, or a user who is not root, gets the system's temporary directory.
    pub fn new(state_dir: &Path) -> io::Result<Scratch> {
        let mut builder = tempfile::Builder::new();
        builder.permissions(Permissions::from_mode(0o700));

        let parent = state_dir.join("scratch");
        let _ = fs::DirBuilder::new().mode(0o700).create(&parent);
        let Ok(lock) = File::open(&parent) else {
            return Ok(Scratch { directory: builder.tempdir()?, _in_use: None });
        };

        if lock.try_lock().is_ok() {
            for left in fs::read_dir(&parent)? {
                let _ = fs::remove_dir_all(left?.path());
            }
        }
        lock.lock_shared()?;
        Ok(Scratch { directory: builder.tempdir_in(parent)?, _in_use: Some(lock) })
    }

    pub fn path(&self) -> &Path {
        self.directory.path()
    }

    pub fn free_bytes(&self) -> io::Result<u64> {
        Ok(Space::of(self.path())?.free_bytes)
    }
}
