//! Stand-ins for the binary and the machine.

use std::path::{Path, PathBuf};

use anyhow::{Result, bail, ensure};
use cri::Cri;
use cri::api::Container;

use crate::config::{Host, KubeletSettings, PodFilter};
use crate::files;
use crate::settings::Flags;

/// A directory with these files, in which `ROOT` stands for its path.
pub fn machine(contents: &[(&str, &str)]) -> tempfile::TempDir {
    let root = tempfile::tempdir().unwrap();
    for (name, text) in contents {
        files::write(&root.path().join(name), text.replace("ROOT", root.path().to_str().unwrap()), 0o600)
            .unwrap();
    }
    root
}

pub struct TestHost;

#[async_trait::async_trait(?Send)]
impl Host for TestHost {
    fn read_flags(&self, file: &Path) -> Result<Flags> {
        Ok(if file.exists() { apimachinery::object::typed(&files::read_yaml(file)?)? } else { Flags::new() })
    }

    fn check_flag_name(&self, name: &str) -> Result<()> {
        ensure!(["node-name", "cluster-domain", "flannel-backend"].contains(&name), "no flag {name}");
        Ok(())
    }

    fn check_start(&self, _: &Flags) -> Vec<String> {
        Vec::new()
    }

    fn kubelet_settings(&self, _: &Flags) -> Result<Box<dyn KubeletSettings>> {
        bail!("this host has no kubelet")
    }

    fn runtime_endpoint(&self, _: &Path, run_dir: &Path) -> String {
        format!("unix://{}", run_dir.join("containerd.sock").display())
    }

    async fn drain(&self, _: Cri, _: Vec<Container>, _: PodFilter<'_>) -> Result<()> {
        bail!("this host has no kubelet")
    }

    async fn end_pods(&self, _: &str, _: PodFilter<'_>) -> Result<()> {
        bail!("this host has no kubelet")
    }

    fn read_manifest(&self, file: &Path) -> Result<Vec<serde_json::Value>> {
        Ok(vec![files::read_yaml(file)?])
    }

    fn new_secrets_key(&self) -> String {
        String::new()
    }

    async fn has_unit(&self) -> bool {
        false
    }

    fn is_running(&self) -> bool {
        false
    }

    fn node_record(&self) -> PathBuf {
        PathBuf::new()
    }

    fn unmount_below(&self, _: &[PathBuf]) -> Result<Vec<PathBuf>> {
        Ok(Vec::new())
    }
}
