//! What a repository already has of a root, and so need not be fetched. Pure.
//!
//! Restic takes a file from the parent snapshot if its path, length, times and inode number are the same. The inode
//! numbers that it sees are ours to choose: a file keeps its number only as long as it keeps its content.

use std::collections::HashSet;
use std::hash::{BuildHasher, RandomState};

use volume_copy::content::Checksum;
use volume_copy::listing::{Listing, Record};

use super::view::ROOT_INODE;

/// After a reboot, one of so many parts of a root is compared with its backup: the one that has changed last.
const RECENT_PARTS: u64 = 30;
const RECENT_BYTES_MIN: u64 = 16 << 20;

struct Known {
    /// Of the path, and all else that restic compares. The key is secret, so a node cannot make two collide.
    hash: u64,
    version: u64,
    identity: u64,
    was_open: bool,
    was_linked: bool,
    inode: u64,
    checksum: Option<Checksum>,
}

#[derive(Default)]
pub struct Parent {
    pub snapshot: Option<String>,
    /// In order of hash.
    known: Vec<Known>,
    hasher: RandomState,
}

impl Parent {
    /// Adds a record of the snapshot that [`Parent::of_snapshot`] names afterwards.
    pub fn add(&mut self, record: &Record, inode: u64) {
        self.known.push(Known {
            hash: self.hash(record),
            version: record.version,
            identity: record.identity,
            was_open: record.is_open,
            was_linked: record.is_linked,
            inode,
            checksum: record.checksum,
        });
    }

    pub fn of_snapshot(mut self, id: String) -> Parent {
        self.known.sort_unstable_by_key(|known| known.hash);
        Parent { snapshot: Some(id), ..self }
    }

    fn hash(&self, record: &Record) -> u64 {
        let modified = record.is_file().then_some(record.entry.modified);
        self.hasher.hash_one((record.path(), &record.entry.kind, modified, record.length))
    }

    /// The index of what looks like the record, whatever its version.
    fn find_similar(&self, record: &Record) -> Option<usize> {
        self.known.binary_search_by_key(&self.hash(record), |known| known.hash).ok()
    }

    fn find(&self, record: &Record) -> Option<&Known> {
        Some(&self.known[self.find_similar(record)?]).filter(|known| known.version == record.version)
    }

    /// The positions of the files that have a new version, but probably the same content. After a
    /// restore or a `chown`, that is most of them.
    pub fn doubtful(&self, listing: &Listing) -> Vec<usize> {
        let doubtful = listing.files().filter(|(_, file)| {
            self.find_similar(file).is_some_and(|index| self.known[index].version != file.version)
        });
        doubtful.map(|(position, _)| position).collect()
    }

    /// Whether the file has several names now, or had in the snapshot. Restic may then read it despite an equal content.
    pub fn is_or_was_linked(&self, file: &Record) -> bool {
        file.is_linked || self.find_similar(file).is_some_and(|index| self.known[index].was_linked)
    }

    /// Counts the file's version as saved if the snapshot's file has this checksum.
    pub fn recognize(&mut self, file: &Record, checksum: Checksum) {
        if let Some(index) = self.find_similar(file)
            && self.known[index].checksum == Some(checksum)
        {
            self.known[index].version = file.version;
        }
    }

    /// The positions of the files that look unchanged, but are to be compared with the snapshot: those in the ascending
    /// `sample`, and after a reboot those that were most likely being written if the node crashed.
    pub fn suspects(&self, listing: &Listing, sample: &[usize]) -> Vec<usize> {
        let mut suspects = Vec::new();
        let mut idle = Vec::new();
        for (position, file) in listing.files() {
            let Some(known) = self.find(file) else { continue };
            let may_have_crashed = known.identity != file.identity;
            let is_busy = known.was_open || file.is_open;
            if sample.binary_search(&position).is_ok() || (may_have_crashed && is_busy) {
                suspects.push(position);
            } else if may_have_crashed {
                idle.push(position);
            }
        }

        listing.busiest_first(&mut idle);
        let mut bytes_left = RECENT_BYTES_MIN.max(listing.room() / RECENT_PARTS);
        for position in idle {
            if bytes_left == 0 {
                break;
            }
            bytes_left = bytes_left.saturating_sub(listing.records[position].room());
            suspects.push(position);
        }

        suspects.sort_unstable();
        suspects
    }

    /// The checksum of this version of the file in the snapshot.
    pub fn checksum(&self, file: &Record) -> Option<Checksum> {
        self.find(file)?.checksum
    }

    /// Counts these versions as not saved, under any of their names.
    pub fn distrust(&mut self, versions: &HashSet<u64>) {
        for known in self.known.iter_mut().filter(|known| versions.contains(&known.version)) {
            known.version = !known.version;
        }
    }

    /// The positions of the files that the snapshot lacks.
    pub fn lacking(&self, listing: &Listing) -> Vec<usize> {
        listing.files().filter(|(_, file)| self.find(file).is_none()).map(|(position, _)| position).collect()
    }

    /// Returns an inode number for each record. Afterwards, the files without a checksum are those that restic will read.
    pub fn assign_inodes(&self, listing: &mut Listing) -> Vec<u64> {
        let first_names = listing.first_names();
        let mut highest = self.known.iter().map(|known| known.inode).max().unwrap_or(ROOT_INODE);
        let mut taken = HashSet::from([ROOT_INODE]);
        let mut inodes = vec![ROOT_INODE];

        for (position, record) in listing.records.iter_mut().enumerate().skip(1) {
            let known = self.find(record);
            let inode = match (first_names.get(&position), known) {
                (Some(first), _) => inodes[*first],
                (None, Some(known)) if taken.insert(known.inode) => known.inode,
                _ => {
                    highest += 1;
                    highest
                }
            };
            record.checksum = known.filter(|known| known.inode == inode).and_then(|known| known.checksum);
            inodes.push(inode);
        }
        inodes
    }
}
