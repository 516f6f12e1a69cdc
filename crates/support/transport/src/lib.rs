//! The connection handling around hyper that Isopod's HTTP and gRPC servers share.
//!
//! A server takes its connections from [`accept`], and speaks [`http1`] or HTTP/2 on them. For HTTP/2, [`gather`]
//! coalesces writes, [`calls`] runs calls on their connection's task, and [`inbound`] drains request bodies. [`reload`]
//! reloads a server's certificate when its files change. [`relay`] joins upgraded connections and TCP streams, and
//! drains them before it closes them. [`websocket`] answers a request for a WebSocket.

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
pub mod websocket;
