//! The host paths whose files a restore could not bring back. The restore records each in a file, and the kubelet
//! starts no pod on such a path until the user has put something there.

use std::path::{Path, PathBuf};
use std::{fs, io};

/// The directory of the records, within the data directory.
pub const RECORDS: &str = "backup-state/awaited-paths";

/// Fails if `path` is an awaited one or lies within one. Forgets the paths that are back.
pub fn check(records: &Path, path: &Path) -> io::Result<()> {
    let entries = match fs::read_dir(records) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        entries => entries?,
    };

    for entry in entries {
        let record = entry?.path();
        let awaited = match fs::read_to_string(&record) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            text => PathBuf::from(text?),
        };
        // An interrupted write can leave an empty file, and every path begins with the empty one.
        if !awaited.is_absolute() || !path.starts_with(&awaited) {
            continue;
        }

        if !awaited.try_exists()? {
            return Err(io::Error::other(explain(&awaited)));
        }
        // A record that stays does no harm while its path exists.
        let _ = fs::remove_file(record);
    }
    Ok(())
}

pub fn explain(awaited: &Path) -> String {
    format!(
        "{} was not in the restored backup, and its pods wait for it. Move your own copy there, or create it to \
         start without its files",
        awaited.display()
    )
}
