//! Lets several servers form one cluster. Each server runs its own control plane, and a member of one replicated store.
//!
//! The first server starts with `--cluster-init`. Each further server ([`join`]) authenticates with a token, obtains
//! the cluster's keys and store membership from a running server ([`members`]), and is an equal peer from then on.
//! [`life`] has the stages that a server goes through, and each stage can be resumed. Servers and agents alike verify
//! the cluster that they join by [`discovery`].
//!
//! A join is a request to another server's API server, at a path that Isopod adds to it. [`flags`] compares the
//! servers' cluster-wide flags, and [`claims`] records each server's names and manifests in the store. Through the
//! store's peer connections, servers report their version and [`health`] to each other.
//!
//! When a server is deleted, the others end its credentials ([`removal`]), and it erases the keys ([`erasure`]).
//!
//! # Invariants
//!
//! - A store is moved aside, and never deleted unless the cluster proves that it has deleted this server.

pub mod about;
pub mod capacity;
pub mod claims;
mod config;
pub mod discovery;
pub mod erasure;
pub mod expiries;
pub mod flags;
pub mod health;
pub mod join;
pub mod join_token;
pub mod life;
pub mod members;
mod peer_port;
mod protocol;
pub mod removal;
mod store;
pub mod tasks;
pub mod token;
pub mod version;

pub use config::{Config, ENCRYPTION_FLAG, PEER_PORT, Progress, Protections, Settings, url};
pub use life::{is_member, store_version};
pub use store::{check_resettable, follow_members, keyring_members, open, reset, take_seat};
