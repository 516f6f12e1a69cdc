//! A synchronous client for the kernel's netlink interface: the sockets and message framing that the network components
//! and the CNI plugins share, and clients for links, routes, connection tracking and nftables' sets.

#![forbid(unsafe_code)]

pub mod conntrack;
pub mod neighbour_tables;
pub mod nft_sets;
pub mod pod_ports;
pub mod route;
mod socket;

pub use socket::*;
