//! Distinguishes a new data directory from one whose store has lost its log.

use std::io;

use storage::Error;

use crate::disk::Disk;
use crate::files::FileName;

const VERSION_FILE: &str = "VERSION";
/// Upstream etcd's data subdirectory.
const ETCDS_DIRECTORY: &str = "member";

fn failed(e: io::Error) -> Error {
    Error::Unavailable(format!("begin a store: {e}"))
}

fn is_ours(name: &str) -> bool {
    ["log-", "data-", "checkpoint-", "snapshot-"].iter().any(|kind| name.starts_with(kind))
}

/// Creates a new store's log before its version file, so that a store without a log is known to have lost it.
pub fn log_first(disk: &dyn Disk) -> Result<(), Error> {
    let names = disk.list().map_err(failed)?;
    if names.iter().any(|name| name == ETCDS_DIRECTORY || is_ours(name)) {
        return Ok(());
    }
    // An empty file is left by an interrupted write.
    if names.iter().any(|name| name == VERSION_FILE)
        && disk.open(VERSION_FILE).and_then(|file| file.size()).map_err(failed)? > 0
    {
        return Ok(());
    }
    drop(disk.append_to(&FileName::Log { file: 1, first: 1 }.to_string(), 0).map_err(failed)?);
    disk.sync().map_err(failed)
}

/// Finds a non-empty file written by another version in an unversioned directory. Upstream etcd's files are an error.
pub fn foreign<'a>(disk: &dyn Disk, names: &'a [String]) -> Result<Option<&'a String>, Error> {
    if names.iter().any(|name| name == ETCDS_DIRECTORY) {
        return Err(Error::Unavailable(
            "the data directory belongs to etcd, whose files this program does not read. Start etcd on it, save a snapshot \
             (etcdctl snapshot save FILE), and restore it into a new directory (isopod etcd snapshot restore FILE --data-dir \
             DIRECTORY)"
                .into(),
        ));
    }
    for name in names.iter().filter(|name| is_ours(name)) {
        if disk.open(name).and_then(|file| file.size()).map_err(failed)? > 0 {
            return Ok(Some(name));
        }
    }
    Ok(None)
}

/// Rejects a store that has lost its files, which would otherwise start empty.
pub fn check_log(names: &[String]) -> Result<(), Error> {
    let is_log = |name: &String| matches!(FileName::parse(name), Some(FileName::Log { .. }));
    if names.iter().any(|name| is_log(name) || crate::checkpoint::parse_name(name).is_some()) {
        return Ok(());
    }
    Err(Error::Corrupt(
        "the data directory holds neither a log nor a checkpoint, though a store was initialized in it. Its files were \
         deleted, or its disk is not mounted"
            .into(),
    ))
}
