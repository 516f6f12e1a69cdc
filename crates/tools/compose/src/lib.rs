//! `isopod compose`: runs a Docker Compose project as a namespace of ordinary Kubernetes objects.
//!
//! `source` has Compose itself resolve the files into a `file::Project`. `images` and `cluster::survey` collect the
//! other `model::Facts`. `convert` turns the project and the facts into objects (pure), and `cluster` checks, applies,
//! awaits and removes these objects.
//!
//! `convert/keys.rs` reports the keys of a Compose file that have no effect, and `command/unsupported.rs` reports the
//! commands and flags that have no effect. `pins` names images by their content, so that only `up` changes a service's
//! image, and `cluster/collection.rs` removes replaced images. `container` does on the node what the API cannot, such
//! as `exec -u`. `cluster/migration.rs` converts what earlier releases have stored of a project, when it is loaded.
//!
//! # Invariants
//!
//! - No key of a Compose file is silently ignored: it has a field in `file`, or is reported.
//! - The same file gives the same revision in every release, so an upgrade restarts nothing.
//! - Only objects with the project's label are deleted. Services' claims are deleted only by `down --volumes`, `rm -v`
//!   and `up -V`.
//! - No service starts without its image's volumes, or on an empty volume beside Docker's (`cluster/copies.rs`).
//! - A site whose Ingress a user has deleted is published again only by a `--host`.

#![forbid(unsafe_code)]

mod child_input;
mod cluster;
mod command;
mod container;
mod convert;
mod encoding;
mod engine;
mod engine_volumes;
mod entry_points;
mod file;
mod images;
mod includes;
mod listeners;
mod login;
mod machine;
mod model;
mod names;
mod node_images;
mod object;
mod pins;
mod selection;
mod source;
mod sudo;
#[cfg(test)]
mod testing;
mod time_limit;

pub use command::{Arguments, restart};
pub use container::Container;
pub use login::{Login, find as find_login};
pub use machine::{Machine, Runtime};
