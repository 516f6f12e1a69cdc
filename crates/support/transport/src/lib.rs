//! Connection handling around hyper, shared by the servers.
//!
//! A server takes its connections from [`accept`], and speaks [`http1`] on them, or HTTP/2 with [`gather`] to coalesce
//! writes, [`calls`] to run calls on their connection's task, and [`inbound`] to drain request bodies. [`reload`] follows
//! the files of its certificate. [`relay`] joins upgraded connections and TCP streams, and drains them before it closes
//! them.

#![forbid(unsafe_code)]

pub mod accept;
pub mod authority;
pub mod calls;
pub mod gather;
pub mod http1;
mod huffman;
pub mod inbound;
pub mod relay;
pub mod reload;
pub mod socket;
pub mod tls;
