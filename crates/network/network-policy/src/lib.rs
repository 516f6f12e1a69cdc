//! Enforces NetworkPolicies: turns them into nftables rules on each node whose pods they select.
//!
//! [`model`] decodes policies, pods and namespaces; [`ruleset`] derives rules as data, object by object (both
//! pure), using [`tiers`] for cluster-wide policies; [`controller`] watches and applies; [`explain`] reports which
//! policy allows which traffic. [`port_rules`] (pure) and [`port_filter`] tie addresses to the pods that have them.
//!
//! [`other_pods`] watches the pods of other nodes, only while this node's rules depend on them.
//!
//! The CNI plugins name the pods' bridge ports by `netlink::pod_ports`.
//!
//! # Invariants
//!
//! - A pod that the node cannot identify yet is treated as if a policy selected it.
//! - While other nodes' pods are not loaded, a new connection is denied if allowing it would depend on those pods.

#![forbid(unsafe_code)]

mod blocks;
mod cluster_policy;
mod conditions;
mod controller;
mod dirty;
mod explain;
mod model;
mod other_pods;
mod port_filter;
mod port_rules;
mod ruleset;
#[cfg(test)]
mod tests;
mod tiers;
mod tunnels;
pub mod verdict;
mod watch;

pub use controller::{Config, cleanup, run, run_with};
pub use explain::explain;
pub use ruleset::PodNetwork;
