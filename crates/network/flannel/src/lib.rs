//! Flannel: a subnet lease per node through the Kubernetes API, VXLAN and host-gw between nodes, and the
//! installation of the CNI plugins that connect pods.
//!
//! `wireguard` is the encrypted backend, and `sites` chooses the way to nodes behind NAT (pure). `launchers` and
//! `conflist` install the plugins in directories that other programs share, which `usual_paths` in the crate `node`
//! chooses. `forwarding` polls, because its sysctls have no events.
//!
//! # Invariants
//!
//! - A node's own network depends on no other node. The route to each node fails alone, in each IP family, and is retried.
//! - Only `host_firewall` writes into other programs' firewall tables. It does so just before a chain's default action,
//!   so the administrator's rules win.

#![forbid(unsafe_code)]

mod backend;
mod cleanup;
mod config;
pub mod conflist;
mod daemon;
mod family;
mod files;
mod forwarding;
mod host_firewall;
pub mod launchers;
mod lease;
mod links;
mod masquerade;
pub mod modules;
mod pod_bridge;
mod probe_answers;
mod rules;
mod sites;
#[cfg(test)]
mod testing;
mod wireguard;

pub use cleanup::{cleanup, is_set_up};
pub use cni::{self, BRIDGE};
pub use config::{Backend, Config, Flags, Tuning, WireguardSettings};
pub use daemon::run;
pub use host_firewall::{accept_link, forget_link};
