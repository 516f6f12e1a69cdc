//! The log thread of a member of a cluster: Raft sits between proposing and applying.
//!
//! Everything that has arrived (proposals, messages of other members, ticks) is passed to Raft first; its output is
//! then persisted with one frame and one sync. A leader's messages are sent before its own sync, so that all members
//! write at once. A member whose disk is full stays silent until there is room, and so loses leadership.

mod election;
mod gathering;
mod probes;
mod reads;
mod reset;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use raft::eraftpb::{ConfChange, ConfChangeType, Entry, HardState, MessageType};
use raft::{RawNode, Ready, SnapshotStatus, StateRole};
use storage::Error;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use self::election::{Election, draw};
use self::gathering::Gathering;
use self::reads::Reads;
use super::entries::Entries;
use super::{Failure, Log, Message, Proposal, answer};
use crate::checkpoint::{self, Mark, Position};
use crate::command::Command;
use crate::files::FileName;
use crate::frame;
use crate::leases::seconds;
use crate::members;
use crate::raft_log::codec::{self, EntryContent, REPLICATED};
use crate::raft_log::{Kept, Placed};
use crate::recovery;
use crate::replica::{Begin, NOT_IN_SYNC, Network, RaftMessage};
use crate::shared::{Leadership, Role, Shared};
use crate::snapshot::Snapshot;
use crate::state::{Applied, State};

/// The maximum number of messages processed before their results are persisted.
const MESSAGES_MAX: usize = 1024;
/// The maximum number of writers waiting for a commit.
const WAITING_MAX: usize = 50_000;
/// Bytes of entries in one message.
const MESSAGE_BYTES: u64 = 1 << 20;
/// The maximum number of unacknowledged messages per member.
const IN_FLIGHT_MAX: usize = 256;

/// How long a write may take beyond two election timeouts, as in etcd.
const REQUEST_MILLISECONDS: u64 = 5000;

/// The error for a client whose write may or may not have taken place.
pub(crate) const TIMED_OUT: &str = "request timed out";
pub(crate) const NOT_LEADER: &str = "not the leader";
pub(crate) const LEADER_LOST: &str = "request timed out, possibly due to previous leader failure";

struct Waiting {
    reply: oneshot::Sender<Applied>,
    /// The term of the leader that received the proposal.
    term: u64,
    until: u64,
}

/// A membership change and its updates to the member records.
pub(crate) struct Reconfigure {
    pub change: ConfChange,
    pub command: Command,
    pub reply: oneshot::Sender<Applied>,
}

/// A snapshot from the leader, ready to replace the current state.
pub(crate) struct Received {
    pub message: RaftMessage,
    pub state: State,
    pub checkpoint: checkpoint::Writer,
    pub revision: i64,
    pub files: Vec<(FileName, u64)>,
}

/// The Raft state of a replicated log.
pub(super) struct Replica {
    node: RawNode<Entries>,
    network: Arc<dyn Network>,
    shared: Arc<Shared>,
    waiting: BTreeMap<u64, Waiting>,
    next_id: u64,
    /// Proposals for which there is no leader yet.
    held: Vec<(Proposal, u64)>,
    reads: Reads,
    ticks: u64,
    request_ticks: u64,
    /// The hard state that the log holds.
    written: HardState,
    /// The `Ready` that could not be persisted for lack of space.
    blocked: Option<Ready>,
    /// The last tick that Raft got. It gets none while a `Ready` is blocked.
    last_running_tick: u64,
    received: Option<Box<Received>>,
    /// Snapshot results not yet reported to Raft, which sends those members nothing until it gets them.
    snapshots_sent: Vec<(u64, bool)>,
    /// When each other member was last heard of.
    last_contact: BTreeMap<u64, u64>,
    strict: bool,
    election: Election,
    gathering: Gathering,
}

fn refuse(proposal: Proposal, why: Error) {
    answer(proposal.reply, Applied::Refused(why));
}

impl Replica {
    pub fn new(shared: &Arc<Shared>, kept: Option<Kept>, index: u64, begin: Begin) -> Result<Replica, Error> {
        let mut kept = kept.unwrap_or_else(|| {
            let term = u64::from(index > 0);
            let hard = HardState { term, commit: index, ..HardState::default() };
            Kept { hard, before: (index, term), ..Kept::default() }
        });
        kept.hard.commit = kept.hard.commit.clamp(index, kept.last().max(index));
        let written = kept.hard.clone();
        let members = members::configuration(shared.state.read().meta());
        let alone = members.voters == [begin.owner.member];
        let config = raft::Config {
            id: begin.owner.member,
            election_tick: begin.election_ticks.max(2),
            heartbeat_tick: 1,
            applied: index,
            max_size_per_msg: MESSAGE_BYTES,
            max_inflight_msgs: IN_FLIGHT_MAX,
            check_quorum: true,
            pre_vote: true,
            ..raft::Config::default()
        };
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let entries = Entries::new(shared.clone(), kept, members, index);
        let node =
            RawNode::new(&config, entries, &logger).map_err(|e| Error::Unavailable(format!("raft: {e}")))?;
        let mut random = begin.seed | 1;
        let mut replica = Replica {
            node,
            network: begin.network,
            shared: shared.clone(),
            waiting: BTreeMap::new(),
            next_id: draw(&mut random) << 32,
            held: Vec::new(),
            reads: Reads::new(draw(&mut random) << 32),
            ticks: 0,
            request_ticks: (REQUEST_MILLISECONDS / begin.tick.as_millis().max(1) as u64)
                + 2 * config.election_tick as u64,
            written,
            blocked: None,
            last_running_tick: 0,
            received: None,
            snapshots_sent: Vec::new(),
            last_contact: BTreeMap::new(),
            strict: begin.strict,
            election: Election::new(begin.tick, config.election_tick as u64, random),
            gathering: Gathering::default(),
        };
        replica.election.draw_timeout(&mut replica.node);
        if alone {
            let _ = replica.node.campaign();
        }
        replica.publish();
        Ok(replica)
    }

    fn publish(&self) {
        let raft = &self.node.raft;
        // A leader with a full disk does not hear of its successor.
        let is_replaced = self.leads()
            && self.node.store().members.voters.len() > 1
            && self.ticks - self.last_running_tick > 2 * self.election.timeout_in_heartbeats();
        let role = match raft.state {
            StateRole::Leader if !is_replaced => Role::Leader,
            _ if raft.prs().conf().learners().contains(&raft.id) => Role::Learner,
            _ => Role::Follower,
        };
        let last = raft.raft_log.last_index();
        let leader = if is_replaced { raft::INVALID_ID } else { raft.leader_id };
        let now = Leadership { term: raft.term, leader, role, last };
        self.shared.leadership.send_if_modified(|then| {
            let changed = (then.term, then.leader, then.role) != (now.term, now.leader, now.role);
            *then = now;
            changed
        });
    }

    fn leads(&self) -> bool {
        self.node.raft.state == StateRole::Leader
    }

    /// A heartbeat commits only what this member has acknowledged. If its log is shorter, the log was rolled back or
    /// its end is damaged, and the member may have forgotten its votes too.
    fn has_lost_entries(&self, message: &RaftMessage) -> Option<Error> {
        let raft = &self.node.raft;
        let (last, commit) = (raft.raft_log.last_index(), message.commit);
        (message.get_msg_type() == MessageType::MsgHeartbeat && message.term >= raft.term && commit > last).then(|| {
            Error::Corrupt(format!(
                "the log ends at entry {last}, but this member had acknowledged entry {commit}: its disk was rolled back or \
                 has lost writes"
            ))
        })
    }

    fn propose(&mut self, mut batch: Vec<Proposal>, frame_bytes_max: usize) {
        let leads_in = self.leads().then_some(self.node.raft.term);
        for outdated in batch.extract_if(.., |proposal| proposal.term.is_some() && proposal.term != leads_in)
        {
            refuse(outdated, Error::Unavailable(NOT_LEADER.into()));
        }
        if batch.is_empty() {
            return;
        }
        let until = self.ticks + self.request_ticks;
        if self.node.raft.leader_id == 0 && self.held.len() < WAITING_MAX {
            self.held.extend(batch.into_iter().map(|proposal| (proposal, until)));
            return;
        }
        let full = self.waiting.len() + batch.len() > WAITING_MAX;
        let (mut entries, mut given) = (Vec::with_capacity(batch.len()), Vec::with_capacity(batch.len()));
        for mut proposal in batch {
            if full {
                refuse(proposal, Error::Unavailable("too many requests".into()));
                continue;
            }
            self.next_id += 1;
            let data = codec::encode(self.next_id, &mut proposal.command);
            if data.len() > frame_bytes_max {
                refuse(proposal, Error::Unavailable("the request is too large for the log".into()));
                continue;
            }
            entries.push(Entry { data, ..Entry::default() });
            given.push((self.next_id, proposal));
        }
        if entries.is_empty() {
            return;
        }

        let mut message = gathering::proposal(self.node.raft.id, entries);
        let prefix = self.shared.options.patient_prefix;
        if given.iter().all(|(_, proposal)| gathering::is_patient(&proposal.command, prefix)) {
            message.context = gathering::PATIENT.into();
        }
        if self.gather(message).is_some_and(|message| self.node.raft.step(message).is_err()) {
            // Leadership is being transferred, or there is no leader.
            self.held.extend(given.into_iter().map(|(_, proposal)| (proposal, until)));
            return;
        }
        let term = self.node.raft.term;
        for (id, proposal) in given {
            if let Some(reply) = proposal.reply {
                self.waiting.insert(id, Waiting { reply, term, until });
            }
        }
    }

    /// Returns what Raft is to get now for this message. Only a leader that stays, and has others to wait for, keeps any.
    fn gather(&mut self, message: RaftMessage) -> Option<RaftMessage> {
        let has_others = self.node.store().members.voters.len() > 1;
        if self.leads() && has_others && self.node.raft.lead_transferee.is_none() {
            self.gathering.pass(message, self.ticks)
        } else {
            Some(message)
        }
    }

    /// Proposes the gathered writes. While the disk is full they are dropped, like the proposals of other members.
    fn end_gathering(&mut self) {
        if let Some(message) = self.gathering.release(self.node.raft.id, self.ticks)
            && self.blocked.is_none()
        {
            let _ = self.node.step(message);
        }
    }

    /// Submits the proposals that were waiting for a leader.
    fn release(&mut self, frame_bytes_max: usize) {
        if self.node.raft.leader_id != 0 && self.node.raft.lead_transferee.is_none() && !self.held.is_empty()
        {
            let held = std::mem::take(&mut self.held);
            self.propose(held.into_iter().map(|(proposal, _)| proposal).collect(), frame_bytes_max);
        }
    }

    /// Whether a membership change is safe now: those of etcd's checks that only the leader can perform.
    fn may_change(&self, change: &ConfChange) -> Result<(), &'static str> {
        let raft = &self.node.raft;
        if raft.has_pending_conf() {
            return Err("another membership change is in progress");
        }
        let adds = change.get_change_type() != ConfChangeType::RemoveNode;
        if adds && members::was_removed(self.shared.state.read().meta(), change.node_id) {
            // The promotion may be based on a read from before its removal. Its disk may be gone, with its votes and
            // acknowledged entries.
            return Err("the member was removed");
        }
        if change.get_change_type() == ConfChangeType::RemoveNode && change.node_id == raft.id {
            return Err("the leader cannot be removed; transfer leadership first");
        }
        let learns = |member: u64| raft.prs().conf().learners().contains(&member);
        let matched = |member: u64| raft.prs().get(member).map_or(0, |progress| progress.matched);
        if change.get_change_type() == ConfChangeType::AddNode && learns(change.node_id) {
            let enough = matched(change.node_id) >= matched(raft.id) / 10 * 9;
            return if enough { Ok(()) } else { Err(NOT_IN_SYNC) };
        }
        if !self.strict || learns(change.node_id) {
            return Ok(());
        }
        let voters = members::configuration(self.shared.state.read().meta()).voters;
        let answers = |member: u64| {
            let last_contact = self.last_contact.get(&member).copied();
            member == raft.id
                || last_contact.is_some_and(|at| at + 2 * self.election.timeout_in_heartbeats() > self.ticks)
        };
        let answering = voters.iter().filter(|member| answers(**member)).count();
        let healthy = match change.get_change_type() {
            ConfChangeType::RemoveNode => !answers(change.node_id) || answering > 1 + (voters.len() - 1) / 2,
            // The new member counts as down. As in etcd, that holds for a learner too.
            _ => voters.len() == 1 || answering > voters.len().div_ceil(2),
        };
        if healthy { Ok(()) } else { Err("unhealthy cluster") }
    }

    fn reconfigure(&mut self, Reconfigure { mut change, mut command, reply }: Reconfigure) {
        if !self.leads() {
            let _ = reply.send(Applied::Refused(Error::Unavailable(NOT_LEADER.into())));
            return;
        }
        if let Err(why) = self.may_change(&change) {
            let _ = reply.send(Applied::Refused(Error::Unavailable(why.into())));
            return;
        }
        self.next_id += 1;
        let mut context = Vec::new();
        command.encode(&mut crate::command::Writer { out: &mut context, file: 0, base: 0 });
        (change.id, change.context) = (self.next_id, context.into());
        match self.node.propose_conf_change(Vec::new(), change) {
            Ok(()) => {
                let (term, until) = (self.node.raft.term, self.ticks + self.request_ticks);
                self.waiting.insert(self.next_id, Waiting { reply, term, until });
            }
            Err(error) => {
                let _ = reply.send(Applied::Refused(Error::Unavailable(error.to_string())));
            }
        }
    }

    /// Advances the clock and times out pending requests.
    fn tick(&mut self) {
        self.ticks += 1;
        if self.gathering.is_due(self.ticks) {
            self.end_gathering();
        }
        if self.blocked.is_none() {
            self.last_running_tick = self.ticks;
            let round_trip = self.shared.round_trips.for_election(&self.node.store().members.voters);
            self.election.tick(&mut self.node, round_trip);
        }
        let timed_out = || Error::Unavailable(TIMED_OUT.into());
        while let Some(first) = self.waiting.first_entry()
            && first.get().until <= self.ticks
        {
            let _ = first.remove().reply.send(Applied::Refused(timed_out()));
        }
        let now = self.ticks;
        for (proposal, _) in self.held.extract_if(.., |(_, until)| *until <= now) {
            refuse(proposal, timed_out());
        }
        self.reads.drop_cancelled();
    }

    /// Sends one ReadIndex request for all waiting readers, if that is due.
    fn request_read_index(&mut self) {
        if self.node.raft.leader_id != 0
            && let Some(number) = self.reads.next_request(self.ticks)
        {
            self.node.read_index([self.node.raft.id.to_le_bytes(), number.to_le_bytes()].concat());
        }
    }

    fn confirmed(&mut self, states: Vec<raft::ReadState>) {
        for state in states {
            if let Some(number) = state.request_ctx.last_chunk::<8>() {
                self.reads.confirm(u64::from_le_bytes(*number), state.index);
            }
        }
    }

    /// Fails writes proposed in earlier terms: it is unknown whether the new leader has them.
    fn give_up_before(&mut self, term: u64) {
        let older = |waiting: &Waiting| waiting.term < term;
        let lost: Vec<u64> = self.waiting.iter().filter(|(_, w)| older(w)).map(|(id, _)| *id).collect();
        for waiting in lost.into_iter().filter_map(|id| self.waiting.remove(&id)) {
            let _ = waiting.reply.send(Applied::Refused(Error::Unavailable(LEADER_LOST.into())));
        }
    }
}

impl Log {
    /// Switches the log to replicated mode.
    pub(super) fn replicate(&mut self, begin: Begin) -> Result<(), Error> {
        let owner = begin.owner;
        if self.owner.is_some_and(|there| there != owner) {
            return Err(Error::Unavailable("the data directory belongs to another member".into()));
        }
        if self.replica.is_some() {
            return Ok(());
        }
        if self.owner.is_none() {
            let failed = |e| Error::Unavailable(format!("mark the data directory: {e}"));
            recovery::mark_owner(&*self.shared.disk, owner).map_err(failed)?;
            self.owner = Some(owner);
        }
        if self.index == 0 && !members::all(self.shared.state.read().meta()).is_empty() {
            // Log a no-op, to distinguish a non-empty state from that of a new, empty member.
            let command = Command::Meta { expect: None, changes: Vec::new() };
            self.commit(&mut vec![Proposal { command, reply: None, term: None }]);
        }
        if begin.force_new {
            // The state in memory may be ahead of the files after a failure.
            self.force_new(owner.member).inspect_err(|error| self.shared.fail(error.clone()))?;
        }
        self.shared.timers.lock().clear();
        let replica = Replica::new(&self.shared, self.kept.take(), self.index, begin)?;
        self.shared.replicated.store(true, Ordering::Release);
        self.replica = Some(Box::new(replica));
        Ok(())
    }

    /// Processes queued messages and Raft's resulting output; returns false on a fatal log error.
    pub(super) fn turn_replicated(&mut self, first: Message, receiver: &mut mpsc::Receiver<Message>) -> bool {
        let Some(mut replica) = self.replica.take() else { return false };
        let (mut batch, mut bytes, mut next) = (Vec::new(), 0, Some(first));
        let mut others = Vec::new();
        let mut yielded = false;
        let (commands_max, bytes_max) =
            (self.shared.options.batch_commands_max, self.shared.options.batch_bytes_max as u64);
        for _ in 0..MESSAGES_MAX {
            let Some(message) = next else { break };
            let blocked = replica.blocked.is_some();
            match message {
                Message::Propose(proposal) => {
                    bytes += proposal.command.cost();
                    batch.push(proposal);
                }
                // Raft must not be stepped while a `Ready` is still pending.
                Message::Raft(_) | Message::Transfer(_) | Message::Unreachable(_) if blocked => {}
                Message::Reconfigure(change) if blocked => {
                    let _ = change.reply.send(Applied::Refused(self.disk_failure()));
                }
                Message::Raft(messages) => {
                    for message in messages {
                        if let Some(error) = replica.has_lost_entries(&message) {
                            self.shared.fail(error);
                            return false;
                        }
                        bytes += message.entries.iter().map(|e| e.data.len() as u64).sum::<u64>();
                        replica.last_contact.insert(message.from, replica.ticks);
                        probes::end_if_accepted(&mut replica.node, &message);
                        if let Some(message) = replica.gather(message) {
                            replica.election.step(&mut replica.node, message);
                        }
                    }
                }
                Message::Tick => {
                    replica.tick();
                }
                Message::Read(reply) => replica.reads.add(reply),
                Message::Reconfigure(change) => replica.reconfigure(change),
                Message::Transfer(to) => {
                    replica.end_gathering();
                    replica.node.transfer_leader(to);
                }
                Message::Unreachable(member) => replica.node.report_unreachable(member),
                Message::SnapshotSent(member, arrived) => replica.snapshots_sent.push((member, arrived)),
                // Only one snapshot at a time.
                Message::Received(received) if blocked || replica.received.is_some() => {
                    self.discard(*received)
                }
                Message::Received(received) => {
                    let message = received.message.clone();
                    replica.received = Some(received);
                    let _ = replica.node.step(message);
                    if replica.node.snap().is_none() {
                        // The member has caught up without the snapshot.
                        replica.received.take().into_iter().for_each(|received| self.discard(*received));
                    }
                }
                Message::Replicate(_, reply) => drop(reply.send(Ok(()))),
                other => others.push(other),
            }
            if batch.len() >= commands_max || bytes >= bytes_max {
                break;
            }
            next = receiver.try_recv().ok();
            if next.is_none() && !yielded && !batch.is_empty() {
                yielded = true;
                std::thread::yield_now();
                next = receiver.try_recv().ok();
            }
        }
        if replica.blocked.is_some() {
            for proposal in batch {
                refuse(proposal, self.disk_failure());
            }
        } else {
            replica.propose(batch, self.shared.options.frame_bytes_max);
        }
        let mut intact = self.drive(&mut replica);
        if intact && replica.blocked.is_none() && !replica.snapshots_sent.is_empty() {
            for (member, arrived) in std::mem::take(&mut replica.snapshots_sent) {
                let status = if arrived { SnapshotStatus::Finish } else { SnapshotStatus::Failure };
                replica.node.report_snapshot(member, status);
            }
            intact = self.drive(&mut replica);
        }
        replica.publish();
        self.replica = Some(replica);
        if intact {
            for other in others {
                self.take(other, &mut Vec::new());
            }
            self.keep_house();
        }
        intact
    }

    fn disk_failure(&self) -> Error {
        let refusal = self.shared.files.disk_health.last_refusal();
        refusal.unwrap_or_else(|| Error::Unavailable("the disk refuses writes".into()))
    }

    /// Processes Raft's `Ready` batches until none is left.
    fn drive(&mut self, replica: &mut Replica) -> bool {
        loop {
            let mut changed = false;
            let ready = match replica.blocked.take() {
                Some(ready) => ready,
                None if replica.node.has_ready() => {
                    let leads_anew = replica.election.draw_timeout(&mut replica.node);
                    probes::shorten(&mut replica.node);
                    let ready = replica.node.ready();
                    changed = leads_anew || ready.ss().is_some();
                    ready
                }
                None => {
                    replica.release(self.shared.options.frame_bytes_max);
                    replica.request_read_index();
                    if replica.node.has_ready() {
                        continue;
                    }
                    return true;
                }
            };
            if changed {
                self.leadership_changed(replica);
            }
            match self.carry_out(replica, ready) {
                Ok(None) => {}
                Ok(Some(ready)) => {
                    replica.blocked = Some(ready);
                    return true;
                }
                Err(error) => {
                    self.shared.fail(error);
                    return false;
                }
            }
        }
    }

    fn leadership_changed(&mut self, replica: &mut Replica) {
        replica.publish();
        let raft = &replica.node.raft;
        match replica.leads() {
            true => self.shared.timers.lock().lead(raft.term),
            false => self.shared.timers.lock().clear(),
        }
        tracing::info!(
            term = raft.term,
            leader = format!("{:x}", raft.leader_id),
            "{}",
            if replica.leads() { "this member is now the leader" } else { "the leader changed" }
        );
        replica.reads.ask_again();
    }

    /// Leases expire only at the leader; a new leader resumes from their checkpointed TTLs. It must first apply its own
    /// first entry, because earlier entries may contain renewals.
    fn start_timers(&self, replica: &Replica) {
        let (state, mut timers, now) = (self.shared.state.read(), self.shared.timers.lock(), Instant::now());
        for (id, lease) in state.leases() {
            let noted = lease.remaining_seconds > 0;
            let left = if noted { lease.remaining_seconds } else { lease.ttl_seconds };
            // A renewal at the previous leader may not have reached the log.
            timers.set(*id, seconds(left) + replica.election.timeout(), noted, now);
        }
        drop((state, timers));
        self.shared.timers_changed.notify_one();
    }

    /// Processes a `Ready`, and returns it if it could not be persisted for lack of space.
    fn carry_out(&mut self, replica: &mut Replica, mut ready: Ready) -> Result<Option<Ready>, Error> {
        self.send(replica, ready.take_messages());
        replica.confirmed(ready.take_read_states());
        if !ready.snapshot().is_empty() && !self.install(replica, &ready)? {
            return Ok(Some(ready));
        }
        self.apply_entries(replica, ready.take_committed_entries())?;
        let hard = ready.hs().cloned().unwrap_or_else(|| replica.node.store().kept.hard.clone());
        if ready.must_sync() && !self.persist(replica, ready.entries(), &hard)? {
            return Ok(Some(ready));
        }
        replica.node.mut_store().kept.hard = hard;
        self.send(replica, ready.take_persisted_messages());
        let mut light = replica.node.advance_append(ready);
        if let Some(commit) = light.commit_index() {
            replica.node.mut_store().kept.hard.commit = commit;
        }
        self.send(replica, light.take_messages());
        self.apply_entries(replica, light.take_committed_entries())?;
        replica.node.advance_apply();
        replica.reads.wake(self.index);
        Ok(None)
    }

    /// Writes entries and hard state as one frame; false when there is no room.
    fn persist(&mut self, replica: &mut Replica, entries: &[Entry], hard: &HardState) -> Result<bool, Error> {
        let first = entries.first().map_or(replica.node.store().kept.last() + 1, |entry| entry.index);
        self.buffer.clear();
        let at = frame::begin(&mut self.buffer, first);
        self.buffer.push(REPLICATED);
        if *hard != replica.written {
            codec::put_hard(&mut self.buffer, hard);
        }
        let (file, base) = (self.file_number, self.file_len);
        let mut placed = Vec::with_capacity(entries.len());
        codec::put_entries(&mut self.buffer, entries, |entry, at| {
            placed.push(Placed::new(
                entry.term,
                entry.get_entry_type(),
                (file, base + at as u64),
                &entry.data,
            ));
        });
        frame::finish(&mut self.buffer, at);
        match self.append() {
            Ok(()) => {}
            Err(Failure::Refused(_)) => {
                self.shared.counts.refused.fetch_add(1, Ordering::Relaxed);
                return Ok(false);
            }
            Err(Failure::Fatal(error)) => return Err(error),
        }
        replica.written = hard.clone();
        if let Some(last) = entries.last() {
            replica.node.mut_store().kept.frames.push_back((last.index, file, base));
        }
        replica.node.mut_store().append(entries.to_vec(), &placed);
        Ok(true)
    }

    fn apply_entries(&mut self, replica: &mut Replica, entries: Vec<Entry>) -> Result<(), Error> {
        let Some(last) = entries.last().map(|entry| entry.index) else { return Ok(()) };
        let damaged = |index| Error::Corrupt(format!("entry {index} of the log is malformed"));
        let (mut commands, mut leases) = (Vec::with_capacity(entries.len()), Vec::new());
        let (mut led_from, mut changed) = (0, false);
        for entry in entries {
            let placed = replica.node.store().placed(entry.index).ok_or_else(|| damaged(entry.index))?;
            let place = (placed.file, u64::from(placed.offset));
            let content = codec::decode(entry.get_entry_type(), &entry.data, place, true);
            let (id, command) = match content.ok_or_else(|| damaged(entry.index))? {
                EntryContent::Nothing => {
                    led_from = entry.term;
                    continue;
                }
                EntryContent::Command { id, command } => (id, command),
                EntryContent::Members { change, command } => {
                    let members = replica.node.apply_conf_change(&change);
                    replica.node.mut_store().members =
                        members.map_err(|e| Error::Unavailable(format!("change the membership: {e}")))?;
                    changed = true;
                    (change.id, command)
                }
            };
            match command {
                Command::LeaseGrant { lease, ttl_seconds } => leases.push((lease, Some(ttl_seconds))),
                Command::LeaseRevoke { lease } => leases.push((lease, None)),
                _ => {}
            }
            commands.push((command, replica.waiting.remove(&id).map(|waiting| waiting.reply)));
        }
        self.index = last;
        replica.node.mut_store().applied = last;
        let answers = self.apply_commands(commands);
        if led_from == replica.node.raft.term && replica.leads() {
            self.start_timers(replica);
        }
        if !leases.is_empty() && replica.leads() {
            let (state, mut timers) = (self.shared.state.read(), self.shared.timers.lock());
            let now = Instant::now();
            for (lease, ttl) in leases {
                match ttl {
                    None => timers.remove(lease),
                    Some(ttl) if state.leases().contains_key(&lease) && timers.left(lease, now).is_none() => {
                        timers.set(lease, seconds(ttl), false, now);
                    }
                    Some(_) => {}
                }
            }
            drop((state, timers));
            self.shared.timers_changed.notify_one();
        }
        for (reply, applied) in answers {
            answer(reply, applied);
        }
        if led_from > 0 {
            replica.give_up_before(led_from);
            replica.reads.ask_again();
        }
        if changed {
            let (id, members) = (replica.node.raft.id, &replica.node.store().members);
            if !members.voters.contains(&id) && !members.learners.contains(&id) {
                self.shared.removed.send_replace(true);
                if replica.leads() {
                    // This member became leader while its removal was under way. Raft expects a leader to be a member.
                    let term = replica.node.raft.term;
                    replica.node.raft.become_follower(term, raft::INVALID_ID);
                }
            }
            replica.publish();
            replica.network.members_changed();
        }
        Ok(())
    }

    fn send(&mut self, replica: &mut Replica, messages: Vec<RaftMessage>) {
        if messages.is_empty() {
            return;
        }
        let mut plain = Vec::with_capacity(messages.len());
        for mut message in messages {
            if message.get_msg_type() != MessageType::MsgSnapshot {
                plain.push(message);
                continue;
            }
            // Send the current state, which may be newer than the snapshot that Raft requested.
            let store = replica.node.store();
            let metadata = message.mut_snapshot().mut_metadata();
            metadata.index = self.index;
            metadata.term = store.kept.term(self.index).unwrap_or(metadata.term);
            metadata.set_conf_state(store.members.clone());
            replica.network.send_snapshot(message, Snapshot::new(self.shared.clone()));
        }
        replica.network.send(plain);
    }

    /// Installs the received snapshot; returns false if the disk is full.
    fn install(&mut self, replica: &mut Replica, ready: &Ready) -> Result<bool, Error> {
        let metadata = ready.snapshot().get_metadata();
        let Some(received) = replica.received.take() else {
            // It was installed before the log ran out of room.
            return if self.index >= metadata.index {
                Ok(true)
            } else {
                Err(Error::Unavailable("the snapshot to install is missing".into()))
            };
        };
        let Received { state, checkpoint, revision, files, .. } = *received;
        let failed = |e: std::io::Error| Error::Unavailable(format!("install the leader's snapshot: {e}"));
        // The log continues at its current position; its earlier content is obsolete.
        self.sync_if_lazy().map_err(failed)?;
        let hard = replica.node.raft.hard_state();
        let mark = Mark { term: metadata.term, newest_term: hard.term, vote: hard.vote };
        let position = Position {
            index: metadata.index,
            revision,
            file: self.file_number,
            offset: self.file_len,
            mark: Some(mark),
        };
        let bytes = checkpoint.finish(&*self.shared.disk, Some(position)).map_err(failed)?;
        for (name, len) in files {
            self.files.insert(name.file(), (name, len));
        }
        (self.checkpoint, self.checkpoint_bytes, self.since_checkpoint) = (Some(position), bytes, 0);
        self.index = metadata.index;
        replica.node.mut_store().restart(metadata.index, metadata.term, metadata.get_conf_state().clone());
        let old = self.replace_state(state);
        // Freeing millions of versions takes a while.
        if old.history_len() > 100_000 {
            std::thread::spawn(move || drop(old));
        }
        tracing::info!(index = metadata.index, revision, "installed the leader's snapshot");
        replica.publish();
        replica.network.members_changed();
        Ok(true)
    }

    /// Discards a received snapshot. Its files are removed like any others without live data.
    fn discard(&mut self, received: Received) {
        received.checkpoint.discard(&*self.shared.disk);
        self.files.extend(received.files.into_iter().map(|(name, len)| (name.file(), (name, len))));
    }

    /// The file and offset of the first unapplied entry, and the Raft state for a checkpoint there.
    pub(super) fn replay_from(&mut self) -> (u32, u64, Option<Mark>) {
        let here = (self.file_number, self.file_len, None);
        let index = self.index;
        let Some(replica) = &mut self.replica else { return here };
        let kept = &mut replica.node.mut_store().kept;
        while kept.frames.front().is_some_and(|(last, ..)| *last <= index) {
            kept.frames.pop_front();
        }
        let (file, offset) =
            kept.frames.front().map_or((here.0, here.1), |(_, file, offset)| (*file, *offset));
        let term = kept.term(index).unwrap_or(kept.hard.term);
        let hard = &kept.hard;
        (file, offset, Some(Mark { term, newest_term: hard.term, vote: hard.vote }))
    }

    /// The index that the next entry of the log gets.
    pub(super) fn next_index(&self) -> u64 {
        1 + self.replica.as_ref().map_or(self.index, |replica| replica.node.store().kept.last())
    }

    pub(super) fn forget_entries(&mut self, files: &[u32]) {
        if let Some(replica) = &mut self.replica {
            replica.node.mut_store().forget(files);
        }
    }

    /// Proposes one of the log's own commands, if this member is the leader.
    pub(super) fn propose_own(&mut self, command: Command) {
        let max = self.shared.options.frame_bytes_max;
        if let Some(replica) = &mut self.replica
            && replica.leads()
        {
            replica.propose(vec![Proposal { command, reply: None, term: None }], max);
        }
    }
}

/// Builds a Raft configuration change.
pub(crate) fn change(kind: raft::eraftpb::ConfChangeType, member: u64) -> ConfChange {
    let mut change = ConfChange { node_id: member, ..ConfChange::default() };
    change.set_change_type(kind);
    change
}
