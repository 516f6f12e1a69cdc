//! What an engine needs to run as one replica of a cluster: its place, its timing, and a way to reach the others.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use raft::eraftpb::MessageType;
use serde_json::Value;
use storage::Error;

use crate::recovery::Owner;
use crate::snapshot::Snapshot;

/// The leader's error for promoting a learner that has not caught up.
pub(crate) const NOT_IN_SYNC: &str = "can only promote a learner member which is in sync with leader";

/// A Raft message.
pub type RaftMessage = raft::eraftpb::Message;

/// Whether a message may be long. Such messages get a connection of their own, so that heartbeats, votes and the
/// confirmations of reads never wait behind them.
pub fn is_bulk(message: &RaftMessage) -> bool {
    matches!(message.get_msg_type(), MessageType::MsgAppend | MessageType::MsgPropose)
}

/// The transport between members.
pub trait Network: Send + Sync + 'static {
    /// Sends without blocking. Undeliverable messages are dropped, which Raft tolerates.
    fn send(&self, messages: Vec<RaftMessage>);

    /// Streams a snapshot, and reports the result with [`Engine::snapshot_sent`](crate::Engine::snapshot_sent).
    fn send_snapshot(&self, message: RaftMessage, snapshot: Snapshot);

    /// Sends a request that the other member handles in [`Engine::answer`](crate::Engine::answer).
    fn call(&self, member: u64, request: Value) -> BoxFuture<'_, Result<Value, Error>>;

    /// The records of members have changed.
    fn members_changed(&self) {}
}

/// The parameters for starting an engine as a cluster member.
pub struct Begin {
    pub owner: Owner,
    pub network: Arc<dyn Network>,
    /// The heartbeat interval: the time between calls of [`Engine::tick`](crate::Engine::tick).
    pub tick: Duration,
    /// The election timeout in ticks, randomized up to twice this value. It grows between distant members, as
    /// [`WeakEngine::measure_round_trips`](crate::cluster::WeakEngine::measure_round_trips) finds them.
    pub election_ticks: usize,
    /// The seed for election timeouts and proposal IDs. It must differ on every start.
    pub seed: u64,
    /// Make this the only member, with all entries of its log, at a revision that was never used.
    pub force_new: bool,
    /// Allow membership changes only while enough members respond.
    pub strict: bool,
}
