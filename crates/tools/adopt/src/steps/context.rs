//! What all steps share.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Result;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::config::{Config, Host, Join};
use crate::old::Installation;
use crate::workloads::Pod;

pub const POLL_INTERVAL: Duration = Duration::from_secs(1);
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

/// What the plan found out. It is kept in the journal, because the old cluster cannot be asked again.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Facts {
    pub old: Installation,
    pub node: String,
    pub node_was_ready: bool,
    /// Where this machine reaches its own API server, old or new.
    pub api_address: SocketAddr,
    pub join: Option<Join>,
    /// The parts of Isopod that are turned off.
    pub disabled: Vec<String>,
    pub volumes_dir: PathBuf,
    pub encryption_config: Option<PathBuf>,
    /// k3s' own encryption configuration, if a key of Isopod's replaces it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replaced_encryption: Option<PathBuf>,
    /// The old settings that Isopod keeps in objects.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub patches: Vec<import::Patch>,
    pub proxies: BTreeMap<String, String>,
    pub pods: Vec<Pod>,
    pub workloads: Vec<import::Workload>,
    /// On the first server, the machines that have to follow.
    pub others: Vec<Machine>,
    /// Where those reach this server.
    pub url: String,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Machine {
    pub name: String,
    pub is_server: bool,
    pub addresses: Vec<String>,
}

impl Facts {
    /// Whether Isopod's own `part` runs.
    pub fn has(&self, part: &str) -> bool {
        !self.disabled.iter().any(|disabled| disabled == part)
    }
}

pub struct Context<'a> {
    pub config: &'a Config,
    pub host: &'a dyn Host,
    pub facts: Facts,
}

/// A client with the credentials of a kubeconfig, for its own server or another.
pub async fn connect(kubeconfig: &Path, server: Option<&str>) -> Result<kube::Client> {
    let mut config = client::kubeconfig::config(client::kubeconfig::read(kubeconfig)?).await?;
    if let Some(server) = server {
        config.cluster_url = server.parse()?;
    }
    Ok(client::connect(config)?)
}

/// The objects of a kind that match a field selector, in all namespaces.
pub async fn list<K>(client: &kube::Client, fields: &str) -> Result<Vec<Value>>
where
    K: kube::Resource<DynamicType = ()>,
{
    let parameters = kube::api::ListParams::default().fields(fields);
    let request = kube::core::Request::new(K::url_path(&(), None)).list(&parameters)?;
    let answer: Value = tokio::time::timeout(REQUEST_TIMEOUT, client.request(request)).await??;
    Ok(apimachinery::object::typed(&answer["items"])?)
}

pub async fn is_listening(address: impl tokio::net::ToSocketAddrs) -> bool {
    matches!(tokio::time::timeout(REQUEST_TIMEOUT, tokio::net::TcpStream::connect(address)).await, Ok(Ok(_)))
}
