//! The public API of the embedded engine. One log thread (module [`log`](crate::log)) owns the files.
//!
//! Writers hand commands to the log thread over a bounded channel and wait. Readers and watchers take the state's read
//! lock only to clone pointers, and read values from cache or disk after that; they never wait for a write. A watcher
//! holds nothing but the revision it wants next and reads the shared history, so a slow one costs nothing and is
//! cancelled when that revision is compacted.

use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use storage::{Error, Event, EventBatch, KeyRange, LeaseId, RangeResponse, Revision, WatchStream};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::command::Command;
use crate::counters::Metrics;
use crate::disk::Disk;
use crate::durations::Durations;
use crate::files::{Files, without_value};
use crate::leases::{Timers, seconds};
use crate::log::{self, Message, Proposal};
pub use crate::options::Options;
use crate::record::RecordRef;
use crate::recovery;
use crate::replica::Network;
use crate::request::{Alarm, AlarmKind, DeleteRange, Op, Put, Query, Txn, TxnOutcome};
use crate::round_trips::RoundTrips;
use crate::shared::{Counts, Leadership, Shared};
pub use crate::snapshot::HashKv;
use crate::snapshot::Snapshot;
use crate::state::{Applied, EventsMax, Found, Happened, Scan, is_one_key};
use crate::watch_positions::WatchPositions;

/// The longest lease, as in etcd.
pub const LEASE_TTL_SECONDS_MAX: i64 = 9_000_000_000;

/// Values beyond this are read on a thread that may block.
const READ_INLINE_BYTES_MAX: usize = 1 << 20;

/// Keys scanned per lock acquisition.
const SCAN_KEYS: usize = 1 << 13;

/// Bytes on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Size {
    /// The total size of all files.
    pub bytes: u64,
    /// The size of the retained versions, which the quota applies to. The rest is reused as files are cleaned.
    pub bytes_in_use: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseGrant {
    pub id: LeaseId,
    pub ttl_seconds: i64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaseStatus {
    pub granted_seconds: i64,
    pub remaining_seconds: i64,
    /// Empty unless requested.
    pub keys: Vec<Bytes>,
}

impl Shared {
    /// Runs a read of `bytes` of values, on a blocking thread if it is large.
    async fn fetch<T: Send + 'static>(
        self: &Arc<Shared>,
        bytes: usize,
        read: impl FnOnce(&Files) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        if bytes <= READ_INLINE_BYTES_MAX {
            return read(&self.files);
        }
        let shared = self.clone();
        erased::spawn_blocking(move || read(&shared.files))
            .await
            .map_err(|e| Error::Unavailable(format!("read values: {e}")))?
    }

    async fn events(
        self: &Arc<Shared>,
        ranges: &[KeyRange],
        from: Revision,
        max: EventsMax,
        previous: bool,
    ) -> Result<EventBatch, Error> {
        let (happened, revision) = self.state.read().events_from(ranges, from, max, previous)?;
        if happened.is_empty() {
            return Ok(EventBatch { events: Vec::new(), revision });
        }
        let bytes = happened.iter().map(Happened::reading).sum();
        let events = self.fetch(bytes, move |files| build_events(files, &happened)).await?;
        Ok(EventBatch { events, revision })
    }
}

/// An open data directory. Clones share it; it closes when the last is gone.
#[derive(Clone)]
pub struct Engine {
    pub(crate) shared: Arc<Shared>,
    pub(crate) messages: mpsc::Sender<Message>,
    /// Set once this is a member of a cluster.
    pub(crate) network: Arc<RwLock<Option<Arc<dyn Network>>>>,
}

impl Engine {
    /// Recovers the state and starts the log thread. Leases expire only inside [`Engine::run_leases`].
    pub fn open(disk: Arc<dyn Disk>, options: Options) -> Result<Engine, Error> {
        let files = Files::new(disk.clone(), options.cache_bytes);
        let mut recovered = recovery::recover(&*disk, &files)?;
        let state = std::mem::take(&mut recovered.state);
        let (applied_sender, applied) = watch::channel(state.revision());
        let (swept_sender, swept) = watch::channel(state.swept_to());
        let (messages, receiver) = mpsc::channel(options.queue_max);
        let now = Instant::now();
        let mut timers = Timers::new(options.lease_checkpoint_interval, now);
        for (id, lease) in state.leases() {
            let noted = lease.remaining_seconds > 0;
            let left = if noted { lease.remaining_seconds } else { lease.ttl_seconds };
            timers.set(*id, seconds(left), noted, now);
        }
        let shared = Arc::new(Shared {
            index: recovered.index.into(),
            meta_version: state.meta_version().into(),
            next_file: Arc::new(AtomicU32::new(1)),
            corrupt: state.alarms().iter().any(|a| a.kind == AlarmKind::Corrupt).into(),
            owner: recovered.owner,
            member: options.member_id.into(),
            replicated: AtomicBool::new(false),
            leadership: watch::channel(Leadership::default()).0,
            round_trips: RoundTrips::default(),
            watch_positions: WatchPositions::default(),
            answers: OnceLock::new(),
            about: OnceLock::new(),
            removed: watch::channel(false).0,
            disk_bytes: AtomicU64::new(0),
            bytes_in_use: state.bytes_in_use().into(),
            no_space: state.alarms().iter().any(|a| a.kind == AlarmKind::NoSpace).into(),
            syncs: Durations::default(),
            commits: Durations::default(),
            counts: Counts::default(),
            metrics: Arc::default(),
            state: RwLock::new(state),
            files,
            disk,
            applied,
            swept,
            wake_log: waker(messages.downgrade()),
            failed: Mutex::new(None),
            has_failed: CancellationToken::new(),
            timers: Mutex::new(timers),
            timers_changed: tokio::sync::Notify::new(),
            notes: tokio::sync::RwLock::new(()),
            options,
        });
        log::start(shared.clone(), recovered, applied_sender, swept_sender, receiver, messages.downgrade())?;
        Ok(Engine { shared, messages, network: Arc::default() })
    }

    pub(crate) fn stopped(&self) -> Error {
        self.shared
            .failed
            .lock()
            .clone()
            .unwrap_or_else(|| Error::Unavailable("the store has stopped".into()))
    }

    pub(crate) async fn propose(&self, command: Command) -> Result<Applied, Error> {
        self.admit(&command).await?;
        self.propose_admitted(command).await
    }

    async fn propose_admitted(&self, command: Command) -> Result<Applied, Error> {
        self.propose_in(None, command).await
    }

    /// If `term` is set, proposes only while this member leads in that term: a later leader may have newer information.
    async fn propose_in(&self, term: Option<u64>, command: Command) -> Result<Applied, Error> {
        let (reply, answer) = oneshot::channel();
        let proposal = Proposal { command, reply: Some(reply), term };
        self.messages.send(Message::Propose(proposal)).await.map_err(|_| self.stopped())?;
        match answer.await.map_err(|_| self.stopped())? {
            Applied::Refused(error) => Err(error),
            applied => Ok(applied),
        }
    }

    /// Rejects commands that would grow a full store, and raises the alarm when the quota is reached.
    async fn admit(&self, command: &Command) -> Result<(), Error> {
        let cost = command.cost();
        if cost == 0 {
            return Ok(());
        }
        if self.shared.no_space.load(Ordering::Relaxed) {
            return Err(Error::NoSpace);
        }
        let quota = self.shared.options.quota_bytes;
        if quota == 0 || self.shared.bytes_in_use.load(Ordering::Relaxed) + cost <= quota {
            return Ok(());
        }
        let alarm = Alarm { member: self.shared.member.load(Ordering::Relaxed), kind: AlarmKind::NoSpace };
        tracing::warn!(
            quota_bytes = quota,
            "etcd's storage quota is exceeded; writes are refused until space is freed and the NOSPACE \
             alarm is disarmed"
        );
        // Boxed, to keep the future of every write small.
        Box::pin(self.set_alarm(alarm, true)).await?;
        Err(Error::NoSpace)
    }

    /// A linearizable range read.
    pub async fn query(&self, query: &Query) -> Result<RangeResponse, Error> {
        self.linearize().await?;
        self.query_here(query).await
    }

    /// A serializable range read from the local state, which may be stale in a cluster.
    pub async fn query_here(&self, query: &Query) -> Result<RangeResponse, Error> {
        let found = self.find(query)?;
        let bytes = if found.keys_only { 0 } else { Files::reading(&found.records) };
        self.shared.fetch(bytes, move |files| files.response(found)).await
    }

    fn find(&self, query: &Query) -> Result<Found, Error> {
        let state = self.shared.state.read();
        if is_one_key(&query.range) {
            return state.range(query);
        }
        if let Some(revision) = query.revision {
            state.readable(revision)?;
        }
        let mut scan = Scan::new(query);
        let done = scan.step(&state, SCAN_KEYS);
        drop(state);
        if !done {
            while !scan.step(&self.shared.state.read(), SCAN_KEYS) {}
            self.shared.resume_sweeping();
        }
        Ok(scan.finish())
    }

    /// Runs a transaction; returns when it is durable. One that cannot write never touches the log. Keys and values are
    /// retained without copying, so they should not be slices of a larger buffer.
    pub async fn txn(&self, txn: Txn) -> Result<TxnOutcome, Error> {
        let transacted = if txn.is_read_only() {
            self.linearize().await?;
            self.shared.state.read().read(&txn, &self.shared.files)?
        } else if self.shared.options.frees_disk && txn.reads_history() {
            // Its outcome would depend on how far each member has compacted.
            let why =
                "a store that compacts early takes no transaction that writes and reads a past revision";
            return Err(Error::Unavailable(why.into()));
        } else {
            match self.propose(Command::Txn(txn)).await? {
                Applied::Transacted(transacted) => transacted,
                other => return Err(unexpected(&other)),
            }
        };
        self.shared.fetch(transacted.reading(), move |files| files.outcome(transacted)).await
    }

    /// A transaction of one put.
    pub async fn put(&self, put: Put) -> Result<TxnOutcome, Error> {
        self.txn(Txn::of(Op::Put(put))).await
    }

    /// A transaction of one delete.
    pub async fn delete_range(&self, delete: DeleteRange) -> Result<TxnOutcome, Error> {
        self.txn(Txn::of(Op::DeleteRange(delete))).await
    }

    pub fn current_revision(&self) -> Revision {
        self.shared.state.read().revision()
    }

    /// The newest revision compacted at; 0 when there is none.
    pub fn compacted(&self) -> Revision {
        self.shared.state.read().compacted()
    }

    /// The index of the newest entry applied.
    pub fn applied_index(&self) -> u64 {
        self.shared.index.load(Ordering::Relaxed)
    }

    /// The newest applied revision, and its changes.
    pub fn subscribe(&self) -> watch::Receiver<Revision> {
        self.shared.applied.clone()
    }

    /// The events in any of `ranges` from revision `from` on (0 is the oldest available), whole revisions only, in
    /// order; complete up to the batch's revision. `previous` fills in each event's previous value. Fails with
    /// [`Error::Compacted`] if `from` was compacted.
    pub async fn events(
        &self,
        ranges: &[KeyRange],
        from: Revision,
        max: EventsMax,
        previous: bool,
    ) -> Result<EventBatch, Error> {
        self.shared.events(ranges, from, max, previous).await
    }

    /// [`Engine::events`] as a stream, which waits for new ones. It ends with an error, or when the store stops.
    pub fn watch_ranges(&self, ranges: Vec<KeyRange>, from: Revision, previous: bool) -> WatchStream {
        let watcher = Watcher {
            shared: self.shared.clone(),
            applied: self.shared.applied.clone(),
            ranges,
            next: self.shared.watch_positions.add(from),
            previous,
        };
        Box::pin(futures::stream::unfold(Some(watcher), |watcher| async move {
            let mut watcher = watcher?;
            match watcher.step().await? {
                Ok(batch) => Some((Ok(batch), Some(watcher))),
                Err(error) => Some((Err(error), None)),
            }
        }))
    }

    /// Grants a lease; id 0 lets the engine choose. Fails with [`Error::LeaseExists`] or [`Error::LeaseTtlTooLarge`].
    pub async fn grant(&self, id: LeaseId, ttl_seconds: i64) -> Result<LeaseGrant, Error> {
        if ttl_seconds > LEASE_TTL_SECONDS_MAX {
            return Err(Error::LeaseTtlTooLarge);
        }
        let ttl_seconds = ttl_seconds.max(self.shared.options.lease_ttl_seconds_min).max(1);
        // IDs are random rather than sequential, so that a restart does not reuse one.
        let lease = if id == 0 { (random_bits() & i64::MAX).max(1) } else { id };
        self.propose(Command::LeaseGrant { lease, ttl_seconds }).await?;
        if self.is_replicated() {
            // The leader starts the lease's timer when it applies the grant.
            return Ok(LeaseGrant { id: lease, ttl_seconds });
        }
        self.shared.timers.lock().set(lease, seconds(ttl_seconds), false, Instant::now());
        self.shared.timers_changed.notify_one();
        Ok(LeaseGrant { id: lease, ttl_seconds })
    }

    /// Renews a lease and returns its TTL.
    pub async fn renew(&self, id: LeaseId) -> Result<i64, Error> {
        if self.is_replicated() {
            return self.renew_replicated(id).await;
        }
        self.renew_timer(id).await
    }

    pub(crate) async fn renew_timer(&self, id: LeaseId) -> Result<i64, Error> {
        let ttl_seconds = {
            let state = self.shared.state.read();
            state.leases().get(&id).ok_or(Error::LeaseNotFound)?.ttl_seconds
        };
        let (term, renewed) = {
            let mut timers = self.shared.timers.lock();
            (timers.term(), timers.renew(id, seconds(ttl_seconds), Instant::now()))
        };
        match renewed {
            // The lease has expired, and its revocation is in progress.
            None => return Err(Error::LeaseNotFound),
            Some(true) => {
                let _after_notes = self.shared.notes.read().await;
                self.propose_in(term, Command::LeaseRemaining(vec![(id, 0)])).await?;
                self.shared.timers.lock().cleared(id);
            }
            Some(false) => {}
        }
        self.shared.timers_changed.notify_one();
        Ok(ttl_seconds)
    }

    /// Deletes a lease and its keys.
    pub async fn revoke(&self, id: LeaseId) -> Result<(), Error> {
        self.propose(Command::LeaseRevoke { lease: id }).await?;
        self.shared.timers.lock().remove(id);
        Ok(())
    }

    pub fn lease_status(&self, id: LeaseId, keys: bool) -> Option<LeaseStatus> {
        let state = self.shared.state.read();
        let lease = state.leases().get(&id)?;
        let left = self.shared.timers.lock().left(id, Instant::now()).unwrap_or_default();
        let keys = match keys {
            true => lease.keys.iter().map(|key| Bytes::copy_from_slice(key)).collect(),
            false => Vec::new(),
        };
        Some(LeaseStatus {
            granted_seconds: lease.ttl_seconds,
            remaining_seconds: left.as_secs() as i64,
            keys,
        })
    }

    /// All leases, sorted by id.
    pub fn lease_ids(&self) -> Vec<LeaseId> {
        let mut ids: Vec<LeaseId> = self.shared.state.read().leases().keys().copied().collect();
        ids.sort_unstable();
        ids
    }

    /// All leases, ordered by expiry.
    pub fn leases_by_expiry(&self) -> Vec<LeaseId> {
        let (ids, now) = (self.lease_ids(), Instant::now());
        let timers = self.shared.timers.lock();
        let mut leases: Vec<(Option<Duration>, LeaseId)> =
            ids.into_iter().map(|id| (timers.left(id, now), id)).collect();
        leases.sort_unstable();
        leases.into_iter().map(|(_, id)| id).collect()
    }

    /// Revokes leases as they expire; returns when `shutdown` completes.
    pub async fn run_leases(&self, shutdown: impl Future<Output = ()>) {
        tokio::pin!(shutdown);
        loop {
            let next = self.shared.timers.lock().next();
            let due = async {
                match next {
                    Some(at) => tokio::time::sleep_until(at).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                () = &mut shutdown => return,
                () = self.shared.timers_changed.notified() => {}
                () = due => self.lease_work().await,
            }
        }
    }

    async fn lease_work(&self) {
        let noting = self.shared.notes.write().await;
        let now = Instant::now();
        let (term, due) = {
            let mut timers = self.shared.timers.lock();
            (timers.term(), timers.due(now))
        };
        let noted = async move {
            if !due.notes.is_empty()
                && let Err(error) = self.propose_in(term, Command::LeaseRemaining(due.notes)).await
            {
                tracing::warn!(%error, "failed to save the remaining TTLs of etcd leases; they may expire late after a restart or leader change");
            }
            drop(noting);
        };
        let revoked =
            due.expired.iter().map(|lease| self.propose_in(term, Command::LeaseRevoke { lease: *lease }));
        let ((), revoked) = futures::future::join(noted, futures::future::join_all(revoked)).await;
        for (lease, result) in due.expired.into_iter().zip(revoked) {
            match result {
                Ok(_) => drop(self.shared.counts.expired.fetch_add(1, Ordering::Relaxed)),
                Err(Error::LeaseNotFound) => {}
                Err(error) => {
                    tracing::warn!(lease, %error, "failed to revoke an expired etcd lease; its keys remain for now");
                    self.shared.timers.lock().retry(lease, now + Duration::from_secs(1), term);
                }
            }
        }
    }

    /// Compacts history below `revision`. `physical` also waits until the unreachable versions are dropped from memory,
    /// so that their space on disk can be reused. That includes waiting for the snapshots that still need them.
    pub async fn compact_to(&self, revision: Revision, physical: bool) -> Result<(), Error> {
        self.propose(Command::Compact { revision }).await?;
        if physical {
            self.wait_until_swept(revision).await?;
        }
        Ok(())
    }

    async fn wait_until_swept(&self, revision: Revision) -> Result<(), Error> {
        let mut swept = self.shared.swept.clone();
        swept.wait_for(|upto| *upto >= revision).await.map(drop).map_err(|_| self.stopped())
    }

    /// Rewrites all files without the values that were compacted, once no snapshot needs those. Writes continue
    /// meanwhile.
    pub async fn defragment(&self) -> Result<(), Error> {
        self.wait_until_swept(self.compacted()).await?;

        let (reply, answer) = oneshot::channel();
        self.messages.send(Message::Defragment(reply)).await.map_err(|_| self.stopped())?;
        answer.await.map_err(|_| self.stopped())?
    }

    pub fn size(&self) -> Size {
        Size {
            bytes: self.shared.disk_bytes.load(Ordering::Relaxed),
            bytes_in_use: self.shared.bytes_in_use.load(Ordering::Relaxed),
        }
    }

    /// The hash of every version up to `revision` (0 is the present), the same number as etcd's for the same history.
    pub async fn hash_kv(&self, revision: Revision) -> Result<HashKv, Error> {
        let mut snapshot = self.snapshot();
        if revision != 0 && revision < snapshot.header.compacted {
            return Err(Error::Compacted { compacted: snapshot.header.compacted });
        }
        if revision > snapshot.header.revision {
            return Err(Error::FutureRevision { requested: revision, current: snapshot.header.revision });
        }
        let revision = if revision == 0 { snapshot.header.revision } else { revision };
        erased::spawn_blocking(move || snapshot.hash_kv(revision))
            .await
            .map_err(|e| Error::Unavailable(format!("hash: {e}")))?
    }

    /// A hash of the whole state.
    pub async fn hash(&self) -> Result<u32, Error> {
        let mut snapshot = self.snapshot();
        erased::spawn_blocking(move || snapshot.hash())
            .await
            .map_err(|e| Error::Unavailable(format!("hash: {e}")))?
    }

    /// The disk error that blocks writes, until a write of that size succeeds again.
    pub async fn write_failure(&self) -> Option<Error> {
        if let Some(error) = self.lost() {
            return Some(error);
        }
        if !self.shared.files.disk_health.is_refusing() {
            return None;
        }
        let shared = self.shared.clone();
        let refusing = move || shared.files.disk_health.refusing(&*shared.disk);
        erased::spawn_blocking(refusing).await.ok().flatten()
    }

    /// The fatal error that blocks all writes until a restart, if any.
    pub fn lost(&self) -> Option<Error> {
        self.shared.failed.lock().clone()
    }

    /// Completes with the fatal error that stops the engine.
    pub async fn failure(&self) -> Error {
        self.shared.has_failed.cancelled().await;
        self.stopped()
    }

    /// A description of the current write failure, if any.
    pub fn trouble(&self) -> Option<String> {
        let error = self.lost().or_else(|| self.shared.files.disk_health.last_refusal());
        error.map(|error| error.to_string())
    }

    /// Whether the last write failed for lack of disk space.
    pub fn is_full(&self) -> bool {
        self.shared.files.disk_health.is_full()
    }

    /// Whether the last write failed, for lack of space or another reason, without data loss.
    pub fn is_refusing(&self) -> bool {
        self.shared.files.disk_health.is_refusing()
    }

    /// The number of damaged values and log entries that reads have found.
    pub fn found_damage(&self) -> watch::Receiver<u64> {
        self.shared.files.disk_health.found_damage()
    }

    /// Whether the CORRUPT alarm is raised.
    pub fn is_corrupt(&self) -> bool {
        self.shared.corrupt.load(Ordering::Relaxed)
    }

    pub fn alarms(&self) -> Vec<Alarm> {
        self.shared.state.read().alarms().iter().copied().collect()
    }

    /// Raises or disarms an alarm; whether that changed anything.
    pub async fn set_alarm(&self, alarm: Alarm, raised: bool) -> Result<bool, Error> {
        match self.propose_admitted(Command::Alarm { alarm, raised }).await? {
            Applied::Done { changed } => Ok(changed),
            other => Err(unexpected(&other)),
        }
    }

    /// Changes meta keys atomically; with `expect`, only if the bucket still has that version. Returns `Ok` with the
    /// new version, or `Err` with the current one on a mismatch.
    pub async fn meta_write(
        &self,
        expect: Option<u64>,
        changes: Vec<(Bytes, Option<Bytes>)>,
    ) -> Result<Result<u64, u64>, Error> {
        match self.propose(Command::Meta { expect, changes }).await? {
            Applied::Meta { version, written: true } => Ok(Ok(version)),
            Applied::Meta { version, written: false } => Ok(Err(version)),
            other => Err(unexpected(&other)),
        }
    }

    pub fn meta_get(&self, key: &[u8]) -> Option<Bytes> {
        self.shared.state.read().meta().get(key).cloned()
    }

    /// All meta keys that begin with `prefix`, in order.
    pub fn meta_range(&self, prefix: &[u8]) -> Vec<(Bytes, Bytes)> {
        let state = self.shared.state.read();
        let from = (std::ops::Bound::Included(prefix), std::ops::Bound::Unbounded);
        state
            .meta()
            .range::<[u8], _>(from)
            .take_while(|(key, _)| key.starts_with(prefix))
            .map(|(key, value)| (key.clone(), value.clone()))
            .collect()
    }

    /// [`Engine::meta_version`] without the state's lock.
    pub fn meta_version_now(&self) -> u64 {
        self.shared.meta_version.load(Ordering::Acquire)
    }

    /// Grows with every change of the meta keys.
    pub fn meta_version(&self) -> u64 {
        self.shared.state.read().meta_version()
    }

    /// Stops this member after its removal from the cluster.
    pub(crate) fn leave(&self) {
        self.shared.removed.send_replace(true);
    }

    /// Completes when the cluster has removed this member.
    pub async fn left(&self) {
        let mut removed = self.shared.removed.subscribe();
        let _ = removed.wait_for(|removed| *removed).await;
    }

    /// A point-in-time view of the state. While it is held, compaction frees nothing newer.
    pub fn snapshot(&self) -> Snapshot {
        Snapshot::new(self.shared.clone())
    }

    pub fn metrics(&self) -> &Arc<Metrics> {
        &self.shared.metrics
    }

    /// The latencies of syncing and of applying batches.
    pub fn durations(&self) -> (&Durations, &Durations) {
        (&self.shared.syncs, &self.shared.commits)
    }

    /// Bytes appended to the log since the start.
    pub fn appended(&self) -> u64 {
        self.shared.counts.appended.load(Ordering::Relaxed)
    }

    /// Commands that could not be logged.
    pub fn refused(&self) -> u64 {
        self.shared.counts.refused.load(Ordering::Relaxed)
    }

    /// Batches that took longer than 100 ms to apply.
    pub fn slow(&self) -> u64 {
        self.shared.counts.slow.load(Ordering::Relaxed)
    }

    /// The number of expired leases.
    pub fn expired(&self) -> u64 {
        self.shared.counts.expired.load(Ordering::Relaxed)
    }

    /// Commands that wait for the log.
    pub fn pending(&self) -> u64 {
        (self.messages.max_capacity() - self.messages.capacity()) as u64
    }

    /// Live keys and events of history, for metrics.
    pub fn statistics(&self) -> (usize, usize) {
        let state = self.shared.state.read();
        (state.live_keys(), state.history_len())
    }
}

/// The sender is weak because the log thread, which shares it, ends when the last strong one is gone.
fn waker(messages: mpsc::WeakSender<Message>) -> Box<dyn Fn() + Send + Sync> {
    Box::new(move || {
        if let Some(messages) = messages.upgrade() {
            // If the queue is full, the log thread is awake already.
            let _ = messages.try_send(Message::Unpinned);
        }
    })
}

pub(crate) fn unexpected(applied: &Applied) -> Error {
    Error::Unavailable(format!("a command was answered with {applied:?}"))
}

/// 64 random bits from the standard library's per-process hash keys.
fn random_bits() -> i64 {
    use std::hash::{BuildHasher, Hasher};
    std::collections::hash_map::RandomState::new().build_hasher().finish() as i64
}

fn build_events(files: &Files, happened: &[Happened]) -> Result<Vec<Event>, Error> {
    let mut records: Vec<RecordRef> = Vec::with_capacity(happened.len());
    for happened in happened {
        records.extend((!happened.record.is_tombstone()).then(|| happened.record.clone()));
        records.extend(happened.previous.clone());
    }
    let mut kvs = files.key_values(&records)?.into_iter();
    let mut next = || kvs.next().ok_or_else(|| Error::Unavailable("an event's value was not read".into()));
    happened
        .iter()
        .map(|Happened { record, previous }| {
            let put = if record.is_tombstone() { None } else { Some(next()?) };
            let previous = if previous.is_some() { Some(next()?) } else { None };
            Ok(match put {
                Some(kv) => Event::Put { kv, previous },
                None => {
                    Event::Delete { key: without_value(record).key, revision: record.mod_revision, previous }
                }
            })
        })
        .collect()
}

struct Watcher {
    shared: Arc<Shared>,
    applied: watch::Receiver<Revision>,
    ranges: Vec<KeyRange>,
    /// The revision to read next, as [`WatchPositions`] sees it.
    next: Arc<AtomicI64>,
    previous: bool,
}

impl Watcher {
    /// The next batch; `None` when the store has stopped.
    async fn step(&mut self) -> Option<Result<EventBatch, Error>> {
        let next = self.next.load(Ordering::Relaxed);
        while *self.applied.borrow_and_update() < next {
            self.applied.changed().await.ok()?;
        }
        let options = &self.shared.options;
        let max = EventsMax { events: options.watch_batch_events, bytes: options.watch_batch_bytes };
        let batch = self.shared.events(&self.ranges, next, max, self.previous).await;
        if let Ok(batch) = &batch {
            self.next.store(batch.revision + 1, Ordering::Relaxed);
        }
        Some(batch)
    }
}
