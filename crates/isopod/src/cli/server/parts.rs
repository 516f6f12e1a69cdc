//! A server's settings as other commands see them. Each asks for the configuration of the part that it works on.

use std::net::IpAddr;
use std::path::Path;

use anyhow::Result;

use super::config::backup_config;
use super::membership_config::membership_config;
use super::preflight;
use super::snapshots_config::snapshots_config;
use crate::cli::rehearsal;
use crate::settings::{ClusterPaths, ServerFlags, Settings};

/// The settings of a server on this machine, part by part.
pub struct ServerParts(ServerFlags);

impl ServerParts {
    /// For a server that is yet to start. Fails if a file could not be read.
    pub fn of_start(settings: &Settings) -> Result<ServerParts> {
        Ok(ServerParts(settings.complete()?.0))
    }

    /// For a server whose paths are known, and perhaps its node's name. They override the settings.
    pub fn of_existing(
        settings: &Settings,
        paths: ClusterPaths,
        node_name: Option<String>,
    ) -> Result<ServerParts> {
        let (mut flags, _) = settings.typed::<ServerFlags>()?;
        flags.data_dir = paths.data_dir;
        flags.run_dir = paths.run_dir;
        flags.write_kubeconfig = paths.kubeconfig;
        flags.node_name = node_name.or(flags.node_name);
        Ok(ServerParts(flags))
    }

    /// If the data directory holds a rehearsal, leaves out the live cluster's storage and peers, and the node.
    pub fn restricted_if_rehearsal(mut self) -> ServerParts {
        if rehearsal::is_marked(&self.0.data_dir) {
            rehearsal::restrict(&mut self.0);
        }
        self
    }

    pub fn paths(&self) -> ClusterPaths {
        self.0.paths()
    }

    /// The configuration file, if `--config` names one.
    pub fn config_file(&self) -> Option<&Path> {
        self.0.config.as_deref()
    }

    /// A server without a node also takes its name from this.
    pub fn node(&self) -> node::Config {
        self.0.node_config()
    }

    pub fn backups(&self) -> Result<backup::Config> {
        backup_config(&self.0)
    }

    pub fn snapshots(&self) -> Result<snapshots::Config> {
        snapshots_config(&self.0)
    }

    pub fn membership(&self) -> Result<membership::Config> {
        membership_config(&self.0)
    }

    pub fn has_node(&self) -> bool {
        !self.0.disable_agent
    }

    /// Whether `--nodes` is set.
    pub fn has_simulated_nodes(&self) -> bool {
        self.0.nodes.is_some()
    }

    pub fn has_external_datastore(&self) -> bool {
        !self.0.datastore_endpoint.is_empty()
    }

    /// Whether the installed systemd unit runs this server.
    pub async fn has_unit(&self) -> bool {
        self.0.has_unit().await
    }

    /// The further names in the API server's certificate.
    pub fn tls_san(&self) -> &[String] {
        &self.0.tls_san
    }

    /// Where the API server listens.
    pub fn bind_address(&self) -> IpAddr {
        self.0.bind_address
    }

    /// The addresses that the server would start with.
    pub fn node_ips(&self) -> Result<Vec<IpAddr>> {
        self.0.node_ips()
    }

    /// What would prevent a start, as far as that can be known while another cluster has the ports.
    pub fn problems_of_takeover(&self) -> Vec<String> {
        preflight::problems_of_takeover(&self.0)
    }
}
