//! What the log thread, its background tasks and the engine's handles share.

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use storage::{Error, Revision};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::counters::Metrics;
use crate::disk::Disk;
use crate::durations::Durations;
use crate::files::Files;
use crate::leases::Timers;
use crate::options::Options;
use crate::recovery::Owner;
use crate::request::AlarmKind;
use crate::round_trips::RoundTrips;
use crate::state::State;
use crate::watch_positions::WatchPositions;

/// State shared by the log thread and the engine's handles.
pub(crate) struct Shared {
    pub state: RwLock<State>,
    pub files: Files,
    pub disk: Arc<dyn Disk>,
    /// The newest applied revision; watchers sleep on it.
    pub applied: watch::Receiver<Revision>,
    /// The revision up to which compacted versions have been dropped.
    pub swept: watch::Receiver<Revision>,
    pub watch_positions: WatchPositions,
    /// Makes an idle log thread do its maintenance.
    pub wake_log: Box<dyn Fn() + Send + Sync>,
    /// Set once: the fatal error that stopped all writes.
    pub failed: Mutex<Option<Error>>,
    /// Cancelled once `failed` is set.
    pub has_failed: CancellationToken,
    pub timers: Mutex<Timers>,
    pub timers_changed: tokio::sync::Notify,
    /// Write-locked while remaining lease TTLs are checkpointed; read-locked while a renewal clears a checkpoint.
    pub notes: tokio::sync::RwLock<()>,
    pub index: AtomicU64,
    pub disk_bytes: AtomicU64,
    pub bytes_in_use: AtomicU64,
    pub no_space: AtomicBool,
    /// The latencies of syncing and applying batches.
    pub syncs: Durations,
    pub commits: Durations,
    pub counts: Counts,
    pub metrics: Arc<Metrics>,
    pub options: Options,
    /// The version of the meta keys.
    pub meta_version: AtomicU64,
    /// The number of the next file.
    pub next_file: Arc<AtomicU32>,
    /// Set while the CORRUPT alarm is raised.
    pub corrupt: AtomicBool,
    /// The directory's member and cluster IDs when it was opened.
    pub owner: Option<Owner>,
    /// The member ID under which this engine raises alarms.
    pub member: AtomicU64,
    /// Set once this is a member of a cluster.
    pub replicated: AtomicBool,
    pub leadership: watch::Sender<Leadership>,
    pub round_trips: RoundTrips,
    /// The handler for peer requests that the store does not handle.
    pub answers: OnceLock<Answers>,
    /// What the embedding program adds to this member's reports.
    pub about: OnceLock<Box<dyn Fn() -> serde_json::Value + Send + Sync>>,
    /// Set when the cluster has removed this member.
    pub removed: watch::Sender<bool>,
}

pub(crate) type Answers = Box<dyn Fn(&serde_json::Value) -> Option<serde_json::Value> + Send + Sync>;

/// Counters for metrics, since the start.
#[derive(Default)]
pub(crate) struct Counts {
    /// Bytes appended to the log.
    pub appended: AtomicU64,
    /// Commands that could not be logged.
    pub refused: AtomicU64,
    /// Batches that took longer than [`SLOW`] to apply.
    pub slow: AtomicU64,
    /// Expired leases.
    pub expired: AtomicU64,
}

/// etcd's threshold for slow applies.
pub(crate) const SLOW: Duration = Duration::from_millis(100);

impl Shared {
    /// Stops all writes for good. The first error is the one that is kept.
    pub fn fail(&self, error: Error) {
        tracing::error!(%error, "etcd had a fatal error and accepts no writes until it is restarted");
        self.failed.lock().get_or_insert(error);
        self.has_failed.cancel();
    }

    /// Records the panic of a thread or task that the store cannot do without.
    pub fn crashed(&self, panic: &(dyn std::any::Any + Send)) {
        let why =
            panic.downcast_ref::<String>().map(String::as_str).or(panic.downcast_ref::<&str>().copied());
        self.fail(Error::Unavailable(format!("it has crashed: {}", why.unwrap_or("no reason given"))));
    }

    /// To be called after a reader has released its pin: an idle log thread would not notice.
    pub fn resume_sweeping(&self) {
        if !self.state.read().is_swept() {
            (self.wake_log)();
        }
    }

    /// Copies the state fields that are read without the lock.
    pub fn note(&self, state: &State) {
        self.bytes_in_use.store(state.bytes_in_use(), Ordering::Relaxed);
        self.meta_version.store(state.meta_version(), Ordering::Release);
        let raised = |kind| state.alarms().iter().any(|alarm| alarm.kind == kind);
        self.no_space.store(raised(AlarmKind::NoSpace), Ordering::Relaxed);
        self.corrupt.store(raised(AlarmKind::Corrupt), Ordering::Relaxed);
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Role {
    Leader,
    #[default]
    Follower,
    Learner,
}

/// This member's view of the leadership.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Leadership {
    pub term: u64,
    /// 0 when no leader is known.
    pub leader: u64,
    pub role: Role,
    /// The last entry of this member's log.
    pub last: u64,
}
