//! What snapshots need to know of their server.

use std::path::{Path, PathBuf};

use membership::Settings;

use crate::flags::SnapshotFlags;

#[derive(Clone)]
pub struct Config {
    pub flags: SnapshotFlags,
    pub data_dir: PathBuf,
    /// The administrator's kubeconfig, with which `--etcd-s3-config-secret` is read.
    pub kubeconfig: PathBuf,
    /// Isopod's version.
    pub version: String,
    /// Whether that version is on trial, and an earlier one may have to read what it uploads.
    pub is_on_trial: bool,
    /// `--token`, which may open a sealed snapshot.
    pub token: Option<String>,
    pub token_file: Option<PathBuf>,
    pub backup_password_file: Option<PathBuf>,

    pub node_name: String,
    /// Whether the node name is configured, rather than taken from the host name.
    pub has_node_name_flag: bool,
    /// The additional names and addresses in the API server's certificate.
    pub tls_san: Vec<String>,
    pub is_replicated: bool,
    pub has_external_datastore: bool,
    pub encryption_provider_config: Option<PathBuf>,
    /// The flags that are immutable once the cluster exists.
    pub fixed_flags: Settings,
    /// The flags that can change, but must be the same on all servers.
    pub shared_flags: Settings,

    /// Fails if a server would refuse the flags that a snapshot has saved.
    pub check_flags: fn(&Settings) -> anyhow::Result<()>,
    /// Returns the EncryptionConfiguration for the keys that Isopod manages in a data directory.
    pub managed_encryption: fn(&Path) -> anyhow::Result<Vec<u8>>,
}

impl Config {
    /// The directory that holds this server's snapshots.
    pub fn directory(&self) -> PathBuf {
        self.flags.directory(&self.data_dir)
    }

    pub(crate) fn pki_dir(&self) -> PathBuf {
        self.data_dir.join("pki")
    }
}
