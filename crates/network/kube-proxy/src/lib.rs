//! Isopod's kube-proxy: turns Services and their endpoints into nftables rules on each node, so that the kernel
//! forwards a Service's traffic to its pods.
//!
//! [`ruleset`] computes the rules (pure), [`table`] holds them, and [`proxier`] watches the API and applies them.

#![forbid(unsafe_code)]

mod categorize;
mod cleanup;
mod config;
mod config_file;
mod conntrack;
mod health;
mod host;
mod metrics;
mod model;
mod node_port_addresses;
mod programming;
mod proxier;
mod ruleset;
mod table;
#[cfg(test)]
mod tests;

pub use cleanup::cleanup;
pub use config::{Config, Flags};
pub use node_port_addresses::NodePortAddresses;
pub use proxier::{run, run_avoiding};
pub use ruleset::LocalTraffic;
