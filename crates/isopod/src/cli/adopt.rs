//! `isopod adopt`: takes over this machine's k3s or kubeadm cluster.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use host::{node_cleanup, run_dir};

use crate::cli::server::preflight;
use crate::server::{manifests, secrets_encryption};
use crate::settings::catalogue::Catalogue;
use crate::settings::{ServerFlags, Settings, catalogue, configuration, k3s};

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

    let server = server_flags(settings, &overrides)?;
    overrides.retain(|name, _| !["data-dir", "run-dir"].contains(&name.as_str()));
    anyhow::ensure!(server.config.is_none(), "isopod adopt writes to /etc/isopod. Unset ISOPOD_CONFIG_FILE");

    let url = flags.server.as_deref().map(membership::discovery::server_url).transpose()?;
    anyhow::ensure!(flags.revert || url.is_some() || flags.token.is_none(), "--token needs --server");
    let config = adopt::Config {
        data_dir: server.data_dir.clone(),
        run_dir: server.run_dir.clone(),
        kubeconfig: server.write_kubeconfig.clone(),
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
fn server_flags(settings: &Settings, flags: &adopt::Flags) -> Result<ServerFlags> {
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

    let flags = Settings::load(input, settings.reader).complete();
    flags.map(|(flags, _)| flags).map_err(|error| {
        let text = error.to_string();
        anyhow::anyhow!("{}", text.trim_start_matches("error: ").split("\n\n").next().unwrap_or_default())
    })
}

struct Host {
    settings: Settings,
    server: ServerFlags,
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
            catalogue::flags_of::<ServerFlags>().iter().any(|flag| flag.get_long() == Some(name)),
            k3s::counterpart(name).unwrap_or_else(|| format!("Isopod has no counterpart of --{name}"))
        );
        Ok(())
    }

    fn check_start(&self, flags: &adopt::Flags) -> Vec<String> {
        let flags = match server_flags(&self.settings, flags) {
            Ok(flags) => flags,
            Err(error) => return vec![format!("{error:#}")],
        };

        let mut problems = preflight::mistakes(&flags);
        let kubeconfig = pki::kubeconfigs::check_replaceable(&flags.write_kubeconfig);
        problems.extend(kubeconfig.err().map(|error| format!("{error:#}")));
        if !flags.disable_agent {
            problems.extend(preflight::check_privileges(&flags).err().map(|error| error.to_string()));
            node::requirements::node(&flags.node_config(), &mut problems);
        }
        problems
    }

    fn kubelet_config(&self, flags: &adopt::Flags) -> Result<kubelet::Config> {
        node::requirements::kubelet_config(&server_flags(&self.settings, flags)?.node_config())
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
        run_dir::server(&self.server.run_dir).is_some()
    }

    fn node_record(&self) -> PathBuf {
        self.server.run_dir.join(run_dir::RECORD)
    }

    fn unmount_below(&self, directories: &[PathBuf]) -> Result<Vec<PathBuf>> {
        node_cleanup::unmount_below(directories)
    }
}
