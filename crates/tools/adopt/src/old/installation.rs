//! Where an installation has its parts, and how its store and keys are read.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};

use crate::files;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Kind {
    K3s,
    Kubeadm,
}

impl std::fmt::Display for Kind {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.write_str(match self {
            Kind::K3s => "k3s",
            Kind::Kubeadm => "kubeadm",
        })
    }
}

/// Where the old cluster has its parts on this machine.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Installation {
    pub kind: Kind,
    pub unit: String,
    /// k3s' data directory, or `/etc/kubernetes`.
    pub directory: PathBuf,
    pub kubelet_dir: PathBuf,
    pub node_kubeconfig: PathBuf,
    /// The endpoint of a runtime that Isopod goes on using. `None` for the containerd inside k3s.
    pub shared_runtime: Option<String>,
    /// `None` on a worker.
    pub server: Option<Server>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Server {
    pub keys: PathBuf,
    pub store: Store,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Store {
    Sqlite(PathBuf),
    Etcd {
        /// `None` for an etcd that does not stop with this server.
        directory: Option<PathBuf>,
        endpoints: Vec<String>,
        ca: Option<PathBuf>,
        certificate: Option<PathBuf>,
        key: Option<PathBuf>,
    },
}

/// An installation, and what only the plan needs of it.
pub struct Found {
    pub installation: Installation,
    /// The directories that uninstalling deletes.
    pub uninstalled: Vec<PathBuf>,
    /// The user's files, each with its place in Isopod's data directory.
    pub data_files: Vec<(PathBuf, PathBuf)>,
    pub static_pods: Vec<PathBuf>,
    pub killall_script: Option<PathBuf>,
    /// A link `ctr` to k3s. It hides the `ctr` of Isopod's containerd, and may be too new to import images there.
    pub ctr_link: Option<PathBuf>,
}

impl Installation {
    pub fn server(&self) -> Result<&Server> {
        self.server.as_ref().context("this machine is not a server")
    }

    pub fn keys(&self) -> Result<import::Keys> {
        match self.kind {
            Kind::K3s => import::Keys::k3s(&self.server()?.keys),
            Kind::Kubeadm => import::Keys::kubeadm(&self.server()?.keys),
        }
    }

    /// The volumes that uninstalling would delete.
    pub fn storage(&self) -> Option<PathBuf> {
        (self.kind == Kind::K3s).then(|| self.directory.join("storage"))
    }

    /// The programs that k3s brings along.
    pub fn bundled_programs(&self) -> Vec<PathBuf> {
        match self.kind {
            Kind::K3s => ["bin", "bin/aux"].map(|name| self.directory.join("data/current").join(name)).into(),
            Kind::Kubeadm => Vec::new(),
        }
    }

    /// Without this, there is nothing to go back to.
    pub fn state(&self) -> &Path {
        match self.server.as_ref().map(|server| &server.store) {
            Some(Store::Sqlite(path) | Store::Etcd { directory: Some(path), .. }) => path,
            _ => &self.node_kubeconfig,
        }
    }

    pub async fn read_store(
        &self,
        is_running: bool,
        encryption_config: Option<PathBuf>,
        scratch: &Path,
    ) -> Result<import::Cluster> {
        let read = |file: &Option<PathBuf>| file.as_deref().map(files::read).transpose();
        let source = match &self.server()?.store {
            Store::Sqlite(file) => import::Source::Sqlite(file.clone()),
            Store::Etcd { directory: Some(directory), .. } if !is_running => {
                import::Source::EtcdDirectory(directory.clone())
            }
            Store::Etcd { endpoints, ca, certificate, key, .. } => {
                import::Source::Etcd(import::EtcdOptions {
                    endpoints: endpoints.clone(),
                    ca: read(ca)?,
                    certificate: read(certificate)?,
                    key: read(key)?,
                    prefix: None,
                })
            }
        };

        let config = import::Config { source, encryption_config, scratch: scratch.to_owned() };
        import::Cluster::read(&config).await.with_context(|| format!("read the store of {}", self.kind))
    }
}
