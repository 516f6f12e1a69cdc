//! A replicated log as it is stored: the encoding of its entries, where they are, and Raft's durable state.

pub mod codec;

use std::collections::VecDeque;

use raft::eraftpb::{EntryType, HardState};
use storage::Error;

use crate::files::Files;

/// The location of an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Placed {
    pub term: u64,
    pub kind: EntryType,
    pub file: u32,
    pub offset: u32,
    pub len: u32,
    /// The checksum of the entry's data.
    pub crc: u32,
}

impl Placed {
    pub(crate) fn new(term: u64, kind: EntryType, (file, offset): (u32, u64), data: &[u8]) -> Placed {
        Placed { term, kind, file, offset: offset as u32, len: data.len() as u32, crc: crc32fast::hash(data) }
    }

    /// Reads the entry's data, and verifies it.
    pub(crate) fn read(&self, files: &Files) -> Result<Vec<u8>, Error> {
        let mut data = vec![0; self.len as usize];
        files.read(self.file, u64::from(self.offset), &mut data)?;
        if crc32fast::hash(&data) != self.crc {
            return Err(Error::Corrupt(format!(
                "an entry does not match its checksum: log file {:08x} is damaged at byte {} or in the {} bytes that follow",
                self.file, self.offset, self.len
            )));
        }
        Ok(data)
    }
}

/// The Raft state that a member needs in addition to its state machine.
#[derive(Clone, Debug, Default)]
pub struct Kept {
    pub hard: HardState,
    /// Index and term of the entry before the first one kept.
    pub before: (u64, u64),
    pub placed: VecDeque<Placed>,
    /// Frames that may hold entries which are not applied: their last index, and the file and byte where they begin.
    pub frames: VecDeque<(u64, u32, u64)>,
}

impl Kept {
    pub fn last(&self) -> u64 {
        self.before.0 + self.placed.len() as u64
    }

    /// The term of an entry; `None` if it was discarded or does not exist yet.
    pub fn term(&self, index: u64) -> Option<u64> {
        if index == self.before.0 {
            return Some(self.before.1);
        }
        self.placed(index).map(|placed| placed.term)
    }

    pub(crate) fn placed(&self, index: u64) -> Option<Placed> {
        self.placed.get(usize::try_from(index.checked_sub(self.before.0 + 1)?).ok()?).copied()
    }

    /// Stores an entry's location and truncates all later entries.
    pub fn put(&mut self, index: u64, placed: Placed) -> bool {
        let Some(at) = index.checked_sub(self.before.0 + 1).map(|at| at as usize) else { return false };
        if at > self.placed.len() {
            return false;
        }
        self.placed.truncate(at);
        self.placed.push_back(placed);
        true
    }

    pub(crate) fn pop(&mut self) {
        if let Some(first) = self.placed.pop_front() {
            self.before = (self.before.0 + 1, first.term);
        }
    }
}
