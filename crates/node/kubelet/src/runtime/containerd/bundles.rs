//! Reads containerd's bundles, the directories of running sandboxes and containers.

use std::fs;
use std::path::PathBuf;

use super::Containerd;

impl Containerd {
    fn bundles(&self) -> PathBuf {
        self.state.join("state/io.containerd.runtime.v2.task/k8s.io")
    }

    /// The OCI runtime of a sandbox or container, as Isopod's shim and containerd's record it.
    pub(crate) fn runtime_of(&self, id: &str) -> Option<String> {
        let program = fs::read_to_string(self.bundles().join(id).join("runtime")).ok()?;
        Some(if program.is_empty() { "runc".into() } else { program })
    }
}
