//! `isopod undo`: brings back what was deleted, and reverts changes.
//!
//! It runs in the client, with the user's rights. `records` reads the history, `timeline` finds the state to which
//! one object returns, `story` that of a whole application, and `survey` reads the present. `plan` decides from those
//! facts, and `execute` carries that out, for the most part through [`recovery::recreate`]. Only [`secrets`] runs in a server: it
//! keeps the values that the history leaves out.
//!
//! [`changes`] is an application's list of changes, from which the command chooses what to take back. `data` has the
//! parts that change files, and `entry` the undo's own entry in the journal.
//!
//! An unfinished object is marked by its field manager, so a repeated command also works without that entry.
//!
//! # Invariants
//!
//! - It never deletes a claim, and replaces files only after they are saved.
//! - It deletes another object only to restart pods, to replace what is immutable, or to remove what a Compose `up` has
//!   added.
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

/// The cluster, and what this machine has of it.
pub struct Config {
    pub kube: kube::Config,
    /// The name to show above a plan.
    pub cluster: String,
    /// `None` unless this is a server whose backup repository the user can reach.
    pub backups: Option<backup::Config>,
}
