//! State files that only their owner may read, and the directories that hold them.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::{fs, io};

/// Replaces a file atomically and durably, and creates its directory if that is missing. Only the owner may read it.
pub fn replace(path: &Path, content: &[u8]) -> io::Result<()> {
    let directory = path.parent().unwrap_or(Path::new("/"));
    create_directories(directory)?;
    crate::write(path, content, 0o600)
}

/// Creates a directory and those above it, so that they survive a power cut.
pub fn create_directories(path: &Path) -> io::Result<()> {
    let missing: Vec<&Path> = path.ancestors().take_while(|above| !above.exists()).collect();
    fs::create_dir_all(path)?;
    missing.into_iter().try_for_each(crate::sync_parent)
}

/// Creates a directory if it is missing, and closes it to all users but its owner and group.
pub fn make_private(path: &Path) -> io::Result<()> {
    fs::create_dir_all(path)?;
    let mode = fs::metadata(path)?.permissions().mode() & 0o7777;
    if mode & 0o007 == 0 {
        Ok(())
    } else {
        fs::set_permissions(path, fs::Permissions::from_mode(mode & !0o007))
    }
}

/// Returns a function for `map_err` that puts `path` before an I/O error's message.
pub fn at(path: &Path) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}
