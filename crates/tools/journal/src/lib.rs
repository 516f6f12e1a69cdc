//! The journal, in which restores, updates, moves and undos record their work, and the [`lock`]s that keep these
//! commands from harming each other.
//!
//! The [`Journal`] is a list of entries. An [`Entry`] is one command's whole change: its [`Work`], its [`State`], and
//! its steps. A [`Step`] changes the files in some [`Place`]s. The state decides what happens after the command was
//! killed. A finished entry stays for a while, because it records how to undo the change.
//!
//! These types are pure. `storage` reads and edits the journal in the cluster, and only `stored` knows its JSON. The
//! crate `recovery` does the work that the journal records.
//!
//! # Invariants
//!
//! - The journal says that an entry or a step has changed something before it does.
//! - An interrupted entry or step is recognized by its subject. Only `stored` reads its command line, for the facts
//!   that the records of 0.7.0 have nowhere else.
//! - A record that cannot be read counts as unfinished work that has changed something.

#![forbid(unsafe_code)]

mod api;
mod entry;
mod extent;
mod journal;
pub mod lock;
mod place;
mod scope;
mod step;
mod storage;
mod stored;
mod takeover;
#[doc(hidden)]
pub mod testing;
#[cfg(test)]
mod tests;
pub mod updates;
pub mod wait;

pub use self::api::{Api, is_forbidden};
pub use self::entry::{Entry, State, Work};
pub use self::journal::{Journal, Outdated};
pub use self::place::{Place, ReplacedBackup, ReplacedValues};
pub use self::scope::Scope;
pub use self::step::{Action, Signed, Source, Step};
pub use self::storage::KEPT_FOR;
pub use self::stored::CONFIG_MAP;
pub use self::takeover::Found;
