//! The terminal input and output that all `isopod` commands share: messages, tables, progress, JSON, durations and
//! suggested command lines. It also has the confirmation ([`Consent`]) that every command asks for before it deletes or
//! replaces something.
//!
//! # Invariants
//!
//! - Control characters are escaped in all output, except by `write_bytes`, and a value's later lines are indented. So
//!   text from the cluster cannot pose as the command's own output.
//! - A suggested command line is built by `command!`, which quotes every argument that is not a literal.

#![forbid(unsafe_code)]

mod command_line;
mod dialog;
pub mod duration;
mod exit;
mod format;
mod plan;
mod progress;
mod streams;
mod text;

pub use command_line::{CommandLine, shell_word};
pub use dialog::{Scripted, StandardStreams, Terminal};
pub use exit::{Undecided, exit_status};
pub use format::{Format, Output};
pub use plan::{Consent, Plan, Steps, WithoutTerminal};
pub use progress::Progress;
pub use streams::{check_written, message, redirect, write, write_bytes, write_note};
pub use text::{count, names, names_that_fit, printable, size, table};
