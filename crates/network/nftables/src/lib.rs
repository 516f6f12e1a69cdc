//! nftables for components that derive rules from objects: each object's desired rules are data, and only
//! differences are sent to the kernel.

mod command;
mod table;

pub use command::{Nft, apply, exists, list};
pub use table::{ElementKey, Name, Part, Rules, Table};
