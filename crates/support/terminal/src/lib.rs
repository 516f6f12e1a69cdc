//! What all commands share to talk to their user: output, tables, progress, JSON, durations, and the one path that
//! every command takes before it deletes or replaces something ([`Consent`]).

#![forbid(unsafe_code)]

mod dialog;
pub mod duration;
mod format;
mod plan;
mod progress;
mod streams;
mod text;

pub use dialog::{Scripted, StandardStreams, Terminal};
pub use format::{Format, Output};
pub use plan::{Consent, Plan, Steps, WithoutTerminal};
pub use progress::Progress;
pub use streams::{check_written, message, write, write_bytes, write_note};
pub use text::{count, printable, shell_word, size, table};
