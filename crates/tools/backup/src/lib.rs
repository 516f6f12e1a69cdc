//! Backups of a cluster and its `local-path` volumes in a restic repository, their restore, and moving volumes between
//! nodes.
//!
//! All of it runs as a command on a server, and blocks; only [`schedule`] and [`status`] run within the server's process.
//! Nodes exchange files with that command through the API server, and never learn of the repository. Errors are
//! sentences for the user.

mod api;
mod catalog;
mod cluster_archive;
mod config;
mod create;
mod files;
mod images;
mod index;
mod inspect;
mod lineage;
mod lock;
mod move_volume;
mod output;
mod rebind;
mod restic;
pub mod restore;
mod retention;
mod roots;
pub mod schedule;
mod scratch;
pub mod settings;
pub mod status;
mod volumes;

pub use self::api::Api;
pub use config::{Config, Flags};
pub use create::{CreateOptions, Server, create};
pub use inspect::{ListOptions, check, list, verify};
pub use move_volume::{MoveOptions, approve_move, move_volumes};
pub use volumes::Volume;
