//! `isopod adopt`: takes over this machine's k3s or kubeadm cluster.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use cri::Cri;
use cri::api::Container;
use host::{node_cleanup, run_dir};
use k8s_openapi::api::core::v1::Pod;
use kubelet::runtime::drain::{Progress, drain_containers};

use crate::cli::server::ServerParts;
use crate::settings::catalogue::Catalogue;
use crate::settings::{Settings, catalogue, configuration, k3s};

#[derive(Debug, clap::Args)]
pub struct Flags {
    /// Undo the adoption: return to the old cluster, with the volumes' present files and without later changes of objects
    #[arg(long, conflicts_with_all = ["server", "set", "ignore"])]
    revert: bool,
    #[command(flatten)]
    consent: terminal::Consent,
    /// On a further machine: the first server, as its isopod adopt prints it
    #[arg(long, value_name = "URL", requires = "token")]
    server: Option<String>,
    /// On a further machine: the token that the first server prints
    #[arg(long, env = "ISOPOD_TOKEN", hide_env_values = true)]
    token: Option<String>,
    /// Set a flag of isopod server; adds to disable, tls-san and the components' flags. May be repeated
    #[arg(long, value_name = "FLAG=VALUE")]
    set: Vec<String>,
    /// Leave a setting of the old cluster behind, or accept a refusal that names this
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    ignore: Vec<String>,
    /// How long the workloads may take to become ready again
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = terminal::duration::parse)]
    timeout: Duration,
}

pub async fn run(flags: Flags, settings: &Settings) -> Result<()> {
    let mut overrides = adopt::Flags::new();
    for word in &flags.set {
        let (name, value) =
            word.split_once('=').with_context(|| format!("--set {word}: expected FLAG=VALUE"))?;
        let values = overrides.entry(name.trim_start_matches('-').to_owned()).or_default();
        values.extend((!value.is_empty()).then(|| value.to_owned()));
    }

    let server = server_with(settings, &overrides)?;
    overrides.retain(|name, _| !["data-dir", "run-dir"].contains(&name.as_str()));
    anyhow::ensure!(
        server.config_file().is_none(),
        "isopod adopt writes to /etc/isopod. Unset ISOPOD_CONFIG_FILE"
    );

    let url = flags.server.as_deref().map(membership::discovery::server_url).transpose()?;
    anyhow::ensure!(flags.revert || url.is_some() || flags.token.is_none(), "--token needs --server");
    let paths = server.paths();
    let config = adopt::Config {
        data_dir: paths.data_dir,
        run_dir: paths.run_dir,
        kubeconfig: paths.kubeconfig,
        consent: flags.consent,
        join: url.zip(flags.token).map(|(server, token)| adopt::Join { server, token }),
        overrides,
        ignored: flags.ignore,
        timeout: flags.timeout,
    };

    let host = Host { settings: settings.clone(), server };
    if flags.revert { adopt::revert(&config, &host).await } else { adopt::adopt(&config, &host).await }
}

/// What `isopod up` would make of these flags and of Isopod's configuration.
fn server_with(settings: &Settings, flags: &adopt::Flags) -> Result<ServerParts> {
    let catalogue = Catalogue::new();
    let mut input = settings.input.clone();
    // This variable holds the token of `adopt` itself.
    input.variables.remove("token");
    for (name, values) in flags {
        let known = catalogue
            .normalize(name, values)
            .filter(|_| !catalogue::NOT_FOR_SERVERS.contains(&name.as_str()));
        let (name, values) = known.with_context(|| format!("isopod server has no flag --{name}"))?;
        input.command_line.entry(name).or_insert(values);
    }

    ServerParts::of_start(&Settings::load(input, settings.reader)).map_err(|error| {
        let text = error.to_string();
        anyhow::anyhow!("{}", text.trim_start_matches("error: ").split("\n\n").next().unwrap_or_default())
    })
}

struct Host {
    settings: Settings,
    server: ServerParts,
}

/// The configuration of the kubelet that would run after the adoption.
struct KubeletSettings(kubelet::Config);

impl adopt::KubeletSettings for KubeletSettings {
    fn sysctl_refusal(&self, pod: &Pod) -> Option<String> {
        kubelet::sysctl_refusal(pod, &self.0.allowed_unsafe_sysctls)
    }

    fn lacks_handler(&self, handler: &str) -> bool {
        self.0.container_runtime_endpoint.is_none() && !self.0.containerd.has_handler(handler)
    }
}

#[async_trait::async_trait(?Send)]
impl adopt::Host for Host {
    fn read_flags(&self, file: &Path) -> Result<adopt::Flags> {
        Ok(configuration::read_like_k3s(file)?
            .into_iter()
            .map(|setting| (setting.flag, setting.values))
            .collect())
    }

    fn check_flag_name(&self, name: &str) -> Result<()> {
        anyhow::ensure!(
            catalogue::server_flags().iter().any(|flag| flag.get_long() == Some(name)),
            k3s::counterpart(name).unwrap_or_else(|| format!("Isopod has no counterpart of --{name}"))
        );
        Ok(())
    }

    fn check_start(&self, flags: &adopt::Flags) -> Vec<String> {
        match server_with(&self.settings, flags) {
            Ok(server) => server.problems_of_takeover(),
            Err(error) => vec![format!("{error:#}")],
        }
    }

    fn kubelet_settings(&self, flags: &adopt::Flags) -> Result<Box<dyn adopt::KubeletSettings>> {
        let config = node::requirements::kubelet_config(&server_with(&self.settings, flags)?.node())?;
        Ok(Box::new(KubeletSettings(config)))
    }

    fn runtime_endpoint(&self, data_dir: &Path, run_dir: &Path) -> String {
        kubelet::Config::new("", data_dir, run_dir).containerd.endpoint()
    }

    async fn drain(&self, cri: Cri, containers: Vec<Container>, chosen: adopt::PodFilter<'_>) -> Result<()> {
        let report = |progress| match progress {
            Progress::Stopping { pods, seconds } => tracing::debug!(pods, seconds, "stopping pods"),
            Progress::Stopped { pod } => terminal::print_line!("  stopped {pod}"),
            Progress::Failed { pod, why } => terminal::print_line!("  pod {pod}: {why}"),
        };
        Ok(drain_containers(cri, containers, chosen, report).await?)
    }

    async fn end_pods(&self, endpoint: &str, chosen: adopt::PodFilter<'_>) -> Result<()> {
        Ok(kubelet::runtime::end_pods(endpoint, chosen).await?)
    }

    fn read_manifest(&self, file: &Path) -> Result<Vec<serde_json::Value>> {
        manifests::read_file(file)
    }

    fn new_secrets_key(&self) -> String {
        secrets_encryption::file_with_new_key()
    }

    async fn has_unit(&self) -> bool {
        self.server.has_unit().await
    }

    fn is_running(&self) -> bool {
        run_dir::server(&self.server.paths().run_dir).is_some()
    }

    fn node_record(&self) -> PathBuf {
        self.server.paths().run_dir.join(run_dir::RECORD)
    }

    fn unmount_below(&self, directories: &[PathBuf]) -> Result<Vec<PathBuf>> {
        node_cleanup::unmount_below(directories)
    }
}

#[cfg(test)]
mod tests {
    use adopt::KubeletSettings as _;
    use serde_json::json;

    use super::*;

    #[test]
    fn the_kubelets_configuration_decides_on_sysctls_and_runtimes() {
        let mut config = kubelet::Config::new("", "/data", "/run");
        config.allowed_unsafe_sysctls = vec!["net.ipv4.*".into()];
        let settings = KubeletSettings(config);

        for (sysctl, is_refused) in [("net.ipv4.ip_forward", false), ("net.core.somaxconn", true)] {
            let pod = json!({"spec": {"containers": [],
                "securityContext": {"sysctls": [{"name": sysctl, "value": "1"}]}}});
            let refusal = settings.sysctl_refusal(&apimachinery::object::typed(&pod).unwrap());
            assert_eq!(refusal.map(|why| why.contains(sysctl)), is_refused.then_some(true), "{sysctl}");
        }
        assert_eq!(["runc", "spin"].map(|handler| settings.lacks_handler(handler)), [false, true]);
    }
}
