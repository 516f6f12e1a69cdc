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

/// Derives the versions of one tree's files from their metadata.
///
/// A version stands for a content only if the file had its [`crate::tree::write_back`] before it was read.
#[derive(Clone, Copy)]
pub struct Stamps {
    epoch: u64,
    pub tracks_mapped_writes: bool,
}

impl Stamps {
    pub fn of(tree: &Tree) -> io::Result<Stamps> {
        let tracks_mapped_writes = tree.tracks_mapped_writes()?;
        // A crash can keep a file's new content and lose its new times, so no version outlasts a reboot.
        let boot = fs::read("/proc/sys/kernel/random/boot_id").ok().filter(|_| tracks_mapped_writes);
        Ok(Stamps { epoch: boot.map_or_else(random, hash), tracks_mapped_writes })
    }

    pub fn version(self, metadata: &Metadata) -> u64 {
        let modified = (metadata.mtime(), metadata.mtime_nsec());
        hash((self.epoch, metadata.dev(), metadata.ino(), metadata.len(), changed(metadata), modified))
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
            identity: hash(found.id()),
            version: self.version(&found.metadata),
            is_linked: found.metadata.nlink() > 1,
            ..record
        }
    }
}
