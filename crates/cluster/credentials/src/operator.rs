//! The keys and the parts of a server that requests act on.

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context, Result};
use futures::future::BoxFuture;
use kube_apiserver::authentication::trust::SeenAdministrators;
use pki::keyring::{Change, Keyring};
use secrets_encryption::Secrets;

/// Performs requests on the keys in one server's data directory.
pub struct Operator {
    pub data_dir: PathBuf,
    pub keyring: Arc<Keyring>,
    /// `None` within a command whose server is stopped.
    pub running: Option<Running>,
}

/// The parts of a running server that requests need.
pub struct Running {
    pub node_name: String,
    /// Where other machines reach this server.
    pub url: String,
    pub admin: kube::Client,
    /// Makes the server use the keys on its disk, after it has reissued the certificates that are missing or due.
    pub reload: Box<dyn Fn() -> BoxFuture<'static, Result<()>> + Send + Sync>,
    pub secrets: Arc<Secrets>,
    pub seen_administrators: SeenAdministrators,
}

impl Operator {
    pub(crate) fn running(&self) -> Result<&Running> {
        self.running.as_ref().context("the server is not running. Start it first: isopod up")
    }

    /// Logs what a change did, and says which servers have it.
    pub(crate) fn conclude(&self, change: &Change<'_>, mut lines: Vec<String>) -> String {
        if self.running.is_some() {
            lines.iter().for_each(|line| tracing::info!("{line}"));
        }
        for (applied, what) in
            [(true, "applied on"), (false, "not running, and applied before they serve again")]
        {
            let servers = change.servers().iter().filter(|state| state.applied == applied);
            let names: Vec<&str> = servers.map(|state| state.server.name.as_str()).collect();
            if !names.is_empty() {
                lines.push(format!("{what}: {}", names.join(", ")));
            }
        }
        lines.join("\n")
    }
}
