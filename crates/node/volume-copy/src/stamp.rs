//! Tells from a file's metadata whether it has changed.

use std::fs::{self, Metadata};
use std::hash::{BuildHasher, DefaultHasher, Hash, Hasher, RandomState};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crate::listing::Record;
use crate::tree::{Found, Tree};

/// A write sets a file's times when it begins, so the times of a file that changed more recently prove nothing.
pub const WRITE_DURATION_MAX: Duration = Duration::from_secs(2);
/// A file that is written only once, such as a photo, is usually complete this long after its birth.
const CREATION_DURATION_MAX: Duration = Duration::from_secs(3600);

pub fn hash(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

pub fn random() -> u64 {
    RandomState::new().hash_one(0)
}

pub fn now() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

/// The time of the last status change, which no process can set.
pub fn changed(metadata: &Metadata) -> Duration {
    Duration::new(metadata.ctime().max(0) as u64, metadata.ctime_nsec() as u32)
}

pub fn age(metadata: &Metadata) -> Duration {
    now().abs_diff(changed(metadata))
}

/// For how long two writes may get the same time: a tick of the kernel, or a second on some file systems.
pub fn granularity(metadata: &Metadata) -> Duration {
    Duration::from_millis(if metadata.ctime_nsec() == 0 { 1050 } else { 50 })
}

/// Whether the file was written to long after its birth, as a database is.
fn is_updated_in_place(metadata: &Metadata) -> bool {
    let (Ok(born), Ok(modified)) = (metadata.created(), metadata.modified()) else { return false };
    modified.duration_since(born).is_ok_and(|time| time > CREATION_DURATION_MAX)
}

/// Derives the versions of one tree's files from their metadata.
///
/// A version stands for a content only if the file had its [`crate::tree::write_back`] before it was read.
///
/// Versions outlast a reboot and a new mount, but identities do not. A crash can keep what was written over a part of a
/// file and lose the new times, so an equal version is proof only together with an equal identity.
#[derive(Clone, Copy)]
pub struct Stamps {
    /// Random on a file system whose times prove nothing.
    epoch: u64,
    boot: u64,
    pub tracks_mapped_writes: bool,
}

impl Stamps {
    pub fn of(tree: &Tree) -> io::Result<Stamps> {
        Ok(Stamps {
            epoch: if tree.tracks_closed_files()? { 0 } else { random() },
            boot: fs::read("/proc/sys/kernel/random/boot_id").map_or_else(|_| random(), hash),
            tracks_mapped_writes: tree.tracks_mapped_writes()?,
        })
    }

    pub fn version(self, metadata: &Metadata) -> u64 {
        let modified = (metadata.mtime(), metadata.mtime_nsec());
        // These are the files in which a crash is likely to hide a write. NFS does not always report a time of birth.
        let boot = (self.tracks_mapped_writes && is_updated_in_place(metadata)).then_some(self.boot);
        hash((self.epoch, boot, metadata.ino(), metadata.len(), changed(metadata), modified))
    }

    pub fn record(self, found: &Found) -> Record {
        let record = Record::of(found.entry.clone());
        if !record.is_file() {
            return record;
        }
        Record {
            length: found.metadata.len(),
            allocated: found.metadata.blocks() * 512,
            changed: changed(&found.metadata).as_nanos() as u64,
            identity: hash((self.boot, found.id())),
            version: self.version(&found.metadata),
            is_linked: found.metadata.nlink() > 1,
            ..record
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reboot_changes_every_identity_but_only_the_versions_of_files_that_are_updated_in_place() {
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join("photo"), "").unwrap();
        let database = fs::File::create(directory.path().join("database")).unwrap();
        database.set_modified(SystemTime::now() + 2 * CREATION_DURATION_MAX).unwrap();

        let check = |found: Found| {
            let [before, after] =
                [1, 2].map(|boot| Stamps { epoch: 0, boot, tracks_mapped_writes: true }.record(&found));
            let is_database = before.path() == b"./database" && found.metadata.created().is_ok();

            assert_eq!(before.identity != after.identity, before.is_file());
            assert_eq!(before.version != after.version, is_database);
            Ok(())
        };
        Tree::open(directory.path()).unwrap().walk(check).unwrap();
    }
}
