//! Test clusters: clusters of several nodes on one host, for `isopod up --nodes N`.
//!
//! Each node's machine is a set of Linux namespaces, in which a server or an agent runs. `files` gives it a
//! copy-on-write view of the host's files, and `network` attaches it to a switch, which connects to the host. The
//! [`Plan`] records the machines' names, addresses and directories, and [`list`] has the plans of the whole host. One
//! process on the host, the [`keeper`], serves the cluster while it runs.
//!
//! A [`template`] is a saved cluster, and a _fork_ is a cluster that starts from one. A [`tied`] cluster lasts as long as
//! one command. An ordinary user's clusters live in a user namespace, which [`rootless`] makes.
//!
//! # Invariants
//!
//! - A cluster is in the list before anything else is made for it, and until everything is gone. So the list is enough
//!   to remove it.
//! - A command changes only the data directory that it was given, whatever paths the plan in there has.
//! - Nothing that a node stores depends on where its data directory lies, so a copy of that directory works.

mod config;
mod down;
mod files;
pub mod keeper;
mod kubeconfig;
pub mod list;
pub mod logs;
mod machines;
pub mod mount;
mod network;
mod node_programs;
mod plan;
mod programs;
pub mod publish;
mod published_ports;
pub mod registry;
pub mod rootless;
mod shared_registries;
pub mod template;
pub mod tied;
mod up;
mod uplink;
mod user;
mod view;

pub use config::{Config, Flags};
pub use down::{DownOptions, PodStop, disconnect, down, stop_nodes};
pub use machines::command_on;
pub use plan::Plan;
pub use up::{Start, create_fork, up};
