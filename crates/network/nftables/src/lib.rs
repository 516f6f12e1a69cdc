//! nftables for components that derive rules from objects: each object's desired rules are data, and only
//! differences are sent to the kernel. A [`Driver`] sends them, and restores a table that another program changes.
//!
//! It replaces the whole table at first, after a failure, and after such a change.

#![forbid(unsafe_code)]

mod command;
mod driver;
mod family;
mod learned;
mod refused;
mod table;
mod watch;

pub use command::{apply, exists, list};
pub use driver::{Applied, Driver};
pub use family::Family;
pub use refused::refused_parts;
pub use table::{ElementKey, Name, Part, Rules, Table};
pub use watch::Watch;
