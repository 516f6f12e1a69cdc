//! Runs a server: starts and connects the store, the API server and all other components in one process. [`serve()`] is
//! the entry point. Many parts have their own crates, and the modules here connect them.

pub mod acme;
#[cfg(test)]
mod add_on_tests;
pub mod admin_commands;
mod api_config;
mod api_vip;
pub mod apiserver;
mod backups;
mod capacity;
pub mod cluster_flags;
mod cluster_tasks;
mod config;
mod control_plane;
mod datastore_id;
mod default_encryption;
mod earlier_secrets;
mod evidence;
pub mod expiries;
mod helm_chart;
mod history;
mod identities;
mod images;
mod join_objects;
mod local_storage;
mod maintenance;
mod notifications;
mod own_node;
mod paused_settings;
mod problems;
pub mod protections;
mod restart_turn;
mod routes;
mod serve;
pub mod shared_settings;
mod store;
#[cfg(test)]
mod testing;

pub use api_config::ApiConfig;
pub use config::Config;
pub use serve::serve;
pub use store::Datastore;
