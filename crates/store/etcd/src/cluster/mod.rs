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
//! terms and hard states beside the commands ([`codec`]). Memory holds the locations of recent entries (`raft_log`);
//! slow members are served from the files.
//!
//! **A single member** runs no Raft: its log format and write cost are those of the unreplicated store. The moment a
//! second member is added, Raft begins at the log's end, with all before it committed in term 1. From then on `VERSION`
//! holds `3` and names member and cluster, so that nothing opens the directory as an unreplicated store.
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
//! **Distance.** A retry never invalidates the answer to an earlier attempt, and a transfer that makes progress has no
//! deadline. Each member measures its round trips to the others, and timeouts that could expire before an answer grow
//! with them.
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
mod distance;
mod handle;
pub mod identity;
pub mod peers;
mod report;
pub mod start;
pub mod transfer;

pub use crate::members;
pub use crate::raft_log::codec;
pub use crate::recovery::Owner;
pub use crate::replica::{Begin, Network, RaftMessage, is_bulk};
pub use crate::round_trips::ROUND_TRIP_MAX;
pub use crate::shared::{Leadership, Role};
pub use handle::{Change, WeakEngine};
pub use report::Report;
pub use start::{Peering, QuorumAlive, Replication};
