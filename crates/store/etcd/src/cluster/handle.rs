//! The engine's cluster operations.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::RwLock;
use raft::eraftpb::ConfChangeType;
use serde_json::{Value, json};
use storage::{Error, LeaseId};
use tokio::sync::{mpsc, oneshot, watch};

use super::{Begin, Leadership, Network, Owner, RaftMessage, Role, transfer};
use crate::command::Command;
use crate::engine::{Engine, LeaseStatus};
use crate::log::{self, Message, Reconfigure};
use crate::members::{self, Changes, Record};
use crate::shared::Shared;
use crate::state::Applied;

/// A handle that does not keep the engine open.
#[derive(Clone)]
pub struct WeakEngine {
    shared: Weak<Shared>,
    messages: mpsc::WeakSender<Message>,
    network: Weak<RwLock<Option<Arc<dyn Network>>>>,
}

impl WeakEngine {
    pub fn upgrade(&self) -> Option<Engine> {
        Some(Engine {
            shared: self.shared.upgrade()?,
            messages: self.messages.upgrade()?,
            network: self.network.upgrade()?,
        })
    }
}

/// A membership change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// Also promotes a learner.
    AddVoter,
    AddLearner,
    Remove,
}

/// The pause before a lease's renewal is tried again.
const RENEW_AGAIN: Duration = Duration::from_millis(50);
const NO_LEADER: &str = "no leader";

impl Engine {
    pub fn downgrade(&self) -> WeakEngine {
        WeakEngine {
            shared: Arc::downgrade(&self.shared),
            messages: self.messages.downgrade(),
            network: Arc::downgrade(&self.network),
        }
    }

    /// Starts replication: for a previously standalone member, a restarting member, or a new one.
    pub async fn replicate(&self, begin: Begin) -> Result<(), Error> {
        *self.network.write() = Some(begin.network.clone());
        self.shared.member.store(begin.owner.member, Ordering::Relaxed);
        let (reply, answer) = oneshot::channel();
        self.send(Message::Replicate(Box::new(begin), reply)).await?;
        answer.await.map_err(|_| self.stopped())?
    }

    /// The member and cluster IDs of the data; `None` if it has never been replicated.
    pub fn owner(&self) -> Option<Owner> {
        self.shared.owner
    }

    pub fn is_replicated(&self) -> bool {
        self.shared.replicated.load(Ordering::Acquire)
    }

    async fn send(&self, message: Message) -> Result<(), Error> {
        self.messages.send(message).await.map_err(|_| self.stopped())
    }

    /// A heartbeat interval has passed. A tick that finds the log thread busy is dropped.
    pub fn tick(&self) {
        let _ = self.messages.try_send(Message::Tick);
    }

    /// Delivers Raft messages from other members.
    pub async fn step(&self, messages: Vec<RaftMessage>) -> Result<(), Error> {
        self.send(Message::Raft(messages)).await
    }

    pub async fn unreachable(&self, member: u64) {
        let _ = self.send(Message::Unreachable(member)).await;
    }

    pub async fn snapshot_sent(&self, member: u64, arrived: bool) {
        let _ = self.send(Message::SnapshotSent(member, arrived)).await;
    }

    /// Receives a snapshot from the leader: its Raft message, and the frames of [`Sending`](super::transfer::Sending).
    pub async fn take_state(
        &self,
        message: RaftMessage,
        frames: impl FnMut() -> Option<Vec<u8>> + Send + 'static,
    ) -> Result<(), Error> {
        let shared = self.shared.clone();
        let received = if self.shared.options.tasks {
            transfer::receive(&shared, message, frames)?
        } else {
            erased::spawn_blocking(move || transfer::receive(&shared, message, frames))
                .await
                .map_err(|e| Error::Unavailable(format!("receive the leader's snapshot: {e}")))??
        };
        self.send(Message::Received(Box::new(received))).await
    }

    /// Subscribes to leadership changes.
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.shared.leadership.subscribe()
    }

    /// The current leadership.
    pub fn lead(&self) -> Leadership {
        *self.shared.leadership.borrow()
    }

    pub fn leads(&self) -> bool {
        !self.is_replicated() || self.lead().role == Role::Leader
    }

    /// Waits until this member has applied all that was committed in the cluster when this was called.
    pub async fn linearize(&self) -> Result<(), Error> {
        if !self.is_replicated() {
            return Ok(());
        }
        let (reply, answer) = oneshot::channel();
        self.send(Message::Read(reply)).await?;
        match tokio::time::timeout(self.shared.options.read_timeout, answer).await {
            Ok(answer) => answer.map_err(|_| self.stopped())?,
            Err(_) => Err(Error::Unavailable(log::TIMED_OUT.into())),
        }
    }

    pub(super) fn network(&self) -> Result<Arc<dyn Network>, Error> {
        self.network.read().clone().ok_or_else(|| Error::Unavailable(NO_LEADER.into()))
    }

    /// Sends a request to all other members; those that do not respond are omitted.
    pub async fn ask_others(&self, request: &Value) -> Vec<Value> {
        let me = self.shared.member.load(Ordering::Relaxed);
        let Ok(network) = self.network() else { return Vec::new() };
        let others = self.members().into_iter().filter(|record| record.id != me);
        let requested = others.map(|record| network.call(record.id, request.clone()));
        futures::future::join_all(requested).await.into_iter().flatten().collect()
    }

    /// The other members that currently respond.
    pub async fn answering(&self) -> Vec<u64> {
        let answers = self.ask_others(&json!({ "here": true })).await;
        answers.iter().filter_map(|answer| answer["member"].as_u64()).collect()
    }

    /// Registers a handler for peer requests that the store itself does not handle.
    pub fn answer_also(&self, answers: impl Fn(&Value) -> Option<Value> + Send + Sync + 'static) {
        let _ = self.shared.answers.set(Box::new(answers));
    }

    /// Sends a request to the leader.
    async fn call_leader(&self, request: Value) -> Result<Value, Error> {
        let leader = self.shared.leadership.borrow().leader;
        if leader == 0 {
            return Err(Error::Unavailable(NO_LEADER.into()));
        }
        if leader == self.shared.member.load(Ordering::Relaxed) {
            return Box::pin(self.answer(request)).await;
        }
        self.network()?.call(leader, request).await
    }

    /// Handles another member's request.
    pub async fn answer(&self, request: Value) -> Result<Value, Error> {
        if request["report"].is_boolean() {
            return Ok(self.report().await);
        }
        if request["here"].is_boolean() {
            return Ok(json!({ "member": self.shared.member.load(Ordering::Relaxed) }));
        }
        if let Some(revision) = request["hash"].as_i64() {
            let found = self.hash_kv(revision).await?;
            let member = self.shared.member.load(Ordering::Relaxed);
            return Ok(json!({ "hash": found.hash, "compacted": found.compacted, "member": member }));
        }
        if let Some(answer) = self.shared.answers.get().and_then(|answers| answers(&request)) {
            return Ok(answer);
        }
        if !self.leads() {
            return Err(Error::Unavailable(log::NOT_LEADER.into()));
        }
        if let Some(id) = request["renew"].as_i64() {
            return Ok(match self.renew_here(id).await {
                Ok(ttl) => json!({ "ttl": ttl }),
                Err(Error::LeaseNotFound) => json!({ "ttl": 0 }),
                Err(error) => return Err(error),
            });
        }
        if let Some(id) = request["lease"].as_i64() {
            self.linearize().await?;
            let left = self.lease_status(id, false).map(|status| status.remaining_seconds);
            return Ok(json!({ "left": left }));
        }
        if let (Some(change), Some(id)) = (request["change"].as_str(), request["member"].as_u64()) {
            let change = match change {
                "voter" => Change::AddVoter,
                "learner" => Change::AddLearner,
                _ => Change::Remove,
            };
            let record = Record::from_json(&request["record"]);
            self.reconfigure_here(change, id, record).await?;
            return Ok(json!({}));
        }
        if let Some(to) = request["lead"].as_u64() {
            self.send(Message::Transfer(to)).await?;
            return Ok(json!({}));
        }
        Err(Error::Unavailable("unknown peer request".into()))
    }

    /// Renews a lease at the leader. Like etcd, waits for a leader if there is none.
    pub(crate) async fn renew_replicated(&self, id: LeaseId) -> Result<i64, Error> {
        let renewed = async {
            loop {
                match self.renew_at_leader(id).await {
                    Err(Error::Unavailable(_)) if !self.messages.is_closed() => {
                        tokio::time::sleep(RENEW_AGAIN).await;
                    }
                    renewed => return renewed,
                }
            }
        };
        let renewed = tokio::time::timeout(self.shared.options.read_timeout, renewed).await;
        renewed.unwrap_or_else(|_| Err(Error::Unavailable(log::TIMED_OUT.into())))
    }

    async fn renew_at_leader(&self, id: LeaseId) -> Result<i64, Error> {
        if self.leads() {
            return self.renew_here(id).await;
        }
        match self.call_leader(json!({ "renew": id })).await?["ttl"].as_i64() {
            Some(ttl) if ttl > 0 => Ok(ttl),
            _ => Err(Error::LeaseNotFound),
        }
    }

    async fn renew_here(&self, id: LeaseId) -> Result<i64, Error> {
        let term = self.lead().term;
        // Confirm leadership: a deposed leader must not acknowledge a renewal.
        self.linearize().await?;
        match self.renew_timer(id).await {
            // Only the leader has lease timers.
            Err(Error::LeaseNotFound) if !self.leads() || self.lead().term != term => {
                Err(Error::Unavailable(log::NOT_LEADER.into()))
            }
            renewed => renewed,
        }
    }

    /// [`Engine::lease_status`] with the remaining TTL from the leader.
    pub async fn lease_time(&self, id: LeaseId, keys: bool) -> Result<Option<LeaseStatus>, Error> {
        if self.leads() {
            return Ok(self.lease_status(id, keys));
        }
        self.linearize().await?;
        let Some(status) = self.lease_status(id, keys) else { return Ok(None) };
        let left = self.call_leader(json!({ "lease": id })).await?["left"].as_i64();
        Ok(left.map(|remaining_seconds| LeaseStatus { remaining_seconds, ..status }))
    }

    /// All members, by id.
    pub fn members(&self) -> Vec<Record> {
        members::all(self.shared.state.read().meta())
    }

    pub fn was_removed(&self, member: u64) -> bool {
        members::was_removed(self.shared.state.read().meta(), member)
    }

    /// Adds, promotes or removes a member; returns when the change is committed.
    pub async fn reconfigure(&self, change: Change, id: u64, record: Option<Record>) -> Result<(), Error> {
        let name = match change {
            Change::AddVoter => "voter",
            Change::AddLearner => "learner",
            Change::Remove => "remove",
        };
        let record = record.map(|record| record.to_json());
        if change == Change::Remove && self.lead().leader == id {
            let others = self.members().into_iter().filter(|other| !other.learner && other.id != id);
            for other in others {
                if self.transfer_lead(other.id).await.is_ok() {
                    break;
                }
            }
        }
        self.call_leader(json!({ "change": name, "member": id, "record": record })).await?;
        Ok(())
    }

    async fn reconfigure_here(&self, change: Change, id: u64, record: Option<Record>) -> Result<(), Error> {
        let kind = match change {
            Change::AddVoter => ConfChangeType::AddNode,
            Change::AddLearner => ConfChangeType::AddLearnerNode,
            Change::Remove => ConfChangeType::RemoveNode,
        };
        // The promoted member may have published its attributes since the caller read its record.
        let there = self.members().into_iter().find(|there| there.id == id);
        let record = match (change, there) {
            (Change::AddVoter, Some(there)) => Some(Record { learner: false, ..there }),
            _ => record,
        };
        let changes: Changes = match record {
            Some(record) => vec![record.change()],
            None => members::removal(id),
        };
        let (reply, answer) = oneshot::channel();
        let command = Command::Meta { expect: None, changes };
        let change = log::change(kind, id);
        self.send(Message::Reconfigure(Reconfigure { change, command, reply })).await?;
        match answer.await.map_err(|_| self.stopped())? {
            Applied::Refused(error) => Err(error),
            _ => Ok(()),
        }
    }

    /// Transfers leadership to another member, and returns once that member is the leader.
    pub async fn transfer_lead(&self, to: u64) -> Result<(), Error> {
        let mut leadership = self.leadership();
        self.call_leader(json!({ "lead": to })).await?;
        let led = leadership.wait_for(|now| now.leader == to);
        match tokio::time::timeout(self.shared.options.read_timeout, led).await {
            Ok(_) => Ok(()),
            Err(_) => Err(Error::Unavailable("request timed out, leader transfer took too long".into())),
        }
    }
}
