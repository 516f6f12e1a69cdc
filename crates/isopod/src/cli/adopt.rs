//! `isopod adopt`: takes over this machine's k3s or kubeadm cluster.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use clap::FromArgMatches;

use crate::cli::{arguments, token};
use crate::host::output::print_line;
use crate::host::{node_cleanup, requirements, run_dir, unit};
use crate::server::preflight;
use crate::settings::{ServerFlags, configuration, k3s};

#[derive(Debug, clap::Args)]
pub struct Flags {
    /// Print what was found, what will change and what cannot be taken over; with --revert, what would be lost
    #[arg(long)]
    dry_run: bool,
    /// Go back to the old cluster, with the volumes' present files and without later changes of objects
    #[arg(long, conflicts_with_all = ["server", "set", "ignore"])]
    revert: bool,
    /// Do not ask
    #[arg(short, long)]
    yes: bool,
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
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = token::lifetime)]
    timeout: Duration,
    /// Isopod's directory for persistent state [default: as for isopod up]
    #[arg(long)]
    data_dir: Option<String>,
    /// Isopod's directory for sockets and PID files [default: as for isopod up]
    #[arg(long)]
    run_dir: Option<String>,
}

pub async fn run(flags: Flags, mut definition: clap::Command) -> Result<()> {
    definition.build();
    let mut overrides = adopt::Flags::new();
    for word in &flags.set {
        let (name, value) =
            word.split_once('=').with_context(|| format!("--set {word}: expected FLAG=VALUE"))?;
        let values = overrides.entry(name.trim_start_matches('-').to_owned()).or_default();
        values.extend((!value.is_empty()).then(|| value.to_owned()));
    }

    let mut place = overrides.clone();
    for (name, value) in [("data-dir", flags.data_dir), ("run-dir", flags.run_dir)] {
        place.extend(value.map(|value| (name.to_owned(), vec![value])));
        overrides.remove(name);
    }
    let server = server_flags(&definition, &place)?;
    anyhow::ensure!(server.config.is_none(), "isopod adopt writes to /etc/isopod. Unset ISOPOD_CONFIG_FILE");

    let url = flags.server.as_deref().map(membership::discovery::server_url).transpose()?;
    anyhow::ensure!(flags.revert || url.is_some() || flags.token.is_none(), "--token needs --server");
    let config = adopt::Config {
        data_dir: server.data_dir.clone(),
        run_dir: server.run_dir.clone(),
        kubeconfig: server.write_kubeconfig.clone(),
        dry_run: flags.dry_run,
        yes: flags.yes,
        join: url.zip(flags.token).map(|(server, token)| adopt::Join { server, token }),
        overrides,
        ignored: flags.ignore,
        timeout: flags.timeout,
    };

    let host = Host { definition, server };
    if flags.revert { adopt::revert(&config, &host).await } else { adopt::adopt(&config, &host).await }
}

/// What `isopod up` would make of these flags and of Isopod's configuration.
fn server_flags(definition: &clap::Command, flags: &adopt::Flags) -> Result<ServerFlags> {
    let mut line = vec![OsString::from("isopod"), "up".into()];
    for (name, values) in flags {
        line.extend(values.iter().map(|value| format!("--{name}={value}").into()));
    }

    let matches = definition.clone().try_get_matches_from(arguments::complete(definition, line)?);
    let matches = matches.map_err(|error| anyhow!("{}", arguments::explain(error).root_cause()))?;
    Ok(ServerFlags::from_arg_matches(matches.subcommand_matches("up").context("no subcommand")?)?)
}

struct Host {
    definition: clap::Command,
    server: ServerFlags,
}

#[async_trait::async_trait(?Send)]
impl adopt::Host for Host {
    fn print(&self, text: &str) {
        print_line!("{text}");
    }

    fn confirm(&self, question: &str) -> Result<bool> {
        eprint!("{question} [y/N] ");
        let mut answer = String::new();
        std::io::stdin().read_line(&mut answer).context("read the answer")?;
        Ok(matches!(answer.trim().to_lowercase().as_str(), "y" | "yes"))
    }

    fn read_flags(&self, file: &Path) -> Result<adopt::Flags> {
        Ok(configuration::read(file, false)?
            .into_iter()
            .map(|setting| (setting.flag, setting.values))
            .collect())
    }

    fn check_flag_name(&self, name: &str) -> Result<()> {
        let mut known =
            self.definition.find_subcommand("up").into_iter().flat_map(clap::Command::get_arguments);
        anyhow::ensure!(
            known.any(|flag| flag.get_long() == Some(name)),
            k3s::counterpart(name).unwrap_or_else(|| format!("Isopod has no counterpart of --{name}"))
        );
        Ok(())
    }

    fn check_start(&self, flags: &adopt::Flags) -> Vec<String> {
        let flags = match server_flags(&self.definition, flags) {
            Ok(flags) => flags,
            Err(error) => return vec![format!("{error:#}")],
        };

        let mut problems = preflight::mistakes(&flags);
        let kubeconfig = pki::kubeconfigs::check_replaceable(&flags.write_kubeconfig);
        problems.extend(kubeconfig.err().map(|error| format!("{error:#}")));
        if !flags.disable_agent {
            requirements::node(&flags, &mut problems);
        }
        problems
    }

    async fn has_unit(&self) -> bool {
        unit::serves(&self.server).await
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
