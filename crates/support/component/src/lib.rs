//! Code shared by control plane and node components: TLS with certificate reloading, delegated authentication and
//! authorization, health and metrics endpoints, their flags, feature gates, file watching, and the supervisor.
//!
//! `feature_gates` is the only table of upstream's feature gates, from which the flags, the metric and
//! docs/reference/feature-gates.md follow. `accepted` handles upstream's flags that Isopod accepts without effect, and
//! `inotify` lets all file watchers of the process share one inotify instance.

pub mod accepted;
mod attempts;
mod boolean;
pub mod delegated;
pub mod feature_gates;
pub mod flags;
pub mod inotify;
pub mod plain;
pub mod scraping;
pub mod server;
mod supervisor;
pub mod tls;

pub use attempts::{Attempt, Attempts};
pub use delegated::{Delegated, User};
pub use flags::ServingFlags;
pub use server::{Diagnostics, Page, serve, serve_beside};
pub use supervisor::Supervisor;
