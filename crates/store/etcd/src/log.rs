//! The log thread: it owns the files, decides the order of commands, and schedules maintenance.
//!
//! The thread takes all commands that arrived during the last sync, appends them as one frame, syncs once, applies them
//! in order under a short write lock, and wakes the writers. Between batches it sweeps: it drops the versions that
//! compaction has made unreachable, a few thousand events at a time. Checkpoints and the cleaning of files run on a
//! background thread, one task at a time; the log thread starts them and collects their results.
//!
//! Values stay in the log file that they were first written to. When dead data exceeds both the live data and two
//! files, the cleaner copies the live values of files that are less than half used to data files. A file without live
//! values is removed once a checkpoint that reflects this is durable. So disk is bounded by about twice what is in use
//! and a few files, and most values are written only once.
//!
//! For a small store, even a few files are a large overhead. So each compaction also ends the current file early, and
//! is followed by one pass of the cleaner if dead data exceeds the live data. On a disk that runs low, all
//! of this happens sooner ([`room`]).

mod entries;
mod replicated;
mod room;
#[cfg(test)]
mod tests;
mod zeros;

use std::collections::BTreeMap;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use parking_lot::RwLockWriteGuard;
use storage::{Error, Revision};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;

pub(crate) use self::room::spare_bytes;
use crate::checkpoint::{self, Position};
use crate::cleaner::{self, Cleaned};
use crate::command::{Command, Writer};
use crate::disk::AppendFile;
use crate::files::FileName;
use crate::frame;
use crate::raft_log::Kept;
use crate::recovery::{Owner, Recovered};
use crate::replica::Begin;
use crate::shared::{SLOW, Shared};
use crate::state::{Applied, State};

use replicated::Replica;
pub(crate) use replicated::{NOT_LEADER, Received, Reconfigure, TIMED_OUT, change};
use room::Room;
use zeros::Zeros;

/// How many compacted events are swept (dropped from memory) between two batches of writes. After a large batch, the
/// limit is twice the number of its commands instead.
const SWEEP_EVENTS: usize = 2048;

/// For this long after a checkpoint (a copy of the store's state that shortens the log's replay), it takes four times
/// `options.checkpoint_bytes` of appended data to make the next one due. A busy log is thus checkpointed less often per
/// byte than an idle one.
const CHECKPOINT_PAUSE: Duration = Duration::from_secs(10);

/// How long the log thread waits after a failed checkpoint or copying of live values before it tries to reclaim space
/// again. A defragmentation, or a checkpoint that the log's growth has made due, does not wait.
const RETRY_AFTER: Duration = Duration::from_secs(10);

/// How long a removed file stays open for its last readers. Only closing it frees its space.
const REMOVED_FILE_GRACE: Duration = Duration::from_secs(60);

/// The most bytes of live values that one pass of the cleaner copies out of mostly unused files. A pass always takes at
/// least one whole file, even a larger one.
const CLEAN_BYTES_MAX: u64 = 256 << 20;

/// A command that is submitted to the log thread, to be logged and applied.
pub(crate) struct Proposal {
    pub command: Command,
    /// Where to send the command's result. `None` for the log thread's own proposals.
    pub reply: Option<oneshot::Sender<Applied>>,
    /// If set, the command is refused unless this member is the Raft leader in this term. A standalone store ignores
    /// it.
    pub term: Option<u64>,
}

/// A message to the log thread.
pub(crate) enum Message {
    Propose(Proposal),
    /// Asks for all files to be rewritten without their dead data. The reply is sent when that is done.
    Defragment(oneshot::Sender<Result<(), Error>>),
    /// A reader no longer needs some compacted versions of keys, so the log thread can now drop them from memory.
    Unpinned,
    /// The background checkpoint has ended. The result is the checkpoint's size in bytes.
    Checkpointed(io::Result<u64>),
    /// The cleaner, which copies live values out of mostly unused files in the background, has ended a pass.
    Cleaned(Result<Cleaned, Error>),
    /// Asks the log to start Raft replication from its current state.
    Replicate(Box<Begin>, oneshot::Sender<Result<(), Error>>),
    /// A Raft heartbeat interval has passed. A standalone store ignores this message.
    Tick,
    /// Raft messages from other members.
    Raft(Vec<raft::eraftpb::Message>),
    /// Asks for a linearizable read. The reply is sent once every entry that was committed before the request is
    /// applied.
    Read(oneshot::Sender<Result<(), Error>>),
    Reconfigure(Reconfigure),
    /// Asks to transfer the Raft leadership to the member with this ID.
    Transfer(u64),
    /// The member with this ID could not be reached.
    Unreachable(u64),
    /// Sending a snapshot has ended: the ID of the receiving member, and whether the snapshot arrived.
    SnapshotSent(u64, bool),
    /// A snapshot has arrived from the leader.
    Received(Box<Received>),
}

/// Why an append to the log failed.
enum Failure {
    /// Nothing was written; later appends may succeed.
    Refused(Error),
    /// The log file's content is unknown, so the engine must stop.
    Fatal(Error),
}

/// A task of the background thread.
enum Task {
    /// Writes a checkpoint of the store's state at the log's `position`, and then removes the files with the numbers in
    /// `empty`, which had no live values when the task began.
    Checkpoint { position: Position, empty: Vec<u32> },
    /// Copies the live values out of the files with the numbers in `victims`, so that those can be removed.
    Clean { victims: Vec<u32> },
}

/// The log thread's state.
struct Log {
    shared: Arc<Shared>,
    /// The log thread's own queue, to which background tasks send their results.
    messages: mpsc::WeakSender<Message>,
    /// Publishes the latest applied revision.
    applied: watch::Sender<Revision>,
    /// Publishes the revision up to which compacted versions have been dropped.
    swept: watch::Sender<Revision>,
    /// The name and length of every log and data file, by file number. The last log file among them is being written.
    files: BTreeMap<u32, (FileName, u64)>,
    /// The number for the next new file. The cleaner takes numbers from it too.
    next_file: Arc<AtomicU32>,
    file: Box<dyn AppendFile>,
    file_number: u32,
    /// The length of the current log file, without the zeros that may have been written ahead of its last frame.
    file_len: u64,
    zeros: Zeros,
    room: Room,
    /// The index of the last log entry that was appended and applied.
    index: u64,
    /// The log position of the latest checkpoint; `None` if there is no checkpoint yet.
    checkpoint: Option<Position>,
    /// The size of the latest checkpoint's file, in bytes.
    checkpoint_bytes: u64,
    /// The bytes appended to the log since the latest checkpoint began.
    since_checkpoint: u64,
    checkpoint_at: Instant,
    /// The background task that is running, if any.
    task: Option<Task>,
    /// True if the cleaner has copied the live values out of some files since the last checkpoint. Those files can be
    /// removed after the next checkpoint.
    just_cleaned: bool,
    /// True if the versions that a compaction made unreachable have all been dropped from memory, and the log thread
    /// has not yet considered reclaiming their disk space.
    just_compacted: bool,
    /// When background tasks may be tried again after one has failed. `None` if the last one succeeded.
    retry_at: Option<Instant>,
    /// The numbers of the files whose live values a pass of the cleaner failed to copy out. The cleaner skips them
    /// until the next defragmentation.
    uncleanable: Vec<u32>,
    /// The numbers of the files that were removed, but are kept open because they may still have readers.
    removed: Vec<u32>,
    /// The reply channels of the defragmentation requests in progress.
    defragmenting: Vec<oneshot::Sender<Result<(), Error>>>,
    /// The current defragmentation rewrites the files with numbers below this one. `None` until it has chosen its
    /// files.
    rewrite_below: Option<u32>,
    /// The encoded frame that is being appended.
    buffer: Vec<u8>,
    /// The most compacted events that the next sweep may drop from memory. See [`SWEEP_EVENTS`].
    sweep_max: usize,
    /// The Raft replica. `None` until this store has started as a member of a cluster.
    replica: Option<Box<Replica>>,
    /// The Raft state that was read from disk at startup, held until this member's Raft replica starts and takes it.
    kept: Option<Kept>,
    /// The cluster member that the data directory belongs to. `None` for a standalone store.
    owner: Option<Owner>,
}

/// Opens the log for writing and starts its thread. `recovered` is the state read from disk. `applied` publishes the
/// latest applied revision, and `swept` the revision up to which compacted versions have been dropped. `receiver` and
/// `messages` are the two ends of the thread's queue.
pub(crate) fn start(
    shared: Arc<Shared>,
    recovered: Recovered,
    applied: watch::Sender<Revision>,
    swept: watch::Sender<Revision>,
    receiver: mpsc::Receiver<Message>,
    messages: mpsc::WeakSender<Message>,
) -> Result<(), Error> {
    let Recovered { index, checkpoint, checkpoint_bytes, files, since_checkpoint, kept, owner, .. } =
        recovered;
    let next_index = kept.as_ref().map_or(index, |kept| kept.last()) + 1;
    let next_file = files.iter().map(|(name, _)| name.file()).max().unwrap_or(0) + 1;
    let last = files.iter().rev().find(|(name, _)| matches!(name, FileName::Log { .. })).copied();
    let (name, len) = last.unwrap_or((FileName::Log { file: next_file, first: next_index }, 0));

    let io = |e: io::Error| Error::Unavailable(format!("open {name}: {e}"));
    let file = shared.disk.append_to(&name.to_string(), len).map_err(io)?;
    shared.disk.sync().map_err(io)?;
    if last.is_none() {
        shared.files.open(name).map_err(io)?;
    }

    let mut files: BTreeMap<u32, (FileName, u64)> =
        files.into_iter().map(|(name, len)| (name.file(), (name, len))).collect();
    files.insert(name.file(), (name, len));
    shared.next_file.store(next_file.max(name.file() + 1), Ordering::Relaxed);
    let log = Log {
        next_file: shared.next_file.clone(),
        shared,
        messages,
        applied,
        swept,
        files,
        file,
        file_number: name.file(),
        file_len: len,
        zeros: Zeros::default(),
        room: Room::default(),
        index,
        checkpoint,
        checkpoint_bytes,
        since_checkpoint,
        checkpoint_at: Instant::now(),
        task: None,
        just_cleaned: false,
        just_compacted: false,
        retry_at: None,
        uncleanable: Vec::new(),
        removed: Vec::new(),
        defragmenting: Vec::new(),
        rewrite_below: None,
        buffer: Vec::new(),
        sweep_max: SWEEP_EVENTS,
        replica: None,
        kept,
        owner,
    };
    log.publish_size();

    if log.shared.options.tasks {
        tokio::spawn(log.run_as_task(receiver));
        return Ok(());
    }
    std::thread::Builder::new()
        .name("etcd-log".into())
        .spawn(move || log.run(receiver))
        .map_err(|e| Error::Unavailable(format!("start the log thread: {e}")))?;
    Ok(())
}

impl Log {
    /// The body of the log thread. A panic marks the engine as crashed.
    fn run(self, mut receiver: mpsc::Receiver<Message>) {
        let shared = self.shared.clone();
        if let Err(panic) = catch_unwind(AssertUnwindSafe(|| self.work(&mut receiver))) {
            shared.crashed(&*panic);
        }
        drop(shared);
        // Just dropping the receiver could strand a concurrently sent message, whose sender would wait forever.
        receiver.close();
        while receiver.blocking_recv().is_some() {}
    }

    /// Handles messages, and drops compacted versions from memory while no message is waiting. Returns when all engine
    /// handles are dropped, or on a fatal log error.
    fn work(mut self, receiver: &mut mpsc::Receiver<Message>) {
        loop {
            let message = if self.shared.state.read().is_swept() {
                receiver.blocking_recv()
            } else {
                match receiver.try_recv() {
                    Ok(message) => Some(message),
                    Err(mpsc::error::TryRecvError::Disconnected) => None,
                    Err(mpsc::error::TryRecvError::Empty) => {
                        self.keep_house();
                        continue;
                    }
                }
            };
            let Some(message) = message else { return };
            if !self.turn(message, receiver) {
                return;
            }
        }
    }

    /// Like [`Log::run`], but as a task of the async runtime instead of a thread, for deterministic tests.
    async fn run_as_task(self, mut receiver: mpsc::Receiver<Message>) {
        self.work_as_task(&mut receiver).await;
        receiver.close();
        while receiver.recv().await.is_some() {}
    }

    async fn work_as_task(mut self, receiver: &mut mpsc::Receiver<Message>) {
        loop {
            while !self.shared.state.read().is_swept() && receiver.is_empty() && !receiver.is_closed() {
                self.keep_house();
                tokio::task::yield_now().await;
            }
            let Some(message) = receiver.recv().await else { return };
            if !self.turn(message, receiver) {
                return;
            }
            tokio::task::yield_now().await;
        }
    }

    /// Runs slow `work` in the background, and sends the message that it returns to the log thread.
    fn run_in_background(&self, work: impl FnOnce() -> Message + Send + 'static) -> io::Result<()> {
        let Some(messages) = self.messages.upgrade() else { return Ok(()) };
        if self.shared.options.tasks {
            tokio::spawn(async move {
                let done = work();
                let _ = messages.send(done).await;
            });
            return Ok(());
        }
        let shared = Arc::downgrade(&self.shared);
        std::thread::Builder::new().name("etcd-keep".into()).spawn(move || {
            match catch_unwind(AssertUnwindSafe(work)) {
                Ok(done) => drop(messages.blocking_send(done)),
                Err(panic) => shared.upgrade().into_iter().for_each(|shared| shared.crashed(&*panic)),
            }
        })?;
        Ok(())
    }

    /// Handles a message. A proposal is committed in one batch with the proposals that are queued behind it. Returns
    /// false on a fatal log error.
    fn turn(&mut self, message: Message, receiver: &mut mpsc::Receiver<Message>) -> bool {
        if self.shared.failed.lock().is_some() {
            // Maintenance hit a fatal error. The file's content is unknown, so nothing more may be appended.
            return false;
        }
        if self.replica.is_some() {
            return self.turn_replicated(message, receiver);
        }

        let mut batch: Vec<Proposal> = Vec::new();
        let mut other = None;
        self.take(message, &mut batch);
        if batch.is_empty() {
            self.keep_house();
            return true;
        }

        let options = &self.shared.options;
        let mut bytes = batch[0].command.cost();
        let mut yielded = false;
        while other.is_none()
            && batch.len() < options.batch_commands_max
            && bytes < options.batch_bytes_max as u64
        {
            match receiver.try_recv() {
                Ok(Message::Propose(proposal)) => {
                    bytes += proposal.command.cost();
                    batch.push(proposal);
                }
                Ok(message) => other = Some(message),
                // Yield once, so that proposers waiting for this core can share the sync.
                Err(mpsc::error::TryRecvError::Empty) if !yielded => {
                    yielded = true;
                    std::thread::yield_now();
                }
                Err(_) => break,
            }
        }

        if !self.commit(&mut batch) {
            return false;
        }
        if let Some(message) = other {
            self.take(message, &mut batch);
        }
        self.keep_house();
        true
    }

    /// Adds a proposal to `batch`, or handles any other message at once. A proposal is refused if the data directory
    /// belongs to a cluster member, and Raft's messages are ignored here.
    fn take(&mut self, message: Message, batch: &mut Vec<Proposal>) {
        match message {
            Message::Propose(proposal) if self.owner.is_some() => {
                let alone =
                    "the data directory belongs to a member of a cluster, which has not started".into();
                answer(proposal.reply, Applied::Refused(Error::Unavailable(alone)));
            }
            Message::Propose(proposal) => batch.push(proposal),
            Message::Replicate(begin, reply) => drop(reply.send(self.replicate(*begin))),
            Message::Read(reply) => drop(reply.send(Ok(()))),
            Message::Unpinned
            | Message::Tick
            | Message::Raft(_)
            | Message::Reconfigure(_)
            | Message::Transfer(_)
            | Message::Unreachable(_)
            | Message::SnapshotSent(..)
            | Message::Received(_) => {}
            Message::Defragment(reply) if self.owner.is_some() && self.replica.is_none() => {
                let _ = reply.send(Err(Error::Unavailable("the member has not started".into())));
            }
            Message::Defragment(reply) => {
                if let Err(error) = self.begin_defragment() {
                    let _ = reply.send(Err(Error::Unavailable(format!("defragment: {error}"))));
                } else {
                    self.defragmenting.push(reply);
                }
            }
            Message::Checkpointed(result) => self.checkpointed(result),
            Message::Cleaned(result) => self.cleaned(result),
        }
    }

    /// Appends a batch of writes to the log with one sync, applies it to the state, and answers the writers.
    ///
    /// Returns false if the log has failed for good. If the batch is too large or the disk refuses it, the writers get
    /// an error and this returns true.
    fn commit(&mut self, batch: &mut Vec<Proposal>) -> bool {
        self.encode(batch);
        let logged = if self.buffer.len() > self.shared.options.frame_bytes_max.min(frame::PAYLOAD_MAX) {
            Err(Failure::Refused(Error::Unavailable("the request is too large for the log".into())))
        } else {
            self.append()
        };

        match logged {
            Ok(()) => {
                self.apply(batch);
                true
            }
            Err(Failure::Refused(error)) => {
                tracing::debug!(%error, commands = batch.len(), "could not append to the log; the writes are refused");
                self.shared.counts.refused.fetch_add(batch.len() as u64, Ordering::Relaxed);
                for proposal in batch.drain(..) {
                    answer(proposal.reply, Applied::Refused(error.clone()));
                }
                true
            }
            Err(Failure::Fatal(error)) => {
                self.shared.fail(error);
                false
            }
        }
    }

    /// Encodes a batch of proposals as one frame into `self.buffer`.
    fn encode(&mut self, batch: &mut [Proposal]) {
        self.buffer.clear();
        let at = frame::begin(&mut self.buffer, self.index + 1);
        let mut writer = Writer { out: &mut self.buffer, file: self.file_number, base: self.file_len };
        for proposal in batch {
            proposal.command.encode(&mut writer);
        }
        frame::finish(&mut self.buffer, at);
    }

    /// Appends the frame in `self.buffer` to the log, and makes it durable. A failed append is truncated. After a
    /// failed sync the disk's content is unknown, so that is fatal to the engine.
    fn append(&mut self) -> Result<(), Failure> {
        let appended = if self.room.is_lent {
            Err(nix::errno::Errno::ENOSPC.into())
        } else {
            self.file.append(&self.buffer)
        };
        if let Err(error) = appended {
            let refused = Error::Unavailable(format!("append to the log: {error}"));
            if self.shared.files.disk_health.refused(&refused, error.kind(), self.buffer.len()) {
                tracing::error!(
                    %error,
                    "failed to append to etcd's write-ahead log; writes are refused until the disk accepts \
                     data again"
                );
            }
            if self.shared.files.disk_health.is_full() && !self.room.is_lent {
                self.room.refused();
            }
            return Err(match self.trim() {
                Ok(()) => Failure::Refused(refused),
                Err(_) => Failure::Fatal(refused),
            });
        }

        let len = self.buffer.len() as u64;
        let ahead = self.zeros.after_frame(len, self.file_len + len, Instant::now(), &self.shared.options);
        if ahead > 0
            && let Err(error) = self.file.zero_ahead(ahead as usize)
        {
            tracing::debug!(%error, "could not write zeros ahead of the log, which works without them");
        }

        if self.shared.options.sync {
            let begun = Instant::now();
            self.file.sync().map_err(|e| Failure::Fatal(Error::Unavailable(format!("sync the log: {e}"))))?;
            self.shared.syncs.observe(begun.elapsed());
        }
        if self.shared.files.disk_health.is_refusing() {
            self.shared.files.disk_health.written(self.buffer.len());
        }

        self.file_len += len;
        self.since_checkpoint += len;
        self.shared.disk_bytes.fetch_add(len, Ordering::Relaxed);
        self.shared.counts.appended.fetch_add(len, Ordering::Relaxed);
        if let Some((_, file_len)) = self.files.get_mut(&self.file_number) {
            *file_len = self.file_len;
        }
        if self.buffer.capacity() > 1 << 20 {
            self.buffer = Vec::new();
        }
        Ok(())
    }

    /// Durably truncates the current log file to the end of its last complete frame.
    fn trim(&mut self) -> io::Result<()> {
        self.file.truncate(self.file_len)?;
        self.zeros.clear();
        Ok(())
    }

    /// Applies a batch that has been logged to the state, and answers its writers.
    fn apply(&mut self, batch: &mut Vec<Proposal>) {
        self.index += batch.len() as u64;
        let commands = batch.drain(..).map(|proposal| (proposal.command, proposal.reply)).collect();
        for (reply, applied) in self.apply_commands(commands) {
            answer(reply, applied);
        }
    }

    /// Applies committed commands, which end at the entry `self.index`, to the state, and publishes the new revision.
    /// Returns each command's reply channel with its result.
    fn apply_commands(&mut self, commands: Vec<(Command, Reply)>) -> Vec<(Reply, Applied)> {
        self.sweep_max = SWEEP_EVENTS.max(2 * commands.len());
        let begun = Instant::now();
        let mut answers = Vec::with_capacity(commands.len());
        let (revision, fresh) = {
            let mut state = self.shared.state.write();
            for (command, reply) in commands {
                answers.push((reply, state.apply(command, &self.shared.files)));
            }
            self.shared.note(&state);
            (state.revision(), state.take_fresh())
        };

        let took = begun.elapsed();
        self.shared.commits.observe(took);
        if took > SLOW {
            self.shared.counts.slow.fetch_add(1, Ordering::Relaxed);
        }
        self.shared.index.store(self.index, Ordering::Relaxed);
        self.shared.files.remember(fresh);
        self.applied.send_if_modified(|newest| std::mem::replace(newest, revision) != revision);
        answers
    }

    /// Replaces the store's whole key-value state, as with a snapshot from the leader, and publishes its revision.
    /// Returns the old state.
    fn replace_state(&mut self, state: State) -> State {
        let revision = state.revision();
        let old = {
            let mut present = self.shared.state.write();
            self.shared.note(&state);
            std::mem::replace(&mut *present, state)
        };
        self.shared.index.store(self.index, Ordering::Relaxed);
        self.publish_size();
        self.applied.send_if_modified(|newest| std::mem::replace(newest, revision) != revision);
        old
    }

    /// Does the maintenance between batches of writes: drops compacted versions from memory, compacts an overlong
    /// history, starts a new log file, and begins background tasks, each if due. A failure here costs disk space, but
    /// no data.
    fn keep_house(&mut self) {
        if self.owner.is_some() && self.replica.is_none() {
            // It is unknown which entries are committed until the replica starts.
            return;
        }
        if !self.removed.is_empty()
            && (self.room.is_tight || self.checkpoint_at.elapsed() > REMOVED_FILE_GRACE)
        {
            self.shared.files.close(&std::mem::take(&mut self.removed));
        }
        self.check_room();
        self.sweep();
        self.bound_history();

        let file_bytes_max = match self.task.is_none() && self.may_retry() {
            true if self.is_file_wasteful() => 1,
            true if self.just_compacted => self.small_file_bytes(),
            _ => self.shared.options.segment_bytes,
        };
        let done = self.roll(file_bytes_max).and_then(|()| self.begin_task());
        if let Err(error) = done {
            tracing::warn!(%error, "failed to start reclaiming space in etcd's data directory");
            self.refuse_defragmenting(&format!("clean up the data directory: {error}"));
        }
        self.settle_reserve();
    }

    /// The length below which a file counts as small: such a log file is not ended early, and small files are merged.
    /// The length grows with the store, which bounds the number of files.
    fn small_file_bytes(&self) -> u64 {
        let segment_bytes = self.shared.options.segment_bytes;
        (self.shared.state.read().bytes_in_use() / 16).clamp(segment_bytes / 64, segment_bytes)
    }

    fn may_retry(&self) -> bool {
        self.retry_at.is_none_or(|at| Instant::now() >= at)
    }

    /// Drops some of the versions that compaction has made unreachable, and publishes how far that has come.
    fn sweep(&mut self) {
        if !self.shared.state.read().is_swept() {
            let mut state = self.shared.state.write();
            let dropped = state.sweep(self.sweep_max);
            self.shared.note(&state);
            self.just_compacted |= state.is_swept();
            // A plain unlock would let the next sweep take the lock again before a waiting reader wakes.
            RwLockWriteGuard::unlock_fair(state);

            self.shared.files.forget(&dropped);
        }

        let swept_to = self.shared.state.read().swept_to();
        self.swept.send_if_modified(|upto| std::mem::replace(upto, swept_to) != swept_to);
    }

    /// Compacts the history when it has outgrown `history_events_max`. It may exceed that by a quarter, so that not
    /// every write causes a compaction.
    fn bound_history(&mut self) {
        let max = self.shared.options.history_events_max;
        if max == 0 {
            return;
        }
        let revision = {
            let state = self.shared.state.read();
            if state.history_len() <= max + max / 4 || !state.is_swept() {
                return;
            }
            state.revision_keeping(max)
        };
        if let Some(revision) = revision {
            let command = Command::Compact { revision };
            if self.replica.is_some() {
                self.propose_own(command);
            } else if self.owner.is_none() {
                self.commit(&mut vec![Proposal { command, reply: None, term: None }]);
            }
        }
    }

    /// Begins a new log file if the current one has at least `max` bytes and is not empty.
    fn roll(&mut self, max: u64) -> io::Result<()> {
        if self.file_len < max.max(1) {
            return Ok(());
        }
        self.begin_file(self.next_index())
    }

    /// Begins a new log file, whose first entry will have the index `first`.
    fn begin_file(&mut self, first: u64) -> io::Result<()> {
        self.sync_if_lazy()?;
        // Once the next file exists, anything behind this one's last frame counts as damage.
        if self.zeros.may_follow(self.file_len) {
            self.trim()?;
        }

        let number = self.next_file.fetch_add(1, Ordering::Relaxed);
        let name = FileName::Log { file: number, first };
        let disk = &self.shared.disk;
        let file = disk.append_to(&name.to_string(), 0)?;
        if let Err(error) = disk.sync().and_then(|()| self.shared.files.open(name)) {
            // The log goes on in the present file, and only the last file may have a torn tail.
            self.zeros.stop();
            disk.remove(&name.to_string())?;
            return disk.sync().and(Err(error));
        }

        self.file = file;
        self.zeros = Zeros::default();
        self.files.insert(number, (name, 0));
        (self.file_number, self.file_len) = (number, 0);
        Ok(())
    }

    /// Syncs the log file if appends do not sync it. Even then, a checkpoint must not become durable before the values
    /// that it references.
    fn sync_if_lazy(&mut self) -> io::Result<()> {
        if self.shared.options.sync { Ok(()) } else { self.file.sync() }
    }

    /// Prepares a defragmentation: ends the current log file, so that it is rewritten too.
    fn begin_defragment(&mut self) -> io::Result<()> {
        self.roll(1)?;
        self.uncleanable.clear();
        self.rewrite_below = None;
        Ok(())
    }

    /// Lists the files that are no longer written to, and whose entries are all applied. Each tuple has the file's
    /// number, its length, and the bytes of its live values.
    fn closed_files(&mut self) -> Vec<(u32, u64, u64)> {
        let (open, ..) = self.replay_from();
        let state = self.shared.state.read();
        let used = |file: &u32| state.file_use().get(file).copied().unwrap_or(0);
        self.files
            .iter()
            .filter(|(number, (name, _))| !matches!(name, FileName::Log { .. }) || **number < open)
            .map(|(number, (_, len))| (*number, *len, used(number)))
            .collect()
    }

    /// Starts a checkpoint or a pass of the cleaner (which copies live values out of mostly unused files), if one is
    /// due and no background task is running. Answers the defragmentation requests once nothing is left to rewrite.
    fn begin_task(&mut self) -> io::Result<()> {
        if self.task.is_some() {
            return Ok(());
        }

        let just_compacted = std::mem::take(&mut self.just_compacted);
        let options = &self.shared.options;
        let recent = self.checkpoint_at.elapsed() < CHECKPOINT_PAUSE;
        let enough = options.checkpoint_bytes * if recent { 4 } else { 1 };
        let grown = self.since_checkpoint >= enough.max(self.checkpoint_bytes);
        let is_defragmenting = !self.defragmenting.is_empty();
        if !grown && !is_defragmenting && (self.files.len() == 1 || !self.may_retry()) {
            return Ok(());
        }
        let is_low = self.room.is_low;
        if (is_defragmenting || is_low) && !self.shared.state.read().is_swept() {
            return Ok(());
        }
        let segment_bytes = options.segment_bytes;
        if is_defragmenting && self.rewrite_below.is_none() {
            // An earlier file stays open while it has unapplied entries; with a leader they are applied soon.
            if self.replay_from().0 < self.file_number && self.shared.leadership.borrow().leader != 0 {
                return Ok(());
            }
            self.rewrite_below = Some(self.next_file.load(Ordering::Relaxed));
        }

        let closed = self.closed_files();
        let empty: Vec<u32> = closed.iter().filter(|(_, _, used)| *used == 0).map(|(n, ..)| *n).collect();
        let empty_bytes: u64 = closed.iter().filter(|(_, _, used)| *used == 0).map(|(_, len, _)| len).sum();
        let min_bytes_to_free = segment_bytes / 2;
        let frees = empty_bytes >= min_bytes_to_free.max(self.checkpoint_bytes)
            || (empty_bytes > 0 && (is_defragmenting || is_low || self.just_cleaned));
        if grown || frees {
            self.just_compacted = just_compacted;
            return self.begin_checkpoint(empty);
        }

        // Many values are superseded soon after they are written, so delaying cleaning is worth some space.
        let (len, used) = closed.iter().fold((0, 0), |(l, u), (_, len, used)| (l + len, u + used));
        let small = just_compacted.then(|| self.small_file_bytes());
        let wasteful = is_low || len - used.min(len) > used.max(small.unwrap_or(2 * segment_bytes));
        let mut victims: Vec<(u32, u64, u64)> = closed
            .into_iter()
            .filter(|_| is_defragmenting || wasteful)
            .filter(|(number, len, used)| {
                // However little of a file is dead, it may be a secret that must leave the disk.
                let due = match self.rewrite_below.filter(|_| is_defragmenting) {
                    Some(below) => *number < below,
                    // The small files of earlier passes are merged, or they would pile up.
                    None => len - used.min(len) > len / 2 || small.is_some_and(|small| *len < small),
                };
                *used > 0 && due && !self.uncleanable.contains(number)
            })
            .collect();

        victims.sort_unstable_by_key(|(_, len, used)| (used * 1000 / len.max(&1), *used));
        let copied_max = if is_low { segment_bytes / 2 } else { CLEAN_BYTES_MAX };
        let mut copied = 0;
        victims.retain(|(_, _, used)| {
            copied += used;
            copied <= copied_max || copied == *used
        });

        if victims.is_empty() && just_compacted && wasteful && empty_bytes > 0 {
            return self.begin_checkpoint(empty);
        }
        if victims.is_empty() {
            for reply in self.defragmenting.drain(..) {
                let _ = reply.send(Ok(()));
            }
            return Ok(());
        }
        self.begin_cleaning(victims.into_iter().map(|(number, ..)| number).collect())
    }

    /// Starts writing a checkpoint in the background. Once that has succeeded, the previous checkpoint and the `empty`
    /// files, which have no live values, are removed.
    fn begin_checkpoint(&mut self, empty: Vec<u32>) -> io::Result<()> {
        self.sync_if_lazy()?;
        let header = {
            let state = self.shared.state.read();
            let header = state.header();
            state.pin(header.compacted);
            header
        };
        let (file, offset, mark) = self.replay_from();
        let position = Position { index: self.index, revision: header.revision, file, offset, mark };

        let obsolete: Vec<String> = self
            .checkpoint
            .filter(|old| old.index != position.index)
            .map(|old| checkpoint::name(old.index))
            .into_iter()
            .chain(empty.iter().filter_map(|number| self.files.get(number)).map(|(name, _)| name.to_string()))
            .collect();

        self.lend_reserve();
        let shared = self.shared.clone();
        self.run_in_background(move || {
            let result = checkpoint::write(&*shared.disk, &shared.state, position, &header);
            shared.state.read().unpin(header.compacted);
            if result.is_ok() {
                // Removing large files takes a while too.
                for name in obsolete {
                    if let Err(error) = shared.disk.remove(&name) {
                        tracing::warn!(
                            %error,
                            name,
                            "failed to remove an obsolete file from etcd's data directory"
                        );
                    }
                }
            }
            Message::Checkpointed(result)
        })?;

        self.since_checkpoint = 0;
        self.checkpoint_at = Instant::now();
        self.just_cleaned = false;
        self.task = Some(Task::Checkpoint { position, empty });
        Ok(())
    }

    /// Starts a background pass of the cleaner, which copies the live values out of the files in `victims`.
    fn begin_cleaning(&mut self, victims: Vec<u32>) -> io::Result<()> {
        let names: Vec<FileName> =
            victims.iter().filter_map(|number| self.files.get(number)).map(|(name, _)| *name).collect();
        self.lend_reserve();
        let (shared, next_file) = (self.shared.clone(), self.next_file.clone());
        self.run_in_background(move || Message::Cleaned(cleaner::clean(&shared, &names, &next_file)))?;
        self.task = Some(Task::Clean { victims });
        Ok(())
    }

    /// Logs the failure of a background task, delays the next task, and fails the defragmentation requests. `what`
    /// names the work, as in "write a checkpoint".
    fn failed_task(&mut self, what: &str, error: &dyn std::fmt::Display) {
        tracing::error!(%error, "failed to {what} in etcd's data directory; will be retried");
        self.retry_at = Some(Instant::now() + RETRY_AFTER);
        self.refuse_defragmenting(&format!("{what}: {error}"));
    }

    fn refuse_defragmenting(&mut self, why: &str) {
        for reply in self.defragmenting.drain(..) {
            let _ = reply.send(Err(Error::Unavailable(why.to_owned())));
        }
    }

    /// Handles the end of the background checkpoint. `result` is the checkpoint's size in bytes. On success, the
    /// checkpoint becomes the latest one unless a newer one exists, and the files deleted after it are no longer
    /// tracked.
    fn checkpointed(&mut self, result: io::Result<u64>) {
        let Some(Task::Checkpoint { position, empty }) = self.task.take() else { return };
        match result {
            Ok(bytes) => {
                // A snapshot installed in the meantime has a newer checkpoint.
                if self.checkpoint.is_none_or(|newest| newest.index <= position.index) {
                    self.checkpoint = Some(position);
                    self.checkpoint_bytes = bytes;
                }
                self.forget(empty);
                self.retry_at = None;
                self.room.check_soon();
            }
            Err(error) => self.failed_task("write a checkpoint", &error),
        }
    }

    /// Stops tracking the files with the numbers in `empty`, which were deleted after a checkpoint. They stay open for
    /// a while for readers.
    fn forget(&mut self, empty: Vec<u32>) {
        self.forget_entries(&empty);
        let mut state = self.shared.state.write();
        for number in &empty {
            self.files.remove(number);
            state.forget_file(*number);
        }
        drop(state);
        // A reader may be about to read a version that was swept just now.
        self.shared.files.close(&std::mem::replace(&mut self.removed, empty));
        self.publish_size();
    }

    /// Handles the end of a pass of the cleaner, which copies live values out of mostly unused files. Registers the new
    /// data files, or after a failure excludes the pass's files from cleaning until the next defragmentation.
    fn cleaned(&mut self, result: Result<Cleaned, Error>) {
        let Some(Task::Clean { victims }) = self.task.take() else { return };
        match result {
            Ok(cleaned) => {
                for (name, len) in cleaned.created {
                    self.files.insert(name.file(), (name, len));
                }
                self.just_cleaned = true;
                self.publish_size();
            }
            Err(error) => {
                // On a low disk, the pass has most likely lacked room, which says nothing about its files.
                if !self.room.is_low || matches!(error, Error::Corrupt(_)) {
                    self.uncleanable.extend(victims);
                }
                self.failed_task("reclaim space", &error);
            }
        }
    }

    fn publish_size(&self) {
        let bytes = self.files.values().map(|(_, len)| len).sum::<u64>() + self.checkpoint_bytes;
        self.shared.disk_bytes.store(bytes, Ordering::Relaxed);
    }
}

/// The channel to a command's proposer, if one is waiting.
type Reply = Option<oneshot::Sender<Applied>>;

fn answer(reply: Reply, applied: Applied) {
    if let Some(reply) = reply {
        let _ = reply.send(applied);
    }
}
