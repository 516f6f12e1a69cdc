//! Copies the directories of volumes, and imported images, out of a node and into it, as tar archives.
//!
//! A kubelet calls [`serve`] for each connection, and a server uses [`client`] at the other end. Everything here blocks,
//! and knows nothing of Kubernetes: the kubelet supplies that through [`Node`] and [`Users`]. Files are read and
//! written by a [`worker`] process.
//!
//! Pods control what is in a volume, and another node may have written an archive. So every path is resolved by
//! `tree::Tree`, which follows no symbolic link and crosses no mount point.

mod archive;
pub mod awaited;
pub mod client;
mod freezer;
mod local;
mod pack;
mod priority;
pub mod process;
mod protocol;
mod reading;
mod room;
mod service;
mod staging;
#[cfg(test)]
mod tests;
mod tree;
mod unpack;
mod users;
pub mod worker;

pub use archive::check_archive;
pub use local::copy_directory;
pub use protocol::{Images, PROTOCOL, Placed, Report, STALLED};
pub use room::Reserve;
pub use service::{Node, clean_up, serve};
pub use users::{HookOutcome, Users};
