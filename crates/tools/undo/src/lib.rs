//! `isopod undo`: recreates deleted objects, and undoes changes.
//!
//! The command runs in the client, with the user's rights. `command` chooses a change from the application's list,
//! which the crate [`changes`] reads. `survey` gathers the past and the present state of the objects, `plan` decides
//! from these facts, and `execute` carries the plan out, for the most part through [`recovery::recreate`].
//! `data_choice` decides whether saved data returns too, `data` has the parts that change files, and `entry` writes the
//! undo's own entry in the journal. Only [`secrets`] runs in a server: it keeps the earlier values of Secrets, which
//! the history leaves out.
//!
//! An object that an undo has not finished writing is marked by the undo's field manager, so a repeated command can
//! also continue without the journal entry.
//!
//! # Invariants
//!
//! - An undo never deletes a claim, and replaces files only after they are saved.
//! - An undo deletes another object only to restart pods, to replace an immutable object, or to remove an object that a
//!   Compose `up` has added.
//! - Without `--keep-data`, no image starts on data that a newer image has used.
//! - Data is in place before any workload that uses it.

#![forbid(unsafe_code)]

mod command;
mod data;
mod data_choice;
mod entry;
mod error;
mod execute;
mod plan;
pub mod secrets;
mod survey;
mod target;

pub use command::{Arguments, OfApplication, revert_writes};
pub use error::Error;

/// How an undo reaches the cluster and, on a server, the cluster's backup repository.
pub struct Config {
    pub kube: kube::Config,
    /// The cluster's name, which is shown above a plan.
    pub cluster: String,
    /// Access to the backup repository. `None` unless this machine is a server whose repository the user can reach.
    pub backups: Option<backup::Config>,
}
