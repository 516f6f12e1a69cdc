//! Who changed what and when, merged with events, restarts and node conditions.
//!
//! In a server, [`History`] takes each stored write: `select` decides what of it is kept, `writer` packs `record`s into
//! `block`s, and `log` keeps those in files. `copying` fetches the blocks of the other servers, so that each has all.
//! `search` answers a [`Query`] with what the caller may read. [`Client`] asks for that, and `command` prints it.
//!
//! The API server reports the writes in `registry/committed.rs`.
//!
//! # Invariants
//!
//! - The history is not in the store.
//! - A request never waits for the history, and never fails because of it.

#![forbid(unsafe_code)]

mod access;
mod applications;
mod block;
mod changes;
mod client;
pub mod command;
mod command_error;
mod copying;
mod diff;
mod encryption;
mod entry;
mod flags;
mod hint;
mod last_lines;
mod log;
mod past;
mod query;
mod record;
mod routine;
mod search;
mod select;
mod service;
#[cfg(test)]
mod tests;
mod writer;

pub use self::client::{Client, Error};
pub use access::{Caller, Kind};
pub use applications::{Filter as ApplicationFilter, applications};
pub use changes::{Change, ChangeKind, ChangeState};
pub use copying::{COPY_PATH, Peer};
pub use diff::{FieldChange, between as differences};
pub use encryption::Encryption;
pub use entry::{Action, Entry, Page, Past, console_client};
pub use flags::Flags;
pub use hint::undo_command;
pub use log::Limits;
pub use past::{existed, for_applying};
pub use query::{Category, PATH, Query};
pub use select::Write;
pub use service::History;
