//! What the controller needs to know of its server.

use std::path::PathBuf;
use std::sync::Arc;

#[derive(Clone)]
pub struct Config {
    /// The name of this server, for messages.
    pub server_name: String,
    /// The URL at which Helm reaches the API server.
    pub api_url: String,
    /// Returns the API server's current CA bundle, as PEM.
    pub api_ca: Arc<dyn Fn() -> String + Send + Sync>,
    /// The directory that `https://%{KUBERNETES_API}%/static/` stands for.
    pub static_dir: PathBuf,
    /// The user and group ID of Helm's processes, if this process is root.
    pub user: u32,
}
