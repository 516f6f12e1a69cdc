//! `isopod undo`: brings back what was deleted, and reverts changes.
//!
//! It runs in the client, with the user's rights. `records` reads the history, `timeline` finds the state to which
//! one object returns, `story` that of a whole application, and `survey` reads the present. `plan` decides from those
//! facts, and `execute` carries that out, for the most part through [`recreate`]. Only [`secrets`] runs in a server: it
//! keeps the values that the history leaves out.
//!
//! An unfinished object is marked by its field manager, so a repeated command needs no other state.

#![forbid(unsafe_code)]

mod command;
mod error;
mod execute;
pub mod images;
pub mod local_volumes;
pub mod object;
mod plan;
mod records;
pub mod recreate;
pub mod rollout;
pub mod secrets;
mod story;
mod survey;
mod target;
mod timeline;
pub mod typed;
pub mod values;
mod writes;

pub use command::Arguments;
pub use error::{Error, Failure};
pub use plan::releases::omit_installed_releases;
pub use plan::volumes::Refill;
pub use timeline::{COMMAND_DURATION, REVERT_MANAGER};
