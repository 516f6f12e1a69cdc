//! `isopod undo`: brings back what was deleted, and reverts changes.
//!
//! It runs in the client, with the user's rights. `records` reads the history, `timeline` finds the state to which
//! one object returns, `story` that of a whole application, and `survey` reads the present. `plan` decides from those
//! facts, and `execute` carries that out, for the most part through [`recovery::recreate`]. Only [`secrets`] runs in a server: it
//! keeps the values that the history leaves out.
//!
//! An unfinished object is marked by its field manager, so a repeated command needs no other state.

#![forbid(unsafe_code)]

mod command;
mod error;
mod execute;
pub mod images;
mod plan;
mod records;
pub mod rollout;
pub mod secrets;
mod story;
mod survey;
mod target;
mod timeline;

pub use command::Arguments;
pub use error::Error;
pub use plan::volumes::Refill;
pub use timeline::COMMAND_DURATION;
