//! Saves and restores snapshots: archives of a server's store, which holds all API objects, and of its keys.
//!
//! A running server's [`Saver`] writes snapshots to a directory, on a schedule and on request, and copies them to an S3
//! [`Bucket`]. A [`Series`] decides which old snapshots are deleted. [`restore()`] replaces the state of a stopped
//! server with a snapshot. `seal` encrypts the snapshots that leave the server.
//!
//! Retention keeps old snapshots if `inventory` shows that the cluster was emptied since. `s3` sends and retries the
//! requests that `rusty-s3` signs.
//!
//! # Invariants
//!
//! - A restore replaces nothing before the snapshot is unpacked and checked.
//! - A restored store contains none of the console's logins.
//! - A restore undoes no revocation that the machine knows, and uses no destination that it is not configured with.

#![forbid(unsafe_code)]

mod archive;
mod config;
mod directory;
mod flags;
mod inventory;
mod listing;
mod restore;
mod retention;
mod s3;
mod saver;
mod seal;
#[cfg(test)]
mod testing;

pub use config::Config;
pub use directory::{Scratch, Snapshot, list};
pub use flags::SnapshotFlags;
pub use flags::s3::S3Flags;
pub use listing::{Listing, Location};
pub use restore::{
    CONSOLE_LOGINS, Edits, Protections, RestoreOptions, Restored, check_restorable, check_unpacks,
    has_other_authority, present_objects, restore, restore_edited, saved_objects, verify,
};
pub use retention::{SCHEDULED, Series};
pub use s3::Bucket;
pub use saver::{FOR_BACKUP, PATH, Saved, Saver};
pub use seal::{is_sealed, own_unsealed, seal_in_place, unseal, upload};
