//! Records who changed which API object and when, and merges these changes with events, restarts and node conditions
//! into the timeline that `isopod history` shows.
//!
//! In a server, [`History`] receives each stored write: `select` decides which parts of the write are kept, `writer`
//! packs `record`s into `block`s, and `log` keeps the blocks in files. `copying` fetches the blocks of the other
//! servers, so that each server has the whole history. `search` answers a [`Query`] with the entries that the caller
//! may read. [`Client`] sends such queries, and `command` prints the answers.
//!
//! When the files are full, `budget` chooses the records to drop, and an `omission` takes their place. `hidden` takes
//! the earlier values out of the entries of those who may not read Secrets.
//!
//! The API server reports the writes in `registry/committed.rs`.
//!
//! # Invariants
//!
//! - The history is not kept in the cluster's key-value store.
//! - A request never waits for the history, and never fails because of it.
//! - An answer tells of each entry that would be in it, had it not been dropped for lack of space.

#![forbid(unsafe_code)]

mod access;
mod applications;
mod block;
mod budget;
mod changes;
mod client;
pub mod command;
mod command_error;
mod copying;
mod diff;
mod encryption;
mod entry;
mod flags;
mod hidden;
mod hint;
mod last_lines;
mod log;
mod omission;
mod past;
mod query;
mod record;
mod routine;
mod search;
mod select;
mod service;
mod stamp;
#[cfg(test)]
mod tests;
mod writer;

pub use self::client::{Client, Error};
pub use access::{Caller, Kind};
pub use applications::{Filter as ApplicationFilter, applications};
pub use changes::{Change, ChangeKind, ChangeState};
pub use copying::{COPY_PATH, Peer};
pub use diff::{FieldChange, HIDDEN, between as differences};
pub use encryption::Encryption;
pub use entry::{Action, Entry, Omission, Page, Past, console_client};
pub use flags::Flags;
pub use hint::undo_command;
pub use log::Limits;
pub use past::{existed, for_applying};
pub use query::{Category, PATH, Query};
pub use select::Write;
pub use service::History;
pub use stamp::Stamp;
