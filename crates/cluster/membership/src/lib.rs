//! Several servers: each runs a control plane of its own and a member of one replicated store.
//!
//! The first server starts with `--cluster-init`. Each further one ([`join`]) authenticates with a token, obtains the
//! cluster's keys and store membership from a running server ([`members`]), and is an equal peer from then on.
//! [`life`] has the stages that a server goes through. Servers and agents alike verify the cluster that they join
//! by [`discovery`].
//!
//! Each stage can be resumed. A join is a request to another server's API server, at a path that Isopod adds to it.
//! `flags` compares the servers' cluster-wide flags, and `claims` keeps the names and manifests of each in the
//! store. Through the store's peer connections, servers report their version and `health` to each other.
//!
//! # Invariants
//!
//! - A store is moved aside, never deleted.

pub mod about;
pub mod capacity;
pub mod claims;
mod config;
pub mod discovery;
pub mod expiries;
pub mod flags;
pub mod health;
pub mod join;
pub mod join_token;
pub mod life;
pub mod members;
mod peer_port;
mod protocol;
mod store;
pub mod tasks;
pub mod token;
pub mod version;

pub use config::{Config, ENCRYPTION_FLAG, PEER_PORT, Progress, Settings, url};
pub use life::{is_member, store_version};
pub use store::{check_resettable, follow_members, keyring_members, open, reset, take_seat};
