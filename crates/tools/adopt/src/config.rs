//! What the caller supplies.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Result;
use cri::Cri;
use cri::api::Container;
use k8s_openapi::api::core::v1::Pod;
use serde::{Deserialize, Serialize};

use crate::settings::Flags;

pub struct Config {
    pub data_dir: PathBuf,
    pub run_dir: PathBuf,
    /// Where Isopod writes the administrator's kubeconfig.
    pub kubeconfig: PathBuf,
    pub consent: terminal::Consent,
    /// For a machine that follows the first server.
    pub join: Option<Join>,
    /// Flags of Isopod that replace the translated ones.
    pub overrides: Flags,
    /// Settings to leave behind, and refusals to accept, by name.
    pub ignored: Vec<String>,
    /// How long the workloads may take to become ready.
    pub timeout: Duration,
}

impl Config {
    /// Holds the journal, and what was moved out of the way.
    pub(crate) fn work_dir(&self) -> PathBuf {
        work_dir(&self.data_dir)
    }
}

pub fn work_dir(data_dir: &Path) -> PathBuf {
    data_dir.join("adoption")
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Join {
    pub server: String,
    pub token: String,
}

/// Chooses pods: it returns true for the UID of each chosen pod.
pub type PodFilter<'a> = &'a dyn Fn(&str) -> bool;

/// Says which pods a kubelet with certain settings could not start.
pub trait KubeletSettings {
    /// Why the kubelet would refuse the pod's sysctls. `None` if it allows them all.
    fn sysctl_refusal(&self, pod: &Pod) -> Option<String>;

    /// True if the kubelet would start its own containerd, and that containerd would have no such runtime handler.
    fn lacks_handler(&self, handler: &str) -> bool;
}

/// What only the binary knows: its flags, its processes and its kubelet.
#[async_trait::async_trait(?Send)]
pub trait Host {
    /// Reads a file of flags with its drop-ins. k3s and Isopod share the format. A repeated key has its last value.
    fn read_flags(&self, file: &Path) -> Result<Flags>;

    /// Fails, with advice, unless `isopod server` has a flag of this name.
    fn check_flag_name(&self, name: &str) -> Result<()>;

    /// What would keep Isopod from starting with these flags once the old cluster has freed its ports.
    fn check_start(&self, flags: &Flags) -> Vec<String>;

    /// The settings of the kubelet that these flags would start.
    fn kubelet_settings(&self, flags: &Flags) -> Result<Box<dyn KubeletSettings>>;

    /// The CRI endpoint of the containerd that Isopod's kubelet starts with these directories.
    fn runtime_endpoint(&self, data_dir: &Path, run_dir: &Path) -> String;

    /// Stops the chosen pods' `containers` as a kubelet would, with their preStop hooks and grace periods, by rising
    /// priority. Prints a line for each stopped pod and each failure; only a failure to list the pods is an error.
    async fn drain(&self, cri: Cri, containers: Vec<Container>, chosen: PodFilter<'_>) -> Result<()>;

    /// Kills and removes the chosen pods of the runtime at `endpoint`. Only a failure to list the pods is an error.
    async fn end_pods(&self, endpoint: &str, chosen: PodFilter<'_>) -> Result<()>;

    /// The objects of a file, as the server reads them from its manifests directory.
    fn read_manifest(&self, file: &Path) -> Result<Vec<serde_json::Value>>;

    /// The text of [`pki::SECRETS_ENCRYPTION`] with a new key.
    fn new_secrets_key(&self) -> String;

    /// Whether a unit of systemd can run this program with these directories.
    async fn has_unit(&self) -> bool;

    /// Whether a server or an agent runs.
    fn is_running(&self) -> bool;

    /// A file that exists from the start of a node until `isopod down`.
    fn node_record(&self) -> PathBuf;

    /// Unmounts everything below the directories. Returns the mounts that remain.
    fn unmount_below(&self, directories: &[PathBuf]) -> Result<Vec<PathBuf>>;
}
