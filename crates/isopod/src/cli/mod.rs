//! The command line: one binary, a command for the whole cluster and one for each component.

mod adopt;
mod api_connection;
mod arguments;
mod backup;
mod certificates;
mod component_line;
mod component_version;
mod components;
mod compose;
mod connect;
mod console;
mod down;
mod envtest;
#[cfg(test)]
mod flag_reference;
mod helm_charts;
mod help;
mod history;
mod images;
mod kubeconfig;
mod kubectl_version;
mod kubelet_certificates;
mod local_cluster;
mod log_level;
mod node_check;
mod policy;
mod private_ca;
mod published_ports;
mod rehearsal;
mod rejoin;
mod report;
mod secrets_encrypt;
mod selection;
mod servers;
mod shared_registries;
mod snapshot;
mod status;
mod token;
mod tools;
mod trash;
mod undo;
mod up;
mod why;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::PathBuf;

use clap::{ArgAction, ArgMatches, CommandFactory, FromArgMatches, Parser, Subcommand};

use crate::host::isolation::Relay;
use crate::host::output::print_line;
use crate::settings::{FlagValues, Place, ServerFlags, secret_flags};

/// Kubernetes in one small binary.
///
/// `isopod up` starts a cluster on this machine and returns when its node is Ready; `isopod down` ends it again.
/// Everything in between is kubectl with the kubeconfig that `up` names.
#[derive(Debug, Parser)]
#[command(name = "isopod", version, max_term_width = 110)]
pub struct Cli {
    /// Log level (error, warn, info or debug), also by component: info,scheduler=debug
    #[arg(long, global = true, default_value = "info", env = "ISOPOD_LOG")]
    pub log_level: logging::Filter,
    #[command(subcommand)]
    pub command: Command,
}

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Start a cluster in the background and wait until its node is Ready
    Up(Box<ServerFlags>),
    /// Stop the cluster on this machine: server, pods, container runtime and network
    Down {
        #[command(flatten)]
        flags: Box<ServerFlags>,
        #[command(flatten)]
        options: down::Options,
    },
    /// Take over this machine's k3s or kubeadm cluster, or give it back
    ///
    /// Checks everything, prints a plan and asks. Containers restart once. After an interruption, run it again.
    Adopt(Box<adopt::Flags>),
    /// Show the status of the cluster
    Status(Box<ServerFlags>),
    /// Explain why an object, a URL or a connection does not work
    ///
    /// Follows the chain to its first broken link, with your own credentials. The exit code is 0 if nothing is broken, 1
    /// if something is, 2 if there is no answer, 3 if it is not known, and 4 if it is still under way.
    Why(why::Flags),
    /// Run the control plane and a node in the foreground
    Server {
        #[command(flatten)]
        flags: Box<ServerFlags>,
        #[command(subcommand)]
        command: Option<servers::ServerCommand>,
    },
    /// Run a worker node that joins a server on another machine
    Agent(Box<crate::agent::AgentFlags>),
    /// Manage join tokens
    Token {
        #[command(flatten)]
        flags: token::Flags,
        #[command(subcommand)]
        command: token::Command,
    },
    /// Check, rotate or revoke certificates and keys
    Certificates {
        #[command(flatten)]
        place: Place,
        #[command(subcommand)]
        command: certificates::Command,
    },
    /// Print the CA of the sites with private names, for browsers to trust
    PrivateCa(connect::Target),
    /// Encrypt secrets in the store, and rotate their key
    SecretsEncrypt {
        #[command(flatten)]
        place: Place,
        #[command(subcommand)]
        command: crate::server::secrets_encryption::Command,
    },
    /// Import, list or remove the container images of this machine's nodes
    Images {
        #[command(flatten)]
        flags: Box<ServerFlags>,
        #[command(subcommand)]
        command: images::Command,
    },
    /// Save, list, verify, delete or restore snapshots of the cluster state
    #[command(alias = "etcd-snapshot")]
    Snapshot {
        #[command(flatten)]
        flags: Box<ServerFlags>,
        #[command(subcommand)]
        command: snapshot::Command,
    },
    /// Create, list, verify or restore backups of the cluster with its volumes
    Backup {
        #[command(flatten)]
        flags: Box<ServerFlags>,
        #[command(subcommand)]
        command: backup::Command,
    },
    /// Move volumes between nodes
    Volume {
        #[command(flatten)]
        flags: Box<ServerFlags>,
        #[command(subcommand)]
        command: backup::VolumeCommand,
    },
    /// Check the configuration of a server or an agent
    Config {
        #[command(flatten)]
        flags: Box<ServerFlags>,
        #[command(subcommand)]
        command: ConfigCommand,
    },
    /// Print the server log
    Logs {
        #[command(flatten)]
        place: Place,
        /// Keep printing new log lines
        #[arg(short, long)]
        follow: bool,
        /// Number of recent lines to print [default: all]
        #[arg(short = 'n', long)]
        tail: Option<u64>,
    },
    /// Print or change the log filter of the running server or agent
    LogLevel(log_level::Flags),
    /// Write an archive for a bug report, without secrets
    Report(report::Flags),
    /// Print the administrator's kubeconfig or add it to yours; issue, list and revoke those of colleagues
    Kubeconfig {
        #[command(flatten)]
        place: Place,
        #[command(flatten)]
        flags: kubeconfig::Flags,
    },
    /// Run the installed kubectl on this cluster
    Kubectl(Tool),
    /// Run the installed ctr on this node's containerd
    Ctr(Tool),
    /// Run the installed crictl on this node's runtime
    Crictl(Tool),
    /// Open a read-only page with a map of the cluster, its problems, history, logs and usage
    Console(console::Flags),
    /// List who changed what and when, with events, restarts and node conditions; or print an object as it was
    History(Box<history::Flags>),
    /// List, erase or restore the deleted volumes that the nodes still keep
    Trash(trash::Flags),
    /// Bring back a deleted namespace or object with its volumes' files, or revert an object's last change
    Undo(Box<undo::Flags>),
    /// Add k3s' kinds HelmChart and HelmChartConfig to the cluster
    EnableHelmCharts(connect::Target),
    /// Run a Compose project
    Compose(Box<compose::Flags>),
    /// Inspect network policies
    Policy {
        #[command(subcommand)]
        command: policy::PolicyCommand,
    },
    #[command(flatten)]
    Component(components::Component),
    /// Print a directory for KUBEBUILDER_ASSETS, with which controller-runtime's envtest runs Isopod
    Envtest(envtest::Flags),
    /// Write manual pages into a directory
    #[command(hide = true)]
    Manual { directory: PathBuf },
    /// Print the versions of Isopod and of Kubernetes
    Version,
    /// Print a completion script for a shell
    Completions { shell: clap_complete::Shell },
}

impl Command {
    /// Whether the command starts a kubelet, in this process or in another.
    pub fn starts_node(&self) -> bool {
        matches!(
            self,
            Command::Up(_)
                | Command::Server { .. }
                | Command::Agent(_)
                | Command::Component(components::Component::Kubelet { .. })
        )
    }
}

/// A program of others, with its own arguments.
#[derive(Debug, clap::Args)]
#[command(disable_help_flag = true)]
pub struct Tool {
    #[command(flatten)]
    pub place: Place,
    /// Arguments passed to the program
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "ARGUMENT")]
    pub arguments: Vec<OsString>,
}

#[derive(Debug, Subcommand)]
pub enum ConfigCommand {
    /// Check the flags that a start would get, and the files that they name; the server may be running
    Check,
}

/// A parsed command line.
pub struct Invocation {
    pub cli: Cli,
    pub flag_values: FlagValues,
    /// The flags that the user set, on the command line or by variables, and their values.
    pub given: BTreeMap<String, Vec<String>>,
    /// The user's arguments after the subcommand.
    pub arguments: Vec<OsString>,
}

impl Invocation {
    /// Keeps a command for a rehearsal away from the live cluster. Must be called before any other thread is started.
    /// Returns the relay to this process if it is a rehearsal's server.
    pub fn confine_rehearsal(&mut self) -> anyhow::Result<Option<Relay>> {
        use rehearsal::is_marked;

        match &mut self.cli.command {
            Command::Server { flags, command } if is_marked(&flags.data_dir) => {
                return match command {
                    None => rehearsal::isolate_server(flags).map(Some),
                    Some(_) => rehearsal::refuse("managing servers", &flags.data_dir),
                };
            }
            Command::Agent(flags) if is_marked(&flags.data_dir) => {
                return rehearsal::refuse("isopod agent", &flags.data_dir);
            }
            Command::Up(flags) if is_marked(&flags.data_dir) => rehearsal::prepare_start(flags)?,
            Command::Down { flags, .. } if is_marked(&flags.data_dir) => rehearsal::prepare_stop(flags)?,
            Command::Snapshot { flags, command }
                if command.changes_snapshots() && is_marked(&flags.data_dir) =>
            {
                rehearsal::restrict(flags);
            }
            _ => {}
        }
        Ok(None)
    }

    /// Commands that start a server pass it the token and the keys for S3 in variables, which it does not pass on.
    ///
    /// # Safety
    /// No other thread may run.
    pub unsafe fn hide_secrets_from_children(&mut self) {
        match self.cli.command {
            Command::Up(_) | Command::Server { command: Some(_), .. } => {
                for (name, value) in secret_flags::take(&mut self.arguments) {
                    // SAFETY: by the caller's promise.
                    unsafe { std::env::set_var(name, value) };
                }
            }
            _ => {
                for name in secret_flags::variables() {
                    // SAFETY: as above.
                    unsafe { std::env::remove_var(name) };
                }
            }
        }
    }
}

/// The clap command definition, with its help layout.
pub fn definition() -> clap::Command {
    let mut definition = Cli::command();
    // Upstream's flag names are too long for help text on the same line.
    for name in ["up", "server", "agent", "kube-apiserver", "etcd"] {
        definition = definition.mut_subcommand(name, |command| command.next_line_help(true));
    }
    // These flags are accepted before and after the subcommand.
    for name in [
        "images",
        "snapshot",
        "backup",
        "volume",
        "server",
        "config",
        "token",
        "certificates",
        "secrets-encrypt",
    ] {
        definition = definition.mut_subcommand(name, |command| command.mut_args(|flag| flag.global(true)));
    }
    definition = component_line::extend_command(definition);
    // The last value of a repeated flag wins, as upstream: installers append the user's flags to their own.
    let definition = component_version::extend_command(arguments::extend_command(definition));
    help::hide_server_flags(definition).args_override_self(true)
}

/// Parses this process's command line. Exits if it is invalid or only requests the version.
pub fn parse() -> anyhow::Result<Invocation> {
    parse_line(std::env::args_os().collect())
}

fn parse_line(written: Vec<OsString>) -> anyhow::Result<Invocation> {
    let mut definition = definition();
    definition.build();
    let written = component_line::normalize(&definition, written);
    let completed = match arguments::complete(&definition, written.clone()) {
        Ok(completed) => completed,
        Err(error) => {
            // Help must work even with a broken configuration.
            definition.clone().try_get_matches_from(&written).unwrap_or_else(|error| error.exit());
            return Err(error);
        }
    };
    let matches = match definition.try_get_matches_from_mut(&completed) {
        Ok(matches) => matches,
        Err(error) => {
            let alone = definition.clone().try_get_matches_from(&written);
            alone.unwrap_or_else(|error| arguments::with_counterpart(error).exit());
            return Err(arguments::explain(error));
        }
    };
    if component_version::handle_flag(&matches)? {
        std::process::exit(0);
    }
    let cli = Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    Ok(Invocation {
        cli,
        flag_values: flag_values(&definition, &matches),
        given: arguments::all_given(&definition, &written, &matches),
        arguments: arguments::after_command(&definition, &written),
    })
}

fn flag_values(definition: &clap::Command, matches: &ArgMatches) -> FlagValues {
    if let Some((name, inner)) = matches.subcommand()
        && let Some(definition) = definition.find_subcommand(name)
    {
        return flag_values(definition, inner);
    }
    let mut flag_values = FlagValues::new();
    for flag in definition.get_arguments() {
        let (Some(name), ArgAction::Set | ArgAction::Append | ArgAction::SetTrue) =
            (flag.get_long(), flag.get_action())
        else {
            continue;
        };
        let values: Vec<_> = matches.get_raw(flag.get_id().as_str()).into_iter().flatten().collect();
        if flag.is_hide_env_values_set() {
            // A secret must not be exposed with the flag values.
            continue;
        }
        let text = values.iter().map(|v| v.to_string_lossy()).collect::<Vec<_>>().join(",");
        let many = matches!(flag.get_action(), ArgAction::Append) || flag.get_value_delimiter().is_some();
        flag_values.insert(name.to_owned(), if many { format!("[{text}]") } else { text });
    }
    flag_values
}

/// Writes the completion script to standard output.
pub fn completions(shell: clap_complete::Shell) {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut definition(), "isopod", &mut script);
    crate::host::output::write(format_args!("{}", String::from_utf8_lossy(&script)));
}

/// Writes a manual page for every command.
pub fn manual(directory: &std::path::Path) -> anyhow::Result<()> {
    std::fs::create_dir_all(directory)?;
    Ok(clap_mangen::generate_to(definition(), directory)?)
}

/// Runs the command, which has also failed if its output was lost.
pub async fn dispatch(invocation: Invocation) -> anyhow::Result<()> {
    Box::pin(run(invocation)).await?;
    crate::host::output::check_written()
}

async fn run(invocation: Invocation) -> anyhow::Result<()> {
    let Invocation { cli, flag_values, given, arguments } = invocation;
    match cli.command {
        Command::Up(flags) => up::run(&flags, &given, &arguments).await,
        Command::Adopt(flags) => Box::pin(adopt::run(*flags, definition())).await,
        Command::Status(flags) => status::run(&flags).await,
        Command::Why(flags) => why::run(flags).await,
        Command::Images { flags, command } => images::run(&flags, command).await,
        Command::Snapshot { flags, command } => snapshot::run(*flags, &command).await,
        Command::Backup { flags, command } => backup::run(*flags, given, command).await,
        Command::Volume { flags, command } => backup::run_volume(*flags, command).await,
        Command::Config { flags, command: ConfigCommand::Check } => {
            crate::server::preflight::check_configuration(&flags)?;
            print_line!("the configuration is valid");
            Ok(())
        }
        Command::Logs { place, follow, tail } => tools::logs(&place, follow, tail),
        Command::LogLevel(flags) => log_level::run(flags).await,
        Command::Report(flags) => report::run(flags).await,
        Command::Kubeconfig { place, flags } => kubeconfig::run(&place, &given, flags).await,
        Command::Kubectl(tool) => tools::kubectl(&tool),
        Command::Ctr(tool) => tools::ctr(&tool),
        Command::Crictl(tool) => tools::crictl(&tool),
        Command::Completions { shell } => {
            completions(shell);
            Ok(())
        }
        Command::EnableHelmCharts(target) => helm_charts::enable(&target).await,
        Command::Envtest(flags) => envtest::run(&flags),
        Command::Manual { directory } => manual(&directory),
        Command::Version => {
            version();
            Ok(())
        }
        Command::Console(flags) => console::run(&flags).await,
        Command::Compose(flags) => compose::run(*flags).await,
        Command::Undo(flags) => undo::run(&flags).await,
        Command::History(flags) => history::run(&flags).await,
        Command::Policy { command } => policy::run(command).await,
        Command::Trash(flags) => trash::run(flags).await,
        Command::Component(component) => components::run(component, flag_values).await,
        Command::Agent(flags) => crate::agent::run(&flags).await,
        Command::SecretsEncrypt { place, command } => {
            secrets_encrypt::run(&selection::checked_data_dir(&place, &given)?, command).await
        }
        Command::Certificates { place, command } => {
            certificates::run(&selection::checked_data_dir(&place, &given)?, &command).await
        }
        Command::PrivateCa(target) => private_ca::run(&target).await,
        Command::Token { flags, command } => token::run(&flags, &given, command).await,
        Command::Server { flags, command: Some(command) } => {
            servers::run(&flags, &command, &given, &arguments).await
        }
        Command::Server { flags, command: None } => {
            Box::pin(crate::server::run(&flags, flag_values, parse_server)).await
        }
        Command::Down { flags, options } => down::run(&flags, &given, options).await,
    }
}

fn parse_server() -> anyhow::Result<(Box<ServerFlags>, FlagValues)> {
    // The secret variables have left the environment since the first parse.
    let line =
        secret_flags::put_back(std::env::args_os().collect(), crate::host::restart::original_variables());
    let Invocation { cli, flag_values, .. } = parse_line(line)?;
    let Command::Server { flags, .. } = cli.command else { anyhow::bail!("expected the server subcommand") };
    Ok((flags, flag_values))
}

fn version() {
    let kubernetes =
        kube_apiserver::discovery::version()["gitVersion"].as_str().unwrap_or_default().to_owned();
    print_line!("isopod      {}", env!("CARGO_PKG_VERSION"));
    print_line!("commit      {}", option_env!("ISOPOD_COMMIT").unwrap_or("unknown (a development build)"));
    print_line!("Kubernetes  {}", kubernetes.split('+').next().unwrap_or_default());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_definition_is_consistent() {
        definition().debug_assert();
    }

    #[test]
    fn images_accepts_flags_before_and_after_the_subcommand() {
        for line in [
            "images --run-dir /r import a.tar",
            "images import --run-dir /r a.tar",
            "images import a.tar --run-dir=/r",
        ] {
            let line = std::iter::once("isopod").chain(line.split(' '));
            let cli = Cli::from_arg_matches(&definition().try_get_matches_from(line).unwrap()).unwrap();
            let Command::Images { flags, command: images::Command::Import { archives } } = cli.command else {
                panic!()
            };
            assert_eq!(flags.run_dir, PathBuf::from("/r"));
            assert_eq!(archives.len(), 1);
        }
    }

    #[test]
    fn arguments_are_passed_through_to_external_tools() {
        for (line, arguments) in [
            ("kubectl get pods -A --run-dir x", "get pods -A --run-dir x"),
            ("kubectl --name blue get pods", "get pods"),
            ("kubectl --help", "--help"),
            ("ctr -n default images list", "-n default images list"),
            ("crictl ps -a", "ps -a"),
        ] {
            let words = std::iter::once("isopod").chain(line.split(' '));
            let cli = Cli::from_arg_matches(&definition().try_get_matches_from(words).unwrap()).unwrap();
            let (Command::Kubectl(tool) | Command::Ctr(tool) | Command::Crictl(tool)) = cli.command else {
                panic!()
            };
            let got: Vec<_> = tool.arguments.iter().map(|a| a.to_string_lossy()).collect();
            assert_eq!(got.join(" "), arguments, "{line}");
        }
    }

    #[test]
    fn booleans_are_written_as_upstream_does() {
        for (line, want) in [
            ("", false),
            ("--disable-agent", true),
            ("--disable-agent=true", true),
            ("--disable-agent=false", false),
        ] {
            let words = ["isopod", "up"].into_iter().chain(line.split_whitespace());
            let cli = Cli::from_arg_matches(&definition().try_get_matches_from(words).unwrap()).unwrap();
            let Command::Up(flags) = cli.command else { panic!() };
            assert_eq!(flags.disable_agent, want, "{line}");
        }
    }

    #[test]
    fn the_last_value_of_a_repeated_flag_wins() {
        for (line, flag, want) in [
            ("kube-scheduler --master=a --master=b", "master", Some("b")),
            ("kube-scheduler --master", "master", None),
            ("kube-scheduler --write-config-to a --write-config-to b", "write_config_to", Some("b")),
            ("kube-controller-manager --master=a --master=b", "master", Some("b")),
            ("kube-controller-manager --master", "master", None),
            ("kubelet --max-pods=1 --max-pods=2", "max_pods", Some("2")),
            ("server --node-name=a --node-name=b", "node_name", Some("b")),
        ] {
            let matches = definition().try_get_matches_from(["isopod"].into_iter().chain(line.split(' ')));
            let matches = matches.unwrap_or_else(|error| panic!("{line}: {error}"));
            let values = matches.subcommand().unwrap().1.get_raw(flag).into_iter().flatten();
            assert_eq!(values.collect::<Vec<_>>(), Vec::from_iter(want), "{line}");
        }
    }

    #[test]
    fn flag_values_have_no_secret() {
        let mut definition = definition();
        let flags =
            ["token", "etcd-s3-access-key", "etcd-s3-secret-key", "etcd-s3-session-token", "etcd-s3-proxy"];
        let line =
            ["isopod", "server"].map(String::from).into_iter().chain(flags.map(|f| format!("--{f}=hidden")));
        let matches = definition.try_get_matches_from_mut(line).unwrap();
        assert!(!flag_values(&definition, &matches).values().any(|value| value == "hidden"));
    }

    #[test]
    fn flag_values_are_found_by_name() {
        let mut definition = definition();
        let line = ["isopod", "server", "--tls-san=a,b", "--tls-san=c", "--disable-agent", "--node-name=n"];
        let matches = definition.try_get_matches_from_mut(line).unwrap();
        let flag_values = flag_values(&definition, &matches);
        for (name, value) in [
            ("tls-san", "[a,b,c]"),
            ("disable-agent", "true"),
            ("node-name", "n"),
            ("node-ip", "[]"),
            ("https-listen-port", "6443"),
            ("datastore-endpoint", "[]"),
        ] {
            assert_eq!(flag_values.get(name).map(String::as_str), Some(value), "{name}");
        }
    }
}
