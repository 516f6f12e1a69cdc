//! Tracks disk faults for health checks, alarms and the log: failed writes and corrupt values.

use std::collections::HashSet;
use std::io;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use storage::{Error, Revision};
use tokio::sync::watch;

use crate::disk::Disk;
use crate::record::Record;

/// How often the disk is probed while writes fail.
const TRY_EVERY: Duration = Duration::from_secs(1);
const TRIED_BYTES_MIN: usize = 64 << 10;
/// A leftover is removed at the next start, like all files of this kind.
const TRIED_FILE: &str = "space.tmp";
/// How many corrupt values are tracked, so that each is logged only once.
const DAMAGED_MAX: usize = 4096;

#[derive(Default)]
pub(crate) struct DiskHealth {
    refused: Mutex<Option<Refused>>,
    damaged: Mutex<HashSet<(Revision, u32)>>,
    found_damage: watch::Sender<u64>,
}

/// The write that failed.
struct Refused {
    error: Error,
    is_full: bool,
    bytes: usize,
    tried: Instant,
}

impl DiskHealth {
    /// Records a failed append of `bytes`. Returns whether the failure is new.
    pub fn refused(&self, error: &Error, kind: io::ErrorKind, bytes: usize) -> bool {
        let is_full = matches!(kind, io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded);
        let mut refused = self.refused.lock();
        let is_new = refused.as_ref().is_none_or(|before| before.error != *error);
        *refused = Some(Refused { error: error.clone(), is_full, bytes, tried: Instant::now() });
        is_new
    }

    /// Records a successful write of `bytes`. A short write may fit where a longer one did not.
    pub fn written(&self, bytes: usize) {
        let mut refused = self.refused.lock();
        if refused.as_ref().is_some_and(|before| before.bytes <= bytes) {
            *refused = None;
            tracing::info!("the disk accepts writes again");
        }
    }

    /// The current write error, if any. May block, because it occasionally writes a probe file.
    pub fn refusing(&self, disk: &dyn Disk) -> Option<Error> {
        let bytes = {
            let mut refused = self.refused.lock();
            let before = refused.as_mut()?;
            if before.tried.elapsed() < TRY_EVERY {
                return Some(before.error.clone());
            }
            before.tried = Instant::now();
            before.bytes.max(TRIED_BYTES_MIN)
        };
        if try_disk(disk, bytes).is_ok() {
            self.written(bytes);
        }
        self.last_refusal()
    }

    /// Whether a write failed and none of at least that size has succeeded since.
    pub fn is_refusing(&self) -> bool {
        self.refused.lock().is_some()
    }

    pub fn last_refusal(&self) -> Option<Error> {
        self.refused.lock().as_ref().map(|refused| refused.error.clone())
    }

    /// Whether the write failed for lack of space.
    pub fn is_full(&self) -> bool {
        self.refused.lock().as_ref().is_some_and(|refused| refused.is_full)
    }

    /// Logs a damaged value, once.
    pub fn damaged(&self, record: &Record, why: &str) {
        let mut damaged = self.damaged.lock();
        if damaged.len() < DAMAGED_MAX && damaged.insert(record.position()) {
            tracing::error!(
                key = %String::from_utf8_lossy(&record.key),
                revision = record.mod_revision,
                why,
                "a value in etcd's data directory is damaged and cannot be read"
            );
            self.found_damage.send_modify(|count| *count += 1);
        }
    }

    /// Logs an entry of the log that cannot be read back, once.
    pub fn damaged_entry(&self, index: u64, error: &Error) {
        let mut damaged = self.damaged.lock();
        // No revision is negative.
        if damaged.len() < DAMAGED_MAX && damaged.insert((-(index as Revision), 0)) {
            tracing::error!(
                index,
                %error,
                "an entry of etcd's write-ahead log is damaged and cannot be read"
            );
            self.found_damage.send_modify(|count| *count += 1);
        }
    }

    /// Subscribes to the count of corrupt values and entries found.
    pub fn found_damage(&self) -> watch::Receiver<u64> {
        self.found_damage.subscribe()
    }
}

fn try_disk(disk: &dyn Disk, bytes: usize) -> io::Result<()> {
    let mut file = disk.append_to(TRIED_FILE, 0)?;
    let written = file.append(&vec![0; bytes]).and_then(|()| file.sync());
    drop(file);
    disk.remove(TRIED_FILE)?;
    written
}
