//! Replication: Raft between proposing and applying.
//!
//! # Design
//!
//! Raft is tikv's `raft` crate, whose `RawNode` is a state machine without threads, clock, disk or network. It lives in the log
//! thread ([`log`](crate::log)), which feeds it incoming messages and processes its `Ready` output; time (a message per tick), disk
//! ([`Disk`](crate::disk::Disk)) and network ([`Network`]) come in through handles, and election timeouts are derived from a seed.
//!
//! **One log.** Raft's log is the engine's log: an entry is written once, in a frame with all that arrived with it,
//! with one sync, and its value stays in the entry. A frame of a replicated log is marked by its first byte and holds
//! terms and hard states beside the commands ([`codec`]). Memory holds the locations of recent entries ([`entries`]);
//! slow members are served from the files.
//!
//! **A single member** runs no Raft: its log format and write cost are those of the unreplicated store. The moment a
//! second member is added, Raft begins at the log's end, with all before it committed in term 1. From then on `VERSION`
//! holds `3` and names member and cluster, so that older releases refuse the directory.
//!
//! **A new cluster** begins with the same first entry on each member, the records of all members. A member that is added
//! later begins with nothing.
//!
//! **State for new and slow members.** A member that needs discarded entries gets the current state, key by key with
//! its values, on a connection of its own while writes continue ([`transfer`]). It is written to data files and a
//! checkpoint beside the old state, and replaces it once complete.
//!
//! **Damage** stays where it is. An entry that is read back for another member is checked against the checksum that it had
//! when it was written; if it differs, that member gets the state instead.
//!
//! **Reads** are linearizable: they wait until this member has applied what was committed when they arrived (Raft's ReadIndex,
//! one request for all waiting readers). Serializable reads and watches are answered from the member's own state.
//!
//! **Leases** expire at the leader. Their remaining TTLs are checkpointed in the log, and a new leader resumes from
//! those.
//!
//! # Embedding a member
//!
//! ```no_run
//! # async fn example() -> anyhow::Result<()> {
//! use etcd::server::{self, Config, Peering};
//! let url = "https://10.0.0.1:2380".to_owned();
//! let config = Config {
//!     name: "first".into(),
//!     peer_urls: vec![url.clone()],
//!     ..Config::alone("/var/lib/isopod/store".into())
//! };
//! // With `tls: Some(Tls { certificate, key, client_ca })`, and `history_events_max` where nobody else compacts.
//! let peering = Peering { listen_urls: vec![url], ..Peering::default() };
//! let prepared = server::prepare_member(config, peering).await?;
//! let (member, store) = (prepared.member(), prepared.member().engine.clone());
//! tokio::spawn(prepared.run(Default::default()));
//! // `store` is the `storage::Store` for the API server. To let another server in (it then starts with
//! // `Peering::joining` and the `initial` list that this returns):
//! let initial = member.add_member(vec!["https://10.0.0.2:2380".into()], true).await?;
//! # Ok(()) }
//! ```

pub mod check;
pub mod codec;
pub mod entries;
mod handle;
pub mod members;
pub mod peers;
mod report;
pub mod start;
pub mod transfer;

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use serde_json::Value;
use storage::Error;

pub use crate::recovery::Owner;
use crate::snapshot::Snapshot;
pub use handle::{Change, WeakEngine};
pub use report::Report;
pub use start::{Peering, QuorumAlive, Replication};

/// The leader's error for promoting a learner that has not caught up.
pub(crate) const NOT_IN_SYNC: &str = "can only promote a learner member which is in sync with leader";

/// A Raft message.
pub type Letter = raft::eraftpb::Message;

/// The transport between members.
pub trait Network: Send + Sync + 'static {
    /// Sends without blocking. Undeliverable messages are dropped, which Raft tolerates.
    fn send(&self, letters: Vec<Letter>);

    /// Streams a snapshot, and reports the result with [`Engine::snapshot_sent`](crate::Engine::snapshot_sent).
    fn send_snapshot(&self, letter: Letter, snapshot: Snapshot);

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
    /// The election timeout in ticks, randomized up to twice this value.
    pub election_ticks: usize,
    /// The seed for election timeouts and proposal IDs. It must differ on every start.
    pub seed: u64,
    /// Make this the only member, with all entries of its log, at a revision that was never used.
    pub force_new: bool,
    /// Allow membership changes only while enough members respond.
    pub strict: bool,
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
