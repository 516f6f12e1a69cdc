//! Creates objects again from the JSON in which they were stored, for an undo or from a backup.
//!
//! 1. [`select`] picks the objects that need to be created, and orders them.
//! 2. For a copy of a namespace, [`move_to_namespace`] rewrites the objects.
//! 3. [`create`] creates the missing objects, and gives them their owners and field managers back.
//!
//! Volumes' data is the caller's business, and must be in place before the last step. A claim keeps its
//! `spec.volumeName`, so it waits for that volume and never gets a new, empty one. A PersistentVolume among the objects
//! is created reserved for the claim that its `claimRef` names.

pub mod clean;
mod create;
pub mod managers;
pub mod outcome;
mod relocate;
pub mod select;
#[cfg(test)]
mod tests;

pub use create::{MANAGER, Report, create, is_unfinished};
pub use relocate::move_to_namespace;
pub use select::{Reason, Selection, select};
