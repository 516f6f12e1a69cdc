//! Raft's view of the engine's log. Memory holds the locations of recent entries and a few megabytes of the newest;
//! what a slow member lacks is read from the log's files. A member further behind gets a snapshot.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use raft::eraftpb::{ConfState, Entry, Snapshot};
use raft::{GetEntriesContext, RaftState, Storage, StorageError};

use crate::raft_log::{Kept, Placed};
use crate::shared::Shared;

/// Entries that a slow member can still catch up from.
const KEPT_MAX: usize = 1 << 17;

/// Newest entries in memory.
const RECENT_BYTES: usize = 4 << 20;

/// The log behind Raft's storage trait.
pub struct Entries {
    shared: Arc<Shared>,
    pub kept: Kept,
    /// The newest entries, without a gap up to the last.
    recent: VecDeque<Entry>,
    recent_bytes: usize,
    pub members: ConfState,
    /// The last entry applied.
    pub applied: u64,
}

impl Entries {
    pub(crate) fn new(shared: Arc<Shared>, kept: Kept, members: ConfState, applied: u64) -> Entries {
        Entries { shared, kept, recent: VecDeque::new(), recent_bytes: 0, members, applied }
    }

    /// Adds entries that were just written to the log.
    pub fn append(&mut self, entries: Vec<Entry>, placed: &[Placed]) {
        for (entry, placed) in entries.into_iter().zip(placed) {
            while self.recent.back().is_some_and(|last| last.index >= entry.index) {
                self.recent_bytes -= self.recent.pop_back().map_or(0, |e| e.data.len() + 100);
            }
            self.kept.put(entry.index, *placed);
            self.recent_bytes += entry.data.len() + 100;
            self.recent.push_back(entry);
        }
        while self.recent_bytes > RECENT_BYTES && self.recent.len() > 1 {
            self.recent_bytes -= self.recent.pop_front().map_or(0, |e| e.data.len() + 100);
        }
        while self.kept.placed.len() > KEPT_MAX && self.kept.before.0 < self.applied {
            self.kept.pop();
        }
    }

    /// Drops the entries in files that are about to be removed; all of them are applied.
    pub fn forget(&mut self, files: &[u32]) {
        let Some(last) = files.iter().max() else { return };
        while self.kept.before.0 < self.applied && self.kept.placed.front().is_some_and(|p| p.file <= *last) {
            self.kept.pop();
        }
    }

    /// Resets the entries to follow a snapshot.
    pub fn restart(&mut self, index: u64, term: u64, members: ConfState) {
        self.kept.before = (index, term);
        self.kept.placed.clear();
        self.kept.frames.clear();
        self.recent.clear();
        (self.recent_bytes, self.applied, self.members) = (0, index, members);
    }

    pub fn placed(&self, index: u64) -> Option<Placed> {
        self.kept.placed(index)
    }

    fn entry(&self, index: u64) -> raft::Result<Entry> {
        let first = self.recent.front().map_or(u64::MAX, |e| e.index);
        if let Some(entry) = index.checked_sub(first).and_then(|at| self.recent.get(at as usize)) {
            return Ok(entry.clone());
        }
        let placed = self.placed(index).ok_or(StorageError::Unavailable)?;
        let data = placed.read(&self.shared.files).map_err(|error| {
            self.shared.files.disk_health.damaged_entry(index, &error);
            if index <= self.applied {
                // Raft then sends the state, whose values have checksums of their own.
                return StorageError::Compacted;
            }
            self.shared.fail(error);
            StorageError::LogTemporarilyUnavailable
        })?;
        let mut entry = Entry { index, term: placed.term, data: Bytes::from(data), ..Entry::default() };
        entry.set_entry_type(placed.kind);
        Ok(entry)
    }
}

impl Storage for Entries {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(RaftState::new(self.kept.hard.clone(), self.members.clone()))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        if low <= self.kept.before.0 {
            return Err(StorageError::Compacted.into());
        }
        let max = max_size.into().unwrap_or(u64::MAX);
        let (mut entries, mut bytes) = (Vec::new(), 0);
        for index in low..high {
            let entry = self.entry(index)?;
            bytes += entry.data.len() as u64 + 24;
            if bytes > max && !entries.is_empty() {
                break;
            }
            entries.push(entry);
        }
        Ok(entries)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        let missing =
            if index < self.kept.before.0 { StorageError::Compacted } else { StorageError::Unavailable };
        self.kept.term(index).ok_or(missing.into())
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.kept.before.0 + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.kept.last())
    }

    /// Returns only the snapshot's metadata: the state itself is streamed.
    fn snapshot(&self, _: u64, _: u64) -> raft::Result<Snapshot> {
        let mut snapshot = Snapshot::default();
        let metadata = snapshot.mut_metadata();
        metadata.index = self.applied;
        metadata.term = self.term(self.applied)?;
        metadata.set_conf_state(self.members.clone());
        Ok(snapshot)
    }
}
