//! What a repository already has of a root, and so need not be fetched. Pure.
//!
//! Restic takes a file from the parent snapshot if its path, length, times and inode number are the same. The inode
//! numbers that it sees are ours to choose: a file keeps its number for exactly as long as it keeps its version.

use std::collections::HashSet;
use std::hash::{BuildHasher, RandomState};

use volume_copy::content::Checksum;
use volume_copy::listing::{Listing, Record};

use super::view::ROOT_INODE;

struct Known {
    /// Of the path and the version. The key is secret, so a node cannot make two collide.
    hash: u64,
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
        self.known.push(Known { hash: self.hash(record), inode, checksum: record.checksum });
    }

    pub fn of_snapshot(mut self, id: String) -> Parent {
        self.known.sort_unstable_by_key(|known| known.hash);
        Parent { snapshot: Some(id), ..self }
    }

    fn hash(&self, record: &Record) -> u64 {
        self.hasher.hash_one((record.path(), &record.entry.kind, record.version, record.length))
    }

    fn find(&self, record: &Record) -> Option<&Known> {
        let found = self.known.binary_search_by_key(&self.hash(record), |known| known.hash);
        found.ok().map(|index| &self.known[index])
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
