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

impl Config {
    /// Helm runs as the user 65522, who follows those of the Ingress proxy and of cluster DNS, and needs no account.
    pub fn new(
        server_name: impl Into<String>,
        api_url: impl Into<String>,
        api_ca: Arc<dyn Fn() -> String + Send + Sync>,
        static_dir: PathBuf,
    ) -> Config {
        Config { server_name: server_name.into(), api_url: api_url.into(), api_ca, static_dir, user: 65522 }
    }
}
