//! The flags for Isopod's own containerd.

use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use kubelet::runtime::containerd::{Additions, Shim};

pub const DROP_INS: &str = "/etc/isopod/containerd.d";
pub const REGISTRIES: &str = "/etc/isopod/registries.yaml";

#[derive(Clone, Debug, Default, clap::Args)]
pub struct RuntimeFlags {
    /// Runtime of pods without a RuntimeClass: runc, crun, nvidia, gvisor, kata, or one of a drop-in file [default: runc]
    #[arg(long, value_name = "NAME")]
    default_runtime: Option<String>,
    /// Shim of new pods on runc and crun; containerd's is also used if Isopod's fails a trial [default: isopod]
    #[arg(long, value_name = "NAME", value_parser = ["isopod", "containerd"])]
    container_shim: Option<String>,
    /// Directory of *.toml files that are merged into containerd's configuration [default: /etc/isopod/containerd.d]
    #[arg(long, value_name = "DIR")]
    containerd_config_dir: Option<PathBuf>,
    /// Mirrors, logins and TLS settings of image registries, in k3s' format [default: /etc/isopod/registries.yaml]
    #[arg(long, value_name = "FILE")]
    private_registry: Option<PathBuf>,
}

impl RuntimeFlags {
    /// Gives the kubelet's containerd these settings, and its node the labels of its runtimes.
    pub fn apply(&self, config: &mut kubelet::Config) -> Result<()> {
        // The default files are optional.
        let usual = |path: &'static str| Some(Path::new(path)).filter(|path| path.exists());
        let drop_ins = self.containerd_config_dir.as_deref().or(usual(DROP_INS));
        let registries = self.private_registry.as_deref().or(usual(REGISTRIES));
        if config.container_runtime_endpoint.is_some() {
            let given = self.words();
            ensure!(
                given.is_empty(),
                "{} cannot be used with --container-runtime-endpoint: configure that runtime itself",
                given.join(" ")
            );
            for path in drop_ins.into_iter().chain(registries) {
                tracing::warn!(
                    "ignoring the file {}: it configures Isopod's own containerd, but --container-runtime-endpoint is set",
                    path.display()
                );
            }
            return Ok(());
        }
        if self.container_shim.as_deref() == Some("containerd") {
            config.containerd.shim = Shim::Containerd;
        }
        config.containerd.additions = Additions::read(self.default_runtime.as_deref(), drop_ins, registries)?;
        // The default directory may be created later.
        config.containerd.additions.drop_in_dir.get_or_insert_with(|| DROP_INS.into());
        config
            .labels
            .extend(config.containerd.runtimes().iter().map(|runtime| (runtime.label(), "true".to_owned())));
        Ok(())
    }

    /// The flags as a command line.
    pub fn words(&self) -> Vec<String> {
        let words = [
            self.default_runtime.as_ref().map(|name| format!("--default-runtime={name}")),
            self.container_shim.as_ref().map(|name| format!("--container-shim={name}")),
            self.containerd_config_dir
                .as_ref()
                .map(|path| format!("--containerd-config-dir={}", path.display())),
            self.private_registry.as_ref().map(|path| format!("--private-registry={}", path.display())),
        ];
        words.into_iter().flatten().collect()
    }
}
