//! The proxy, which faces the network in a process without privileges or credentials.
//!
//! [`controller`] replaces the tables without closing connections, and [`warnings`] reports what is not served.
//! [`handshake`] sorts the connections of [`server`]: [`proxy`] forwards requests, and [`streams`] passes connections on
//! as they are. [`datagrams`] does so for UDP.

pub mod access_log;
pub mod batching;
pub mod connecting;
pub mod connections;
pub mod controller;
pub mod datagrams;
pub mod download;
pub mod early_response;
pub mod escaping;
pub mod failure_events;
pub mod handshake;
pub mod header_timer;
pub mod health;
pub mod limits;
pub mod monitored;
pub mod pool;
pub mod protocols;
pub mod proxy;
pub mod proxy_protocol;
pub mod server;
pub mod socket;
pub mod spool;
pub mod streams;
pub mod upload;
pub mod warnings;
pub mod workers;
