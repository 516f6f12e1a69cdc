//! Finds external programs in the directories of `PATH`, or in given directories.

use std::path::{Path, PathBuf};

/// The directories in which distributions install programs. A user's `PATH` may lack some of them, as it does after
/// `su` on Debian.
pub const SYSTEM_DIRECTORIES: [&str; 6] =
    ["/usr/local/sbin", "/usr/local/bin", "/usr/sbin", "/usr/bin", "/sbin", "/bin"];

/// The directories of `PATH`, without empty entries.
pub fn directories() -> Vec<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).filter(|directory| !directory.as_os_str().is_empty()).collect()
}

/// The first file of this name in the directories of `PATH`.
pub fn find(name: &str) -> Option<PathBuf> {
    find_in(name, directories())
}

/// The first file of this name in `directories`.
pub fn find_in(name: &str, directories: impl IntoIterator<Item: AsRef<Path>>) -> Option<PathBuf> {
    directories.into_iter().map(|directory| directory.as_ref().join(name)).find(|file| file.is_file())
}
