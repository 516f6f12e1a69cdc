//! A reverse tunnel, which lets API servers reach a kubelet through a connection that the node's agent has opened.
//!
//! The agent upgrades a request for [`PATH`] to [`PROTOCOL`]. The connection then carries HTTP/2 with the roles
//! reversed: for each `CONNECT` of the server, the agent opens a TCP connection to its own kubelet. The server speaks
//! TLS with the kubelet through that stream, so both verify each other as they do without a tunnel.
//!
//! # Invariants
//!
//! - The agent alone chooses the destination.

#![forbid(unsafe_code)]

mod agent;
mod protocol;
mod server;
mod tasks;
#[cfg(test)]
mod tests;

pub use agent::{Config, Servers, run};
pub use protocol::{PATH, PROTOCOL};
pub use server::{Error, Stream, Tunnels};
