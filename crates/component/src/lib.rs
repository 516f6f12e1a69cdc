//! What components of the control plane and of nodes have in common as servers: TLS that follows its files, callers whom the API
//! server authenticates and authorizes, health and metrics, and the flags for all that.

pub mod accepted;
pub mod delegated;
pub mod flags;
pub mod inotify;
pub mod plain;
pub mod server;
pub mod tls;

pub use delegated::{Delegated, User};
pub use flags::ServingFlags;
pub use server::{Diagnostics, Page, serve, serve_beside};
