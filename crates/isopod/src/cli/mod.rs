//! The command line: defines and parses all commands, and runs the chosen command. Besides the commands for a whole
//! cluster, there is one command for each Kubernetes component.

mod admin_worker;
mod adopt;
mod api_connection;
mod applications;
mod arguments;
mod background;
mod backup;
mod caller;
mod certificates;
mod cluster_reset;
mod component_line;
mod component_version;
mod components;
mod compose;
mod console;
mod down;
mod down_plan;
mod envtest;
#[cfg(test)]
mod flag_reference;
mod helm_charts;
mod help;
mod history;
mod images;
mod impact;
mod installation;
mod key_change;
mod kubeconfig;
mod kubectl_version;
mod log_level;
mod new_settings;
mod node_check;
mod notifications;
mod policy;
mod private_ca;
mod promotion;
mod rehearsal;
mod rejoin;
mod remote;
mod report;
mod restart;
mod scope;
mod secrets_encrypt;
mod server;
mod servers;
mod snapshot;
mod status;
mod test_cluster;
mod token;
mod tools;
mod trash;
mod undo;
mod up;
mod up_agent;
mod update;
mod upgrade;
mod volume;
mod why;

use std::ffi::OsString;
use std::path::PathBuf;

use anyhow::Context as _;
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use host::isolation::Relay;
use terminal::print_line;

use self::installation::{Installation, Need, UserFiles, WorksOn};
use crate::settings::{
    AgentFlags, FlagValues, Input, LogFlags, ServerFlags, Settings, catalogue, secret_flags,
};

/// Kubernetes in one small binary.
#[derive(Debug, Parser)]
#[command(name = "isopod", version, max_term_width = 110)]
pub struct Cli {
    #[command(flatten)]
    pub log: LogFlags,
    #[command(subcommand)]
    pub command: Command,
}

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Start a cluster in the background and wait until its node is Ready
    Up {
        /// Restart a running server, to apply new flags and edited files. Its pods keep running
        #[arg(long)]
        restart: bool,
        #[command(flatten)]
        options: test_cluster::UpOptions,
    },
    /// Stop the cluster on this machine: server, pods, container runtime and network
    Down {
        #[command(flatten)]
        options: down::Options,
    },
    /// List the clusters of this machine
    Cluster {
        #[command(subcommand)]
        command: test_cluster::list::Command,
    },
    /// Stop, kill, cut off or start the nodes of a test cluster
    Node {
        #[command(subcommand)]
        command: test_cluster::nodes::Command,
    },
    /// Save a test cluster, so that isopod up --from starts copies of it
    Template {
        #[command(subcommand)]
        command: test_cluster::templates::Command,
    },
    /// Take over this machine's k3s or kubeadm cluster, or undo the adoption
    ///
    /// Checks everything, prints a plan and asks. Containers restart once. After an interruption, run it again.
    Adopt(Box<adopt::Flags>),
    /// Upgrade Isopod on all machines, or downgrade to an earlier release
    ///
    /// Checks everything, prints a plan and asks. One machine at a time tries the release, which is installed once all have
    /// passed. Otherwise the upgrade is undone. Pods keep running. After an interruption, run it again.
    Upgrade(Box<::upgrade::Arguments>),
    /// Show whether the cluster is healthy, with its applications, backups and disk
    Status(status::Flags),
    /// Explain why an object, a URL or a connection does not work
    ///
    /// Follows the chain to its first broken link, with your own credentials. The exit code is 0 if nothing is broken, 1
    /// if something is, 2 if there is no answer, 3 if it is not known, and 4 if it is still under way.
    Why(why::Flags),
    /// Test the cluster's notifications
    Notify {
        #[command(subcommand)]
        command: notifications::Command,
    },
    /// Run the control plane and a node in the foreground
    Server {
        #[command(subcommand)]
        command: Option<servers::ServerCommand>,
        #[command(flatten, next_help_heading = "With --cluster-reset")]
        consent: terminal::Consent,
    },
    /// Run a worker node that joins a server on another machine
    Agent,
    /// Manage join tokens
    Token {
        #[command(subcommand)]
        command: token::Command,
    },
    /// Check, rotate or revoke certificates and keys
    Certificates {
        #[command(subcommand)]
        command: certificates::Command,
    },
    /// Print the CA of the sites with private names, for browsers to trust
    PrivateCa(private_ca::Flags),
    /// Encrypt secrets in the store, and rotate their key
    SecretsEncrypt {
        #[command(subcommand)]
        command: secrets_encrypt::Command,
    },
    /// Load, list or delete the container images of the cluster's nodes
    Images {
        #[command(subcommand)]
        command: images::Command,
    },
    /// Save, list, verify, delete or restore snapshots of the cluster state
    #[command(alias = "etcd-snapshot")]
    Snapshot {
        #[command(subcommand)]
        command: snapshot::Command,
    },
    /// Create, list, verify or restore backups of the cluster with its volumes
    Backup {
        #[command(subcommand)]
        command: backup::Command,
    },
    /// List volumes, or move them between nodes
    Volume {
        #[command(subcommand)]
        command: volume::Command,
    },
    /// Check the configuration of a server or an agent
    Config {
        #[command(subcommand)]
        command: ConfigCommand,
    },
    /// Print the server log
    Logs {
        /// Keep printing new log lines
        #[arg(short, long)]
        follow: bool,
        /// Number of recent lines to print [default: all]
        #[arg(short = 'n', long)]
        tail: Option<u64>,
        /// Copy the logs of a test cluster's nodes and pods into this directory, with its events
        #[arg(long = "export", value_name = "DIRECTORY", conflicts_with_all = ["follow", "tail"])]
        export_to: Option<PathBuf>,
    },
    /// Print or change the log filter of the running server or agent
    LogLevel(log_level::Flags),
    /// Write an archive for a bug report, without secrets
    Report(report::Flags),
    /// Print the administrator's kubeconfig or add it to yours; issue, list and revoke those of colleagues
    Kubeconfig {
        #[command(flatten)]
        flags: kubeconfig::Flags,
    },
    /// Run the installed kubectl on this cluster
    Kubectl(Tool),
    /// Run the installed ctr on this node's containerd
    Ctr(Tool),
    /// Run the installed crictl on this node's runtime
    Crictl(Tool),
    /// List the applications with their deployers, addresses and data
    Applications(applications::Flags),
    /// Open a read-only page with the applications, their problems, logs and usage
    Console(console::Flags),
    /// List who changed what and when, or print an object as it was
    ///
    /// The list also has events, restarts and node conditions.
    History(Box<history::Flags>),
    /// List, erase or restore the deleted volumes that the nodes still keep
    Trash(trash::Flags),
    /// Undo the last change or the deletion of an application or object
    Undo(Box<undo::Flags>),
    /// List newer images, or update an application so that the update can be undone
    ///
    /// With a name, pulls the images, backs up the application's data, starts the images and watches that it answers. If
    /// it does not, the old images return, and with your consent the data. After an interruption, run it again.
    Update(Box<update::Flags>),
    /// Add k3s' kinds HelmChart and HelmChartConfig to the cluster
    EnableHelmCharts,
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
    /// Work on a request that the server on this machine has received
    #[command(hide = true)]
    AdminWorker { request: String },
    /// Serve a test cluster from the host: its ports, registry and DNS relay
    #[command(hide = true)]
    Keeper { directory: PathBuf },
    /// Hold the user namespace of an ordinary user's test clusters
    #[command(hide = true)]
    HoldSession,
    /// Remove the test cluster of a command once that command's process is gone
    #[command(hide = true)]
    AwaitTie { file: PathBuf },
    /// Write manual pages into a directory
    #[command(hide = true)]
    Manual { directory: PathBuf },
    /// Print the versions of Isopod and of Kubernetes
    Version,
    /// Print a completion script for a shell
    Completions { shell: clap_complete::Shell },
}

impl Command {
    /// Whether the command is of a kind that may start a kubelet, in this process or in another: `up`, `server`,
    /// `agent` or `kubelet`, or one that starts the nodes of a test cluster.
    pub fn starts_node(&self) -> bool {
        match self {
            // The user's command keeps the caller's environment, and another `up` starts the nodes.
            Command::Up { options, .. } => options.command.is_empty(),
            Command::Server { .. }
            | Command::Agent
            | Command::Node { command: test_cluster::nodes::Command::Start(_) }
            | Command::Template { command: test_cluster::templates::Command::Create { .. } }
            | Command::Component(components::Component::Kubelet { .. }) => true,
            _ => false,
        }
    }
}

/// An external program, such as kubectl, with its own arguments.
#[derive(Debug, clap::Args)]
#[command(disable_help_flag = true)]
pub struct Tool {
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
    /// The values of the command's flags, which `/flagz` reports.
    flag_values: FlagValues,
    /// The settings from flags, environment variables and files. `None` for a command that reads no cluster's settings,
    /// such as `version` or a standalone component.
    settings: Option<Settings>,
    /// The access to a cluster that the command needs.
    need: Need,
    works_on: Option<WorksOn>,
    /// The flags of the server that the command starts. `None` if it starts no server.
    server: Option<Box<ServerFlags>>,
}

impl Invocation {
    /// Keeps the command away from the live cluster if its data directory is a rehearsal (a copy of a cluster, made by
    /// `isopod snapshot restore --rehearse`). Must be called before any other thread is started.
    ///
    /// A rehearsal's server is cut off from the network. For that server, this returns the relay through which clients
    /// still reach it, and otherwise `None`.
    pub fn confine_rehearsal(&mut self) -> anyhow::Result<Option<Relay>> {
        let data_dir = self.settings.as_ref().map(|settings| settings.paths().data_dir);
        let Some(data_dir) = data_dir.filter(|data_dir| rehearsal::is_marked(data_dir)) else {
            return Ok(None);
        };

        match (&self.cli.command, &mut self.server) {
            (Command::Up { .. }, Some(flags)) => rehearsal::prepare_start(flags).map(|()| None),
            (_, Some(flags)) => rehearsal::isolate_server(flags).map(Some),
            (Command::Server { .. }, None) => rehearsal::refuse("managing servers", &data_dir),
            (Command::Agent, None) => rehearsal::refuse("isopod agent", &data_dir),
            _ => Ok(None),
        }
    }

    /// Removes the secret flags' variables, such as the token and the keys for S3, from the environment, so that child
    /// processes do not inherit them. The settings already have their values.
    ///
    /// # Safety
    /// No other thread may run.
    pub unsafe fn hide_secrets_from_children(&self) {
        for name in secret_flags::variables() {
            // SAFETY: by the caller's promise.
            unsafe { std::env::remove_var(name) };
        }
    }
}

/// The clap command definition, with its help layout.
pub fn definition() -> clap::Command {
    definition_with_flags_of(&|_| true)
}

/// The definition for one command line. Only the commands that it names get the shared flags, because a dozen copies of
/// the server's would take longer to make than most commands run.
fn definition_for(line: &[OsString]) -> clap::Command {
    definition_with_flags_of(&|command| {
        let mut names = command.get_all_aliases().chain([command.get_name()]);
        names.any(|name| line.iter().any(|word| word == name))
    })
}

fn definition_with_flags_of(is_wanted: &dyn Fn(&clap::Command) -> bool) -> clap::Command {
    let mut definition = Cli::command();
    // Upstream's flag names are too long for help text on the same line.
    for name in ["server", "agent", "kube-apiserver", "etcd"] {
        definition = definition.mut_subcommand(name, |command| command.next_line_help(true));
    }
    definition = component_line::extend_command(definition);
    // The last value of a repeated flag wins, as upstream: installers append the user's flags to their own.
    let definition = component_version::extend_command(arguments::extend_command(definition, is_wanted));
    help::lay_out(definition).args_override_self(true)
}

/// Parses the arguments `line` by `definition`, which must be built already. The error may be the help text that the
/// arguments ask for.
fn match_line(definition: &mut clap::Command, line: Vec<OsString>) -> Result<clap::ArgMatches, clap::Error> {
    let line = component_line::normalize(definition, line);
    definition
        .try_get_matches_from_mut(&line)
        .map_err(|answer| arguments::with_counterpart(help::shorten(definition.clone(), &line, answer)))
}

/// Parses this process's command line. A mistake in it, or a request for help, is an error of clap. Must be called while
/// there is a single thread, because an ordinary user's command may have to enter a user namespace.
pub fn parse() -> anyhow::Result<Invocation> {
    let line: Vec<OsString> = std::env::args_os().collect();
    if let Err(error) = secret_flags::hide_from_process_list() {
        terminal::note!("isopod: warning: failed to hide the secret flags from the process list: {error}");
    }

    let mut definition = definition_for(&line);
    definition.build();
    let matches = match_line(&mut definition, line)?;
    if component_version::handle_flag(&matches)? {
        std::process::exit(0);
    }
    component_line::warn_of_ignored(&definition, &matches);

    let mut invocation = Invocation {
        cli: Cli::from_arg_matches(&matches)?,
        flag_values: catalogue::flag_values(&definition, &matches),
        settings: None,
        need: scope::of(&matches),
        works_on: scope::works_on(&matches),
        server: None,
    };
    let Some(reader) = matches.subcommand_name().and_then(arguments::reader) else { return Ok(invocation) };

    let starts_test_cluster =
        matches!(&invocation.cli.command, Command::Up { options, .. } if options.make_test_cluster());
    let input = Input { starts_test_cluster, ..Input::new(arguments::written(&matches)?)? };
    let mut settings = Settings::load(input.clone(), reader);
    if test_cluster::needs_session(&invocation.cli.command, &settings) {
        // SAFETY: the command line is parsed before any other thread starts.
        unsafe { local_cluster::rootless::enter()? };
        settings = Settings::load(input, reader);
    }
    if matches!(invocation.cli.command, Command::Server { command: None, .. } | Command::Agent) {
        settings = settings.or_fallback();
    }
    let refuses_mistakes =
        matches!(invocation.cli.command, Command::Up { .. } | Command::Config { .. } | Command::Adopt(_));
    if refuses_mistakes {
        settings.with_unit()?.refuse_mistakes()?;
    }
    for warning in settings.warnings.iter().chain(&settings.mistakes) {
        terminal::note!("isopod: {warning}");
    }

    // A command that starts a server or agent reports a wrong level, with the other flags.
    if let Some(level) = settings.value("log-level").and_then(|level| level.parse().ok()) {
        invocation.cli.log.log_level = level;
    }

    if matches!(invocation.cli.command, Command::Up { restart: true, .. }) {
        settings = settings.insisting();
    }
    if matches!(invocation.cli.command, Command::Up { .. } | Command::Server { command: None, .. }) {
        settings = server::startable(settings);
        let (flags, flag_values) = settings.complete()?;
        invocation.server = Some(Box::new(flags));
        invocation.flag_values = flag_values;
    }
    Ok(Invocation { settings: Some(settings), ..invocation })
}

/// Writes the completion script to standard output.
pub fn completions(shell: clap_complete::Shell) {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut definition(), "isopod", &mut script);
    terminal::write(format_args!("{}", String::from_utf8_lossy(&script)));
}

/// Appends "Use sudo" to `error` if its root cause is an I/O error of denied permission, the user is not root, and the
/// message does not mention sudo yet.
pub fn suggest_sudo(error: anyhow::Error) -> anyhow::Error {
    let cause = error.root_cause().downcast_ref::<std::io::Error>();
    let is_denied = cause.is_some_and(|cause| cause.kind() == std::io::ErrorKind::PermissionDenied);
    let text = format!("{error:#}");

    if is_denied && !nix::unistd::geteuid().is_root() && !text.contains("sudo") {
        anyhow::anyhow!("{text}. Use sudo")
    } else {
        error
    }
}

/// Writes a manual page for every command.
pub fn manual(directory: &std::path::Path) -> anyhow::Result<()> {
    std::fs::create_dir_all(directory)?;
    Ok(clap_mangen::generate_to(definition(), directory)?)
}

/// Runs the parsed command. If a command that works on this machine's files fails, the error is completed or replaced
/// with a likely cause, such as missing root rights or being run on an agent. Also fails if the command's output could
/// not be written.
pub async fn dispatch(invocation: Invocation) -> anyhow::Result<()> {
    let need = invocation.need;
    let subject = invocation.works_on.and_then(|works_on| Some((works_on, invocation.settings.clone()?)));

    Box::pin(run(invocation)).await.map_err(|error| {
        let Some((works_on, settings)) = subject else { return error };
        match Installation::resolve(settings, need) {
            Ok(installation) => installation.explain(error, works_on, &UserFiles::from_environment()),
            Err(_) => error,
        }
    })?;
    terminal::check_written()
}

async fn run(invocation: Invocation) -> anyhow::Result<()> {
    ::application::check::explain_with(::why::explain);

    let Invocation { cli, flag_values, settings, need, server, .. } = invocation;
    let settings = || settings.as_ref().context("this command has no settings");
    let server = || server.as_deref().context("this command starts no server");
    // An admin worker has its server's flags, so its advice must not repeat them to the user.
    let is_worker = matches!(cli.command, Command::AdminWorker { .. });
    let cluster = || {
        let installation = Installation::resolve(settings()?.clone(), need)?;
        if !is_worker {
            ::application::advice::select_cluster(installation.selecting_flags());
        }
        anyhow::Ok(installation)
    };

    match cli.command {
        Command::Up { options, .. } if !options.command.is_empty() => {
            let status = Box::pin(test_cluster::tied::run(settings()?, &options)).await?;
            logging::flush();
            std::process::exit(status)
        }
        Command::Up { restart, options } => {
            Box::pin(up::run_any(server()?, settings()?, restart, &options)).await
        }
        Command::Cluster { command } => test_cluster::list::run(&command),
        Command::Node { command } => Box::pin(test_cluster::nodes::run(&cluster()?, command)).await,
        Command::Template { command } => {
            Box::pin(test_cluster::templates::run(settings()?, cluster, command)).await
        }
        Command::Adopt(flags) => Box::pin(adopt::run(*flags, settings()?)).await,
        Command::Status(flags) => status::run(&cluster()?, flags).await,
        Command::Notify { command: notifications::Command::Test } => notifications::test(&cluster()?).await,
        Command::AdminWorker { request } => admin_worker::run(&cluster()?, &request).await,
        Command::Why(flags) => why::run(cluster(), flags).await,
        Command::Images { command } => images::run(&cluster()?, command).await,
        Command::Snapshot { command } => {
            let name = settings()?.value("name");
            snapshot::run(&cluster().map_err(|error| snapshot::explain_name(error, name))?, &command).await
        }
        Command::Backup { command } => backup::run(&cluster()?, command).await,
        Command::Volume { command } => volume::run(&cluster()?, command).await,
        Command::Config { command: ConfigCommand::Check } => check_configuration(&cluster()?),
        Command::Logs { export_to: Some(directory), .. } => {
            test_cluster::logs::export(&cluster()?, &directory).await
        }
        Command::Logs { follow, tail, .. } => tools::logs(&cluster()?, follow, tail).await,
        Command::LogLevel(flags) => log_level::run(&cluster()?, flags).await,
        Command::Report(flags) => report::run(&cluster()?, flags).await,
        Command::Kubeconfig { flags } => kubeconfig::run(&cluster()?, flags).await,
        Command::Kubectl(tool) => tools::kubectl(&cluster()?, &tool),
        Command::Ctr(tool) => tools::ctr(&cluster()?, &tool),
        Command::Crictl(tool) => tools::crictl(&cluster()?, &tool),
        Command::Completions { shell } => {
            completions(shell);
            Ok(())
        }
        Command::EnableHelmCharts => helm_charts::enable(&cluster()?).await,
        Command::Envtest(flags) => envtest::run(&flags),
        Command::Keeper { directory } => local_cluster::keeper::run(&directory).await,
        Command::HoldSession => local_cluster::rootless::hold(),
        Command::AwaitTie { file } => local_cluster::tied::await_end(&file),
        Command::Manual { directory } => manual(&directory),
        Command::Version => {
            version();
            Ok(())
        }
        Command::Applications(flags) => applications::run(&cluster()?, &flags).await,
        Command::Console(flags) => console::run(&cluster()?, &flags).await,
        Command::Compose(flags) => {
            compose::run(Installation::resolve(settings()?.clone(), need), *flags).await
        }
        Command::Undo(flags) => undo::run(&cluster()?, &flags).await,
        Command::Update(flags) => update::run(&cluster()?, &flags).await,
        Command::Upgrade(arguments) => upgrade::run(&cluster()?, &arguments).await,
        Command::History(flags) => history::run(&cluster()?, &flags).await,
        Command::Policy { command } => policy::run(&cluster()?, command).await,
        Command::Trash(flags) => trash::run(&cluster()?, flags).await,
        Command::Component(component) => components::run(component, flag_values).await,
        Command::Agent => {
            let (flags, _) = settings()?.complete::<AgentFlags>()?;
            ::adopt::check_may_start(&flags.data_dir)?;
            agent::run(&flags.into_config(up_agent::flags_to_save(settings()?), settings()?)).await
        }
        Command::SecretsEncrypt { command } => secrets_encrypt::run(&cluster()?, command).await,
        Command::Certificates { command } => certificates::run(&cluster()?, &command).await,
        Command::PrivateCa(flags) => private_ca::run(&cluster()?, flags).await,
        Command::Token { command } => token::run(&cluster()?, command).await,
        Command::Server { command: Some(command), consent } => {
            anyhow::ensure!(!consent.dry_run && !consent.yes, "put --dry-run and --yes after the subcommand");
            servers::run(&cluster()?, &command).await
        }
        Command::Server { command: None, consent } => {
            if server()?.cluster_reset {
                Installation::to_start(settings()?)?.refuse_agent()?;
            }
            if !cluster_reset::may_start(server()?.cluster_reset, &server()?.data_dir, consent)? {
                return Ok(());
            }
            Box::pin(server::run(server()?, flag_values, settings()?)).await
        }
        Command::Down { options } => match Installation::resolve(settings()?.clone(), need) {
            Ok(installation) => down::run(&installation, options).await,
            Err(outage) => down::without_cluster(outage, options),
        },
    }
}

/// Runs `isopod config check`: fails if a server would refuse its configuration, and prints the warnings.
fn check_configuration(installation: &Installation) -> anyhow::Result<()> {
    let settings = installation.settings().with_unit()?;
    for warning in settings.overridden() {
        terminal::note!("isopod: warning: {warning}");
    }

    for warning in settings.of_cluster()?.into_iter().flat_map(|cluster| cluster.report.warnings) {
        terminal::note!("isopod: warning: {warning}");
    }

    if let (Some(local), Ok(own)) = (settings.local_cluster_flags(), settings.own_cluster_flags()) {
        for warning in local.report(&own).warnings {
            terminal::note!("isopod: warning: {warning}");
        }
    }

    for warning in settings.warnings_about_protections()? {
        terminal::note!("isopod: warning: {warning}");
    }

    let (flags, _) = server::startable(settings).complete::<ServerFlags>()?;
    server::preflight::check_configuration(&flags)?;
    if !flags.disable_agent {
        for warning in node::requirements::registration_warnings(&flags.node_config()) {
            terminal::note!("isopod: warning: {warning}");
        }
    }
    print_line!("the configuration is valid");
    Ok(())
}

/// Prints Isopod's version and commit, and the version of Kubernetes that it implements.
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
}
