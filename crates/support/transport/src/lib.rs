//! Connection handling around hyper, shared by the HTTP/2 servers.
//!
//! It coalesces writes, runs calls on their connection's task, drains request bodies, and detects dead peers.
//! `relay` joins upgraded connections and TCP streams, and drains them before it closes them.

#![forbid(unsafe_code)]

pub mod authority;
pub mod calls;
pub mod gather;
mod huffman;
pub mod inbound;
pub mod relay;
pub mod socket;
pub mod tls;
