//! The pod network between nodes: Isopod's implementation of Flannel. It leases a subnet for each node through the
//! Kubernetes API, routes between nodes by VXLAN or host-gw, and installs the CNI plugins that connect pods.
//!
//! `wireguard` is the encrypted backend, and `sites` chooses how to reach nodes behind NAT (pure). `launchers` and
//! `conflist` install the plugins in directories that other programs share; `usual_paths` in the crate `node` chooses
//! these directories. `forwarding` polls the sysctls that forwarding depends on, because the kernel sends no events for
//! them. `guard` keeps other machines from reaching pods and cluster IPs.
//!
//! # Invariants
//!
//! - A node's own network depends on no other node. If the route to one node fails in one IP family, that route is
//!   retried, and no other route is affected.
//! - The guard's rules are in place before the node forwards or opens a tunnel, and stay while the daemon restarts.
//! - Only `host_firewall` writes into other programs' firewall tables. It does so just before a chain's default action,
//!   so the administrator's rules win.

#![forbid(unsafe_code)]

mod backend;
mod cleanup;
mod config;
pub mod conflist;
mod daemon;
mod files;
mod forwarding;
mod guard;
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
pub use config::{Backend, Config, Flags, GuardConfig, Tuning, WireguardSettings};
pub use daemon::run;
pub use files::current_leases;
pub use forwarding::check_bridge_filter_can_work;
pub use host_firewall::{accept_link, forget_link};
pub use pod_bridge::is_outside_leases;
