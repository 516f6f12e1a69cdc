//! Finds the old installation and translates its settings. It only reads.

mod k3s;
mod k3s_flags;
mod kubeadm;
#[cfg(test)]
mod tests;
pub mod unit;

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
pub use kubeadm::CONTROL_PLANE;
use serde::{Deserialize, Serialize};

use crate::config::Host;
use crate::files;
use crate::settings::Settings;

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
}

/// The usual paths are looked for below `root`.
pub fn find(root: &Path, host: &dyn Host, settings: &mut Settings) -> Result<Found> {
    match (k3s::find(root, host, settings)?, kubeadm::find(root, settings)?) {
        (Some(found), None) | (None, Some(found)) => Ok(found),
        (Some(k3s), Some(kubeadm)) => bail!(
            "this machine has both k3s, in {}, and kubeadm, in {}. Rename the directory that is not in use",
            k3s.installation.directory.display(),
            kubeadm.installation.directory.display()
        ),
        (None, None) => bail!(
            "found no cluster to adopt: there is neither a data directory of k3s nor /etc/kubernetes/kubelet.conf. \
             isopod up starts a new cluster"
        ),
    }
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

/// Sets the node's name. The kubelet's certificate has it even if the host was renamed, or k3s added a suffix.
fn name_node(certificate: &Path, settings: &mut Settings) -> Result<()> {
    let certified = |text: String| {
        let (_, pem) = x509_parser::pem::parse_x509_pem(text.as_bytes()).ok()?;
        let parsed = pem.parse_x509().ok()?;
        let user = parsed.subject().iter_common_name().next()?.as_str().ok()?;
        user.strip_prefix("system:node:").map(str::to_owned)
    };

    let name =
        match certified(files::read_text(certificate)?).or(settings.get("node-name").map(str::to_owned)) {
            Some(name) => name,
            None => nix::unistd::gethostname()?.to_string_lossy().into_owned(),
        };
    settings.set("node-name", name.to_lowercase());
    Ok(())
}

/// Takes the kubelet's directory out of its flags: Isopod's kubelet has its own.
fn take_kubelet_dir(root: &Path, settings: &mut Settings) -> PathBuf {
    use crate::settings::KUBELET;

    let usual = root.join("var/lib/kubelet");
    let directory = settings.argument(KUBELET, "root-dir").map_or(usual.clone(), PathBuf::from);
    if let Some(words) = settings.flags.get_mut(KUBELET) {
        words.retain(|word| !word.starts_with("root-dir="));
    }
    if directory != usual {
        let why = format!(
            "the kubelet's files will be in Isopod's data directory, and storage drivers that name {} must be changed",
            directory.display()
        );
        settings.refuse("kubelet-dir", why);
    }
    directory
}

/// Keeps a variable if it names an HTTP proxy.
fn keep_proxy(name: &str, value: &str, settings: &mut Settings) {
    let name = name.trim_start_matches("CONTAINERD_").to_uppercase();
    if ["HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY"].contains(&name.as_str()) {
        settings.proxies.entry(name).or_insert_with(|| value.to_owned());
    }
}
