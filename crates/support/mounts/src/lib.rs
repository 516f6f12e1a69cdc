//! Helpers for the machine's mounted file systems: the [`MountTable`], a file system's [`Space`], a recursive deletion
//! that stops at mount points ([`remove_tree`]), and time-limited calls into file systems that may never answer
//! ([`bounded`]).
//!
//! The whole crate is synchronous, so that the pod helper can use it.
//!
//! # Invariants
//!
//! - An unreadable mount table is an error, never "not mounted".

#![forbid(unsafe_code)]

pub mod bounded;
mod paths;
mod space;
mod table;
mod tree;

pub use paths::{entries, is_same_file};
pub use space::Space;
pub use table::{Mount, MountTable, as_mounted, is_mount_point, mount_points_below};
pub use tree::{names, path_of, remove_tree};
