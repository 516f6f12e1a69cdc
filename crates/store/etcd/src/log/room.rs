//! Keeps a store from filling its disk, and lets it recover when something else has. See
//! [`Options::frees_disk`](crate::Options::frees_disk).
//!
//! A store's *waste* is its history and the dead data in its files. The disk is *low* when there is more waste than the
//! free space allows. The store then compacts, and removes files as soon as it can.
//!
//! This compaction is the member's own, and is not logged: a member with a full disk could not append the entries that
//! come before it. The checkpoint that precedes the removal of any file makes it durable. It spares the
//! recent revisions that a watch has yet to read, because a watch that is cut off must list everything again.
//!
//! Checkpoints and the cleaner need room before they free any. A reserve file holds that room, and is lent to them when
//! the disk is full. Writes are refused meanwhile, or they would use it up.

use std::sync::atomic::Ordering;
use std::time::Duration;

use storage::Revision;
use tokio::time::Instant;

use super::Log;
use crate::disk::Space;

/// Every release removes files with this ending when it starts, which also makes room for the start.
const RESERVE_FILE: &str = "reserve.tmp";
/// How often the free space is read while little is written.
const CHECK_EVERY: Duration = Duration::from_secs(1);
/// A revision waits for the watches for at least this time, and for about twice as long at most. The disk may fill
/// meanwhile.
const WATCH_GRACE: Duration = Duration::from_secs(1);
/// A generous estimate of what a checkpoint takes for each key.
const CHECKPOINT_BYTES_PER_KEY: u64 = 160;
/// The store leaves one part in so many of the disk alone. Below that, a kubelet evicts pods.
const UNTOUCHED_PART: u64 = 20;

/// What the log thread knows of its disk's free space.
#[derive(Default)]
pub(super) struct Room {
    /// Whether there was too much waste at the last check.
    pub is_low: bool,
    /// Whether so little is free that removed files must not stay open for their last readers.
    pub is_tight: bool,
    /// Whether the reserve is given up for the background task.
    pub is_lent: bool,
    /// Whether an append had failed for lack of space just before the last check.
    is_full: bool,
    was_refused: bool,
    reserved_bytes: u64,
    /// `None` makes a check due.
    checked_at: Option<Instant>,
    /// The count of appended bytes at the last check.
    appended: u64,
    /// The revision up to which the watches have had their [`WATCH_GRACE`].
    overdue: Revision,
    /// The revision that becomes overdue next, and since when it waits.
    in_grace: Option<(Revision, Instant)>,
}

impl Room {
    pub fn check_soon(&mut self) {
        self.checked_at = None;
    }

    /// Records that an append failed for lack of space.
    pub fn refused(&mut self) {
        self.was_refused = true;
        self.check_soon();
    }

    /// Advances `overdue`. `revision` is the store's present revision.
    fn age_revisions(&mut self, revision: Revision) {
        let (waiting, since) = *self.in_grace.get_or_insert((revision, Instant::now()));
        if since.elapsed() >= WATCH_GRACE {
            (self.overdue, self.in_grace) = (waiting, Some((revision, Instant::now())));
        }
    }
}

/// The amount that is too small to matter: 1 MiB with the default options.
fn unit(segment_bytes: u64) -> u64 {
    (segment_bytes / 64).max(1)
}

/// The free bytes that the store may use.
pub(crate) fn spare_bytes(space: Space) -> u64 {
    space.free_bytes.saturating_sub(space.bytes / UNTOUCHED_PART)
}

/// The most waste that a store may keep. A disk that is nearly full anyway still allows a little, for watchers.
fn waste_allowed(space: Space, segment_bytes: u64) -> u64 {
    let little = (space.free_bytes / 8).clamp(unit(segment_bytes), (segment_bytes / 2).max(1));
    (spare_bytes(space) / 2).max(little)
}

impl Log {
    /// Reads the free space if that is due, compacts if the disk is low, and keeps the reserve.
    pub(super) fn check_room(&mut self) {
        let segment_bytes = self.shared.options.segment_bytes;
        let appended = self.shared.counts.appended.load(Ordering::Relaxed);
        let is_due = appended - self.room.appended >= unit(segment_bytes)
            || self.room.checked_at.is_none_or(|at| at.elapsed() >= CHECK_EVERY);
        if !self.shared.options.frees_disk || !is_due {
            return;
        }
        (self.room.checked_at, self.room.appended) = (Some(Instant::now()), appended);

        self.room.is_full = std::mem::take(&mut self.room.was_refused);
        // An exceeded quota does not show in the file system's figures.
        let space = if self.room.is_full { Some(Space::default()) } else { self.shared.disk.space() };
        let Some(space) = space else { return };

        let (history, used) = {
            let state = self.shared.state.read();
            self.room.age_revisions(state.revision());
            (state.history_bytes(), state.file_use().values().sum::<u64>())
        };
        let dead = self.files.values().map(|(_, len)| len).sum::<u64>().saturating_sub(used);
        let allowed = waste_allowed(space, segment_bytes);
        self.room.is_low = history + dead > allowed;
        self.room.is_tight = self.room.is_low || allowed < 2 * segment_bytes;
        if self.room.is_low && history > allowed / 2 {
            self.compact_early(allowed / 4, space);
        }

        let wanted = self.room_to_reclaim() + self.room_to_catch_up();
        let missing = wanted.saturating_sub(self.room.reserved_bytes);
        if self.task.is_none() && missing > 0 && space.free_bytes >= 2 * missing {
            self.reserve(wanted);
            self.room.is_lent = false;
        }
    }

    fn compact_early(&mut self, kept_bytes: u64, space: Space) {
        let compacted = self.shared.state.read().compacted();
        let unread = self.shared.watch_positions.oldest_after(compacted);
        let revision_max = unread.map_or(Revision::MAX, |next| self.room.overdue.max(next - 1));

        let Some(revision) = self.shared.state.write().compact_keeping(kept_bytes, revision_max) else {
            return;
        };
        tracing::info!(revision, free_bytes = space.free_bytes, "compacted early, because the disk is low");
    }

    /// The room that frees any file: for its live values, which are at most half of it, and for a checkpoint.
    fn room_to_reclaim(&self) -> u64 {
        let (state, segment_bytes) = (self.shared.state.read(), self.shared.options.segment_bytes);
        let values = (state.bytes_in_use() - state.history_bytes()).min(segment_bytes / 2);
        let checkpoint = state.live_keys() as u64 * CHECKPOINT_BYTES_PER_KEY;
        (values + checkpoint).next_multiple_of(unit(segment_bytes)) + unit(segment_bytes)
    }

    /// The room for the batch of entries at which a member of a cluster has stopped.
    fn room_to_catch_up(&self) -> u64 {
        let options = &self.shared.options;
        if self.replica.is_some() {
            options.batch_bytes_max as u64 + 2 * unit(options.segment_bytes)
        } else {
            0
        }
    }

    /// Whether the current log file should end early, so that its dead data can be removed.
    pub(super) fn is_file_wasteful(&self) -> bool {
        if !self.room.is_low {
            return false;
        }
        let used = self.shared.state.read().file_use().get(&self.file_number).copied().unwrap_or(0);
        self.file_len.saturating_sub(used) > used.max(unit(self.shared.options.segment_bytes))
    }

    /// Gives the reserve to the background task that is about to start, if that would fail without it.
    pub(super) fn lend_reserve(&mut self) {
        let needs_it = self.room.is_low && (self.room.is_full || self.retry_at.is_some());
        if needs_it && self.room.reserved_bytes > 0 {
            self.reserve(0);
            self.room.is_lent = true;
        }
    }

    /// Decides what the reserve is for while no background task runs.
    pub(super) fn settle_reserve(&mut self) {
        if self.task.is_some() {
            return;
        }
        if std::mem::take(&mut self.room.is_lent) {
            self.reserve(self.room_to_reclaim());
        }

        // A file stays until its entries are applied, and a member learns of their commit only once it has appended.
        let waits_for_commit =
            self.room.is_low && self.room.is_full && self.replay_from().0 < self.file_number;
        if waits_for_commit && self.room.reserved_bytes > self.room_to_reclaim() {
            self.reserve(self.room_to_reclaim());
        }
    }

    /// Gives the reserve this size. If there is no room for that, it keeps the size that it had.
    fn reserve(&mut self, bytes: u64) {
        let disk = &self.shared.disk;
        match disk.allocate(RESERVE_FILE, bytes) {
            Ok(()) => self.room.reserved_bytes = bytes,
            Err(error) => {
                tracing::debug!(%error, bytes, "could not reserve room in etcd's data directory");
                // The attempt may have taken all that was free.
                let _ = disk.allocate(RESERVE_FILE, self.room.reserved_bytes);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_allowed_waste_shrinks_with_the_free_space() {
        for (what, free_mib, size_mib, want_mib) in [
            ("a roomy disk", 25_000, 100_000, 10_000),
            ("a small disk", 400, 2000, 150),
            ("near the kubelet's threshold", 400, 8000, 32),
            ("almost full", 80, 8000, 10),
            ("full", 0, 8000, 1),
        ] {
            let space = Space { free_bytes: free_mib << 20, bytes: size_mib << 20, ..Space::default() };
            assert_eq!(waste_allowed(space, 64 << 20) >> 20, want_mib, "{what}");
        }
    }
}
