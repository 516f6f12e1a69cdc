//! The key-value store that holds a cluster's state: Isopod's implementation of etcd's v3 model. It writes to an
//! append-only log with group commit, and keeps a multi-version index in memory and the values on disk. It has leases,
//! history for watchers, checkpoints, cleaning of files and crash recovery.
//!
//! The engine is a state machine ([`state::State`], pure) fed by a log of [`command::Command`]s. [`engine::Engine`]
//! logs each command before it applies the command. With more than one member, Raft replicates that log ([`cluster`]).
//!
//! # Resource usage
//!
//! - Memory: about 200 B and the key for each version. Of the values, only the most recently written or read are cached
//!   (8 MiB), and the cache shares its bytes with writers and watchers.
//! - Disk: a put is written once, in the log, with about 25 B in addition to key and value, and its value stays there.
//!   Live values are copied out of files that are half dead, so disk usage is at most about twice the live data plus
//!   200 MB. All waiting writers share one sync.
//! - Startup: reads the newest checkpoint (the index without values, about 25 B and the key for each version) and the
//!   log after it (16 to 64 MiB, or the size of the checkpoint). A million keys take about half a second.
//! - Locking: the state's lock is never held for longer than a few milliseconds. Checkpoints, cleaning, sweeping after
//!   compaction and backups all run in small steps.
//!
//! # Data directory, version 2
//!
//! - `VERSION` holds `2`. Once the member has been part of a cluster, it holds `3` and the IDs of the member and the
//!   cluster. A directory of another version is refused.
//! - `LOCK` keeps a second process out.
//! - `reserve.tmp` holds room for freeing space on a full disk (`log/room`), and no data.
//! - `log-<file>-<first index>`: [`frame`]s of commands, in the order of the log. The commands' values stay in these
//!   files. The last file may end in zeros (`log/zeros`).
//! - `data-<file>`: frames of puts, whose values the cleaner copied out of other files.
//! - `checkpoint-<index>`: the state after the log entry with that index, without the values ([`checkpoint`]).
//!
//! `<file>` is a running number that is never used again; all numbers are hexadecimal. Frames carry checksums, and so
//! does every value, which is checked when it is read from disk.
//!
//! # Layers
//!
//! In the engine, `log` is one thread with group commit, and the `cleaner` copies live values out of old files.
//! With several members, `log/replicated` writes the format of `raft_log`, through the handles of `replica`.
//!
//! Above the engine is etcd's v3 API: `rpc` (a file for each service), `api` (its messages), `auth`, `tls`,
//! `server` (sockets, JSON gateway, health), and `backup` and `bolt` (snapshots in etcd's format). `remote`
//! implements the store's trait on an external etcd.
//!
//! Raft is not taken from openraft, which owns its tasks and the shape of its storage. That would have meant a
//! second log.
//!
//! # Invariants
//!
//! - The crate knows nothing of Kubernetes, and the engine knows nothing of etcd's API.
//! - A write is synced before it is acknowledged.
//! - Only the log's last file may have bytes after its last record.

#![forbid(unsafe_code)]

mod access;
pub mod api;
pub mod auth;
pub mod backup;
pub mod bolt;
pub(crate) mod checkpoint;
pub(crate) mod cleaner;
pub mod cluster;
pub mod command;
pub mod counters;
pub mod disk;
pub(crate) mod disk_health;
pub mod durations;
mod embedded;
pub mod engine;
pub mod failure;
pub(crate) mod files;
pub(crate) mod first_start;
pub mod flags;
pub mod frame;
mod go_duration;
pub mod leap;
pub(crate) mod leases;
mod listener;
pub(crate) mod log;
pub mod members;
mod metrics_page;
mod options;
pub mod raft_log;
pub mod record;
pub(crate) mod recovery;
pub mod remote;
mod replica;
pub mod request;
mod round_trips;
pub mod rpc;
pub mod server;
mod shared;
pub mod snapshot;
pub mod state;
mod tls;
pub mod tools;
mod version;
mod watch_positions;

pub use disk::Directory;
pub use engine::{Engine, HashKv, LeaseGrant, LeaseStatus, Options, Size};
pub use recovery::{Contents, inspect, read_range};
pub use request::{
    Alarm, AlarmKind, Compare, CompareOp, CompareTarget, DeleteRange, Op, OpOutcome, Put, Query, Sort,
    SortTarget, Txn, TxnOutcome, key_range,
};
pub use snapshot::{Snapshot, Version, restore};
pub use state::{EventsMax, Header};
