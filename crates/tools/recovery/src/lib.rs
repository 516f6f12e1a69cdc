//! What backups, restores, undo, updates and the trash share: the means to bring back files and objects.
//!
//! The commands plan, and the [`executor`] changes the files. It records each job in the [`journal`], and keeps pods
//! away through [`holds`]. The crate `backup` gives it files from a repository, and [`bring_back`] from a node's trash.
//!
//! Files are in [`roots`]: volumes and host paths. A command reaches them through a [`connection`], and those of CSI and
//! NFS volumes through [`mounts`]. That code blocks, and its errors are sentences for the user. [`rebind`] replaces
//! PersistentVolumes, and [`lock`] keeps commands from harming each other.
//!
//! Objects are read through [`typed`], which keeps them whole. [`recreate`] creates deleted ones again, and [`values`]
//! gives Secrets and ConfigMaps earlier values. [`pull`] gets images onto nodes.
//!
//! # Invariants
//!
//! - A job is in the journal before its first hold. The journal says that files are changing before the first one does.
//! - No node erases replaced files by itself, except those that 0.5.0 has set aside.

#![forbid(unsafe_code)]

pub mod abandon;
pub mod bring_back;
pub mod claims;
pub mod connection;
pub mod entry;
pub mod error;
pub mod executor;
pub mod helm;
pub mod holds;
pub mod identity;
pub mod journal;
pub mod local_volumes;
pub mod lock;
pub mod mounts;
pub mod object;
pub mod pods;
pub mod projects;
pub mod pull;
pub mod rebind;
pub mod records;
pub mod recreate;
pub mod references;
pub mod rollout;
pub mod roots;
pub mod server;
pub mod system_paths;
#[doc(hidden)]
pub mod testing;
pub mod typed;
pub mod values;
pub mod volumes;
pub mod wait;
pub mod workloads;
pub mod writes;

/// Prints a line, which may hold names that pods or nodes have chosen.
#[macro_export]
macro_rules! say {
    ($($argument:tt)*) => {
        terminal::print_line!("{}", terminal::printable(&format!($($argument)*)))
    };
}
