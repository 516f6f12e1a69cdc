//! Replaces files so that a reader, or the next start after a crash, finds either the old or the new contents.
//!
//! The new contents are first written to `.NAME.tmp` beside the file. That name is fixed, so that the next write
//! removes the leftover of a killed writer. It is hidden, so that programs that watch the directory ignore it.
//!
//! The store's engine does not use this crate, because it reaches its disk through a handle.

mod state;

use std::ffi::OsString;
use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

pub use state::{at, create_directories, make_private, replace};

/// Replaces `path` atomically and durably. The file gets exactly `mode`, whatever the umask.
pub fn write(path: &Path, contents: impl AsRef<[u8]>, mode: u32) -> io::Result<()> {
    let mut replacement = Replacement::begin(path, mode)?;
    replacement.write_all(contents.as_ref())?;
    replacement.commit()
}

/// Syncs the parent directory of `path`, which makes the creation, renaming or deletion of `path` durable.
pub fn sync_parent(path: &Path) -> io::Result<()> {
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    File::open(parent.unwrap_or(Path::new(".")))?.sync_all()
}

/// Returns `NAME` for the name of a temporary file, `.NAME.tmp`; `None` for any other name.
pub fn target_name(name: &str) -> Option<&str> {
    name.strip_prefix('.')?.strip_suffix(".tmp")
}

/// A temporary file that receives the new contents of a file, and replaces that file on commit. Dropping it without a
/// commit leaves the old file as it is.
pub struct Replacement {
    file: File,
    temporary: PathBuf,
    target: PathBuf,
    mode: u32,
    is_renamed: bool,
}

impl Replacement {
    /// Starts replacing the file at `path`, which will get the permissions `mode`. Blocks while another thread or
    /// process is replacing the same file.
    pub fn begin(path: &Path, mode: u32) -> io::Result<Replacement> {
        let mut name = OsString::from(".");
        name.push(path.file_name().ok_or(ErrorKind::IsADirectory)?);
        name.push(".tmp");
        let temporary = path.with_file_name(name);

        let file = create_locked(&temporary)?;
        Ok(Replacement { file, temporary, target: path.to_owned(), mode, is_renamed: false })
    }

    /// The new file, for setting its owner or times.
    pub fn file(&self) -> &File {
        &self.file
    }

    /// The path of the temporary file that holds the new contents until the commit, for verifying them.
    pub fn temporary_path(&self) -> &Path {
        &self.temporary
    }

    /// Replaces the file. Once this returns, the new contents survive a power failure.
    pub fn commit(mut self) -> io::Result<()> {
        self.file.set_permissions(Permissions::from_mode(self.mode))?;
        self.file.sync_all()?;
        self.rename()?;
        sync_parent(&self.target)
    }

    /// Replaces the file without waiting for the disk. Only for files that mean nothing after a reboot.
    pub fn commit_without_sync(mut self) -> io::Result<()> {
        self.file.set_permissions(Permissions::from_mode(self.mode))?;
        self.rename()
    }

    fn rename(&mut self) -> io::Result<()> {
        fs::rename(&self.temporary, &self.target)?;
        self.is_renamed = true;
        Ok(())
    }
}

impl Write for Replacement {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

impl Drop for Replacement {
    fn drop(&mut self) {
        if !self.is_renamed {
            let _ = fs::remove_file(&self.temporary);
        }
    }
}

/// Creates and locks the temporary file. The lock distinguishes it from a file that a killed writer has left. If the
/// file exists, this waits for its writer, or removes it if it is abandoned.
fn create_locked(temporary: &Path) -> io::Result<File> {
    loop {
        let attempt = match File::options().write(true).create_new(true).mode(0o600).open(temporary) {
            Ok(file) => lock(&file, temporary).map(|is_current| is_current.then_some(file)),
            // An existing file is never reused: it may have another owner, or be a link.
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {
                remove_abandoned(temporary).map(|()| None)
            }
            Err(error) => return Err(error),
        };

        match attempt {
            Ok(Some(file)) => return Ok(file),
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
            // Another writer has renamed or removed the file meanwhile.
            _ => {}
        }
    }
}

/// Removes a temporary file that a killed writer has left. If a live writer holds the file, waits for that writer
/// first, and removes the file only if it is still there.
fn remove_abandoned(temporary: &Path) -> io::Result<()> {
    if !temporary.symlink_metadata()?.is_file() {
        return fs::remove_file(temporary);
    }

    let file = File::open(temporary)?;
    if lock(&file, temporary)? {
        fs::remove_file(temporary)?;
    }
    Ok(())
}

/// Locks `file`, waiting for any other holder, and returns whether `path` still names it. Returns true at once if the
/// file cannot be locked.
fn lock(file: &File, path: &Path) -> io::Result<bool> {
    // Some network file systems have no locks. A single writer needs none.
    if file.lock().is_err() {
        return Ok(true);
    }
    Ok(path.symlink_metadata()?.ino() == file.metadata()?.ino())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replacement_that_is_not_committed_leaves_only_the_old_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("state");
        write(&path, "old", 0o666).unwrap();

        let mut replacement = Replacement::begin(&path, 0o600).unwrap();
        replacement.write_all(b"new").unwrap();
        drop(replacement);

        assert_eq!(fs::read_to_string(&path).unwrap(), "old");
        assert_eq!(path.metadata().unwrap().mode() & 0o777, 0o666);
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
    }

    #[test]
    fn a_leftover_temporary_file_is_not_written_through() {
        let directory = tempfile::tempdir().unwrap();
        let [path, leftover, other] =
            ["state", ".state.tmp", "other"].map(|name| directory.path().join(name));
        fs::write(&other, "other").unwrap();

        for link in [fs::hard_link, std::os::unix::fs::symlink] {
            link(&other, &leftover).unwrap();
            write(&path, "new", 0o600).unwrap();

            assert_eq!(fs::read_to_string(&path).unwrap(), "new");
            assert_eq!(fs::read_to_string(&other).unwrap(), "other");
        }
    }

    #[test]
    fn concurrent_writers_all_succeed_and_never_show_a_partial_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = &directory.path().join("state");

        std::thread::scope(|scope| {
            for writer in 0..4 {
                scope.spawn(move || {
                    for _ in 0..25 {
                        write(path, [writer; 4096], 0o600).unwrap();
                        let contents = fs::read(path).unwrap();
                        assert_eq!(contents, [contents[0]; 4096]);
                    }
                });
            }
        });
    }
}
