//! The code that backups, restores, undo, updates and the trash share to restore files and objects.
//!
//! A command plans, opens an [`entry`] in the [`journal`], makes its changes, and closes the entry. The [`executor`]
//! changes the files in places (volumes and host paths) that exist, as a step of that entry, and keeps pods away
//! through [`holds`]. The crate `backup` gives the executor files from a repository, and [`restore_from_trash`] gives
//! it files from a node's trash. An entry that stays open is continued by its command, undone, or ended through
//! [`abandon`].
//!
//! Files are in [`roots`]: volumes and host paths. A command reaches them through a [`connection`], and the files of
//! CSI and NFS volumes through [`mounts`]. That code blocks, and its errors are sentences for the user. [`rebind`]
//! replaces PersistentVolumes.
//!
//! Objects are read through [`typed`], which keeps all their fields. [`recreate`] creates deleted objects again, and
//! [`values`] gives Secrets and ConfigMaps earlier values. [`pull`] gets images onto nodes.
//!
//! [`trash`] and [`volume_list`] carry out `isopod trash` and `isopod volume list`. [`update_copy`] saves an update's
//! data in the nodes' trash, and restores it.
//!
//! # Invariants
//!
//! - An entry is open from before its command's first change until after its last, whether that is to files, holds,
//!   Secrets or other objects. A command with a single step needs no other entry. Only the snapshot of a whole cluster
//!   comes earlier, because no API server runs yet.
//! - The journal says that an entry has changed something before it does. Until then, the entry can be cancelled.
//! - No node erases replaced files by itself, unless their record puts them among the deleted volumes. A copy
//!   from before an update expires.

#![forbid(unsafe_code)]

pub mod abandon;
mod cancel;
pub mod claims;
pub mod connection;
pub mod entry;
pub mod error;
pub mod executor;
pub mod helm;
pub mod holds;
pub mod identity;
mod interrupt;
pub mod latest_backup;
pub mod local_volumes;
pub mod mounts;
mod node_directories;
pub mod object;
pub mod pods;
pub mod projects;
pub mod pull;
pub mod rebind;
pub mod records;
pub mod recreate;
pub mod references;
pub mod restore_from_trash;
pub mod rollout;
pub mod roots;
pub mod server;
pub mod stamp;
pub mod system_paths;
#[doc(hidden)]
pub mod testing;
pub mod trash;
pub mod typed;
pub mod update_copy;
pub mod values;
pub mod volume_list;
pub mod volumes;
pub mod workloads;
pub mod writes;

pub use journal::wait;

/// Formats and prints a line for the user. The line is made safe for a terminal first, because it may contain names
/// that pods or nodes have chosen.
#[macro_export]
macro_rules! say {
    ($($argument:tt)*) => {
        terminal::print_line!("{}", terminal::printable(&format!($($argument)*)))
    };
}
