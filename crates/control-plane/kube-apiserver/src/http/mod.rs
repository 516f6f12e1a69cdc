//! The HTTP layer: connections, request parsing, the authentication and authorization filters, and responses.

pub mod body;
pub mod browsers;
pub mod call;
pub mod compression;
pub mod connection;
pub mod delegate;
pub mod filters;
pub mod negotiation;
pub mod request_info;
pub mod respond;
pub mod revocation;
pub mod streaming;
pub(crate) mod unread;
mod upload;
pub(crate) mod websocket;

pub use body::Body;
