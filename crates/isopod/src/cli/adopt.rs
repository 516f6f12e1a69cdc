//! `isopod adopt`: takes over this machine's k3s or kubeadm cluster.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use host::{node_cleanup, run_dir};

use crate::cli::server::ServerParts;
use crate::settings::catalogue::Catalogue;
use crate::settings::{Settings, catalogue, configuration, k3s};

#[derive(Debug, clap::Args)]
pub struct Flags {
    /// Go back to the old cluster, with the volumes' present files and without later changes of objects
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

    fn kubelet_config(&self, flags: &adopt::Flags) -> Result<kubelet::Config> {
        node::requirements::kubelet_config(&server_with(&self.settings, flags)?.node())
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
