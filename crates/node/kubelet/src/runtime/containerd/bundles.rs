//! Reads containerd's bundles, the directories of running sandboxes and containers.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;

use serde_json::Value;

use super::{Containerd, crun};

impl Containerd {
    fn bundles(&self) -> PathBuf {
        self.state.join("state/io.containerd.runtime.v2.task/k8s.io")
    }

    /// The OCI runtime of a sandbox or container, as Isopod's shim and containerd's record it.
    pub(crate) fn runtime_of(&self, id: &str) -> Option<String> {
        let program = fs::read_to_string(self.bundles().join(id).join("runtime")).ok()?;
        Some(if program.is_empty() { "runc".into() } else { program })
    }

    pub(crate) fn runs_on_crun(&self, id: &str) -> bool {
        self.runtime_of(id).is_some_and(|program| crun::is_crun(&program))
    }

    /// The pods, as `namespace/name`, with a container on crun that may not gain privileges.
    pub(super) fn hardened_pods_on_crun(&self) -> BTreeSet<String> {
        let hardened_pod = |bundle: fs::DirEntry| {
            let spec: Value =
                serde_json::from_slice(&fs::read(bundle.path().join("config.json")).ok()?).ok()?;
            let annotation = |name: &str| spec["annotations"][format!("io.kubernetes.cri.{name}")].as_str();
            let pod = format!("{}/{}", annotation("sandbox-namespace")?, annotation("sandbox-name")?);
            (annotation("container-type")? == "container" && spec["process"]["noNewPrivileges"] == true)
                .then_some(pod)
        };

        let bundles = fs::read_dir(self.bundles()).into_iter().flatten().flatten();
        bundles
            .filter(|bundle| self.runs_on_crun(&bundle.file_name().to_string_lossy()))
            .filter_map(hardened_pod)
            .collect()
    }
}
