//! Backups of a cluster and its pods' files in a restic repository, their restore, and moving volumes between
//! nodes.
//!
//! All of this runs as a blocking command on a server. Only [`schedule`], [`status`] and `interrupted` run in the
//! server's own process. Nodes exchange files with the command through the API server, and never learn of the
//! repository. Errors are sentences for the user.
//!
//! The module `restic` calls the program restic. `files` shows restic a node's file listing through FUSE, and reads
//! saved files back to compare their checksums. `catalog` groups restic's snapshots into backups, `lineage`
//! distinguishes a restored cluster from its original, and `retention` picks the expired backups (pure). `inventory`
//! lists the _places_ (the volumes and host paths in which pods keep files), for all code that reports on backups.
//! `members` finds the applications whose data belongs together. `update_data` saves and restores an update's data, and
//! also works on other machines, where the nodes copy that data.
//!
//! A restore gathers facts in `survey`, decides in `plan` (pure), and acts in `sequence`. Files that pods use are
//! changed through the crate `recovery`. If the command is killed, the next command or `interrupted` cleans up.
//!
//! # Invariants
//!
//! - A backup counts only once its `index` is written. That does not happen if a restore or an undo may have changed
//!   its files meanwhile.
//! - The server never unpacks a node's archive.
//! - One application's backup never counts as the cluster's.

mod abandon;
mod application_data;
pub mod application_status;
mod catalog;
mod cluster_archive;
mod config;
mod create;
mod databases;
mod delete;
mod files;
mod images;
mod index;
mod inspect;
pub mod interrupted;
mod inventory;
mod lineage;
mod members;
mod move_volume;
mod node_volumes;
mod output;
mod repository_use;
mod restic;
pub mod restore;
mod retention;
pub mod schedule;
mod scratch;
pub mod settings;
pub mod status;
mod summary;
mod update_data;

pub use abandon::{AbandonOptions, abandon};
pub use application_data::{ApplicationData, find_application};
pub use catalog::time_in_name;
pub use config::{Config, Flags};
pub use create::{Completing, CreateOptions, Server, create};
pub use delete::{DeleteOptions, delete};
pub use inspect::{ListOptions, check, list, verify};
pub use inventory::Objects;
pub use members::Members;
pub use move_volume::{MoveOptions, approve_move, move_volumes};
pub use node_volumes::{NodeVolume, node_volumes};
pub use update_data::{UnsavedData, UpdateBackup, Upload};
