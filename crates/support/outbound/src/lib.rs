//! The HTTP client for everything that Isopod calls: API servers, webhooks, kubelets, S3 and the rest.
//!
//! A [`Client`] has one immutable [`Config`] and its own connection pool, so a connection is only used with the CA
//! bundle and client certificate that it was made with. Redirects are not followed. The caller limits the time of a
//! whole call.
//!
//! A [`Client`] speaks HTTP/1.1. A [`Multiplexer`] speaks HTTP/2 to one API server, so that watches share a connection.
//!
//! A connection is reused only while its endpoint is listed, and an empty pool has no timer. gRPC, the runtime's
//! streams and the Ingress' backends have connections of their own.

mod body;
mod client;
mod clients;
mod config;
mod dial;
mod error;
mod multiplexer;
mod pool;
mod proxy;
#[cfg(test)]
mod tests;
mod trust;
mod url;

pub use body::Body;
pub use client::Client;
pub use clients::Clients;
pub use config::{Config, Reuse, Timeouts};
pub use dial::Addresses;
pub use error::Error;
pub use multiplexer::{Multiplexer, ResponseBody};
pub use proxy::Proxy;
pub use trust::{Trust, system_authorities};
