//! The machine's mounts: the [`MountTable`], their [`Space`], a deletion that stops at them ([`remove_tree`]), and calls
//! into those that may never answer ([`bounded`]).
//!
//! All of it is synchronous, so that the pod helper can use it.
//!
//! # Invariants
//!
//! - An unreadable mount table is an error, never "not mounted".

#![forbid(unsafe_code)]

pub mod bounded;
mod space;
mod table;
mod tree;

pub use space::Space;
pub use table::{Mount, MountTable, as_mounted, is_mount_point, mount_points_below};
pub use tree::{names, path_of, remove_tree};
