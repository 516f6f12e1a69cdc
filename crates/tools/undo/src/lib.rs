//! `isopod undo`: recreates deleted objects, and undoes changes.
//!
//! The command runs in the client, with the user's rights. `records` reads the history. `timeline` finds the earlier
//! state to which one object returns, and `story` finds the earlier state of a whole application. `survey` reads the
//! present state of the cluster. `plan` decides from these facts, and `execute` carries the plan out, for the most part
//! through [`recovery::recreate`]. Only [`secrets`] runs in a server: it keeps the earlier values of Secrets, which the
//! history leaves out.
//!
//! [`changes`] is an application's one list of changes, from which the command chooses the change to undo. `data` has
//! the parts that change files, and `entry` writes the undo's own entry in the journal (the ConfigMap in `kube-system`
//! that records each restore, update, move and undo).
//!
//! An object that an undo has not finished writing is marked by the undo's field manager, so a repeated command can
//! also continue without the journal entry.
//!
//! # Invariants
//!
//! - An undo never deletes a claim, and replaces files only after they are saved.
//! - An undo deletes another object only to restart pods, to replace an immutable object, or to remove an object that a
//!   Compose `up` has added.
//! - Data is in place before any workload that uses it.

#![forbid(unsafe_code)]

pub mod changes;
mod command;
mod data;
mod entry;
mod error;
mod execute;
pub mod images;
mod plan;
mod records;
pub mod secrets;
mod story;
mod survey;
mod target;
mod timeline;

pub use command::{Arguments, OfApplication};
pub use error::Error;
pub use target::project_in;

/// How an undo reaches the cluster and, on a server, the cluster's backup repository.
pub struct Config {
    pub kube: kube::Config,
    /// The cluster's name, which is shown above a plan.
    pub cluster: String,
    /// Access to the backup repository. `None` unless this machine is a server whose repository the user can reach.
    pub backups: Option<backup::Config>,
}
