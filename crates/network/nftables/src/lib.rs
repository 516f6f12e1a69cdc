//! Keeps an nftables table in sync for components that derive rules from API objects, such as kube-proxy. Each object's
//! desired rules are data, and only differences are sent to the kernel. A [`Driver`] sends the differences, and repairs
//! the table if another program changes it.
//!
//! The driver replaces the whole table on its first sync, after a failure, and after a change by another program.

#![forbid(unsafe_code)]

mod command;
mod driver;
mod learned;
mod refused;
mod table;
mod watch;

pub use command::{apply, exists, list};
pub use driver::{Applied, Driver};
pub use refused::refused_parts;
pub use table::{ElementKey, Name, Part, Rules, Table};
pub use watch::Watch;
