//! Synchronous netlink: the sockets and message framing that the network components and the CNI plugins share, and
//! clients for links, routes and connection tracking.

#![forbid(unsafe_code)]

pub mod conntrack;
pub mod pod_ports;
pub mod route;
mod socket;

pub use socket::*;
