//! What an agent remembers of its cluster, so that it can start without a server.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::Result;
use serde::{Deserialize, Serialize};

use crate::published;

/// The cluster state that a node persists.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Cluster {
    pub servers: Vec<String>,
    /// Flags that all nodes share with the server, by their names.
    pub settings: BTreeMap<String, String>,
    /// The agent's own flags at its last start, as in [`crate::Config::flags`]. `None` if it has saved none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub flags: Option<BTreeMap<String, Vec<String>>>,
}

/// A [`Cluster`] as its file stores it.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct SavedCluster {
    #[serde(flatten)]
    cluster: Cluster,
    /// A stored file may have this flag and the next outside `settings`.
    #[serde(skip_serializing)]
    trash_retention: Option<String>,
    #[serde(skip_serializing)]
    failover: Option<String>,
    /// Kept outside `settings`, where an agent of 0.7.0 would refuse it after a downgrade.
    #[serde(skip_serializing_if = "Option::is_none")]
    allow_routing_from: Option<String>,
}

impl Cluster {
    pub fn file(data_dir: &Path) -> PathBuf {
        data_dir.join("cluster.json")
    }

    pub fn load(data_dir: &Path) -> Option<Cluster> {
        let json = std::fs::read(Cluster::file(data_dir)).ok()?;
        let SavedCluster { mut cluster, trash_retention, failover, allow_routing_from } =
            serde_json::from_slice(&json).ok()?;
        cluster.settings.extend(trash_retention.map(|value| (published::TRASH_RETENTION.to_owned(), value)));
        cluster.settings.extend(failover.map(|value| (published::FAILOVER.to_owned(), value)));
        cluster
            .settings
            .extend(allow_routing_from.map(|value| (published::ALLOW_ROUTING_FROM.to_owned(), value)));
        Some(cluster)
    }

    pub fn save(&self, data_dir: &Path) -> Result<()> {
        let mut cluster = self.clone();
        let allow_routing_from = cluster.settings.remove(published::ALLOW_ROUTING_FROM);
        let saved = SavedCluster { cluster, trash_retention: None, failover: None, allow_routing_from };
        pki::write_private(&Cluster::file(data_dir), &serde_json::to_string_pretty(&saved)?)
    }
}

/// Whether a data directory is that of an agent.
pub fn has_joined(data_dir: &Path) -> bool {
    Cluster::file(data_dir).exists() && !data_dir.join("pki/ca.key").exists()
}
