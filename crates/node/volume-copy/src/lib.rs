//! Copies volumes, host paths and imported images out of a node and into it, for backups, restores and volume moves. It
//! copies file by file, or as tar archives.
//!
//! A kubelet calls [`serve`] for each connection, and a server uses [`source`], [`target`] or [`client`] at the other
//! end. Everything here blocks, and knows nothing of Kubernetes: the kubelet supplies that through [`Node`] and
//! [`Users`]. Files are read and written by a [`worker`] process.
//!
//! Pods control the contents of a volume, and another node may have written an archive. So every path is resolved by
//! `tree::Tree`, which follows no symbolic link and crosses no mount point.
//!
//! A connection is an upgraded request for the kubelet's `/volumeCopies`, which `service` checks.
//!
//! A *source* reads files from a node. It holds their `listing`, which `capture` makes consistent at one instant while
//! the `freezer` stops the pods. `watch` finds the files that may have changed, and `staging` copies the files that may
//! change before the server has fetched them. Two files of the same version have the same content, within the limits
//! that `stamp` explains. A server without FUSE saves tar archives.
//!
//! A *target* writes files to a node by a `plan` (pure). `awaited` shows the kubelet which paths wait for a restore.
//! `occupant` decides whether the files already in a place (a volume or host path) may stay, and `aside` keeps the
//! files that are replaced, and the copies from before updates.
//!
//! [`background`] makes workers and other programs yield their memory to applications.
//!
//! # Invariants
//!
//! - A stream is complete only when its sender says so.
//! - A file or a new volume appears by one rename.
//! - A node refuses a request that it does not know, and states its protocol version.

mod archive;
pub mod archived;
pub mod aside;
pub mod awaited;
pub mod background;
mod capture;
mod checksums;
pub mod client;
pub mod content;
mod editing;
pub mod exclusions;
mod freezer;
mod guarded;
pub mod host_paths;
pub mod listing;
mod local;
pub mod mirror;
pub mod mounted;
mod node;
pub mod occupant;
mod pack;
mod place;
pub mod plan;
mod priority;
pub mod process;
mod protocol;
mod reading;
mod replaced;
mod room;
mod service;
pub mod source;
mod sqlite;
mod staging;
mod stamp;
pub mod target;
#[cfg(test)]
mod tests;
mod tracked;
mod tree;
mod unpack;
mod users;
mod watch;
pub mod wire;
pub mod worker;
mod writers;
mod writing;

pub use archive::check_archive;
pub use local::copy_directory;
pub use node::Node;
pub use protocol::{DataLocation, HostPathState, Images, PROTOCOL, Placed, Report, STALLED};
pub use room::Reserve;
pub use service::{clean_up, serve};
pub use stamp::WRITE_DURATION_MAX;
pub use tree::Tree;
pub use users::{HookOutcome, Users};
