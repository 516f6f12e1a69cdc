//! `isopod compose`: runs a Compose project as a namespace of ordinary objects.
//!
//! `source` has Compose itself resolve the files into a `file::Project`. `images` and `cluster::survey` collect the
//! other `model::Facts`. `convert` makes objects of both (pure), and `cluster` checks, applies, awaits and removes them.
//!
//! `convert/keys.rs` reports the keys that have no effect, and `command/unsupported.rs` such commands and flags.
//! `pins` names images by their content, so that only `up` changes them, and `cluster/collection.rs` removes
//! replaced ones. `container` does on the node what the API cannot, such as `exec -u`.
//!
//! # Invariants
//!
//! - No key of a Compose file is silently ignored: it has a field in `file`, or is reported.
//! - The same file gives the same revision in every release, so an upgrade restarts nothing.
//! - Only objects with the project's label are deleted. Services' claims are deleted only by `down --volumes`, `rm -v`
//!   and `up -V`.
//! - A site's only record is its Ingress.

#![forbid(unsafe_code)]

mod child_input;
mod cluster;
mod command;
mod container;
mod convert;
mod engine;
mod file;
mod images;
mod includes;
mod listeners;
mod login;
mod machine;
mod model;
mod names;
mod object;
mod pins;
mod selection;
mod source;
#[cfg(test)]
mod testing;
mod time_limit;

pub use command::{Arguments, restart};
pub use container::Container;
pub use login::{Login, find as find_login};
pub use machine::{Machine, Runtime};
