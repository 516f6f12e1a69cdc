//! Isopod: Kubernetes in one binary. This crate alone knows all components; it wires them and gives them a command
//! line.

mod addons;
mod addresses;
mod agent;
mod allocator;
mod api_connection;
mod apiserver;
mod approver;
mod archive;
mod archives;
mod arguments;
#[cfg(all(target_arch = "x86_64", target_env = "gnu"))]
mod bcmp;
mod certificates;
mod cli;
mod cluster_info;
mod component_flags;
mod component_version;
mod components;
mod configuration;
mod credentials;
mod data_dir;
mod dns_endpoints;
mod down;
mod forwarding;
mod images;
mod keyring;
mod kubeconfig;
mod kubelet_certificates;
mod local;
mod local_cluster;
mod local_storage;
mod log_files;
mod maintenance;
mod manifests;
mod namespaces;
mod network;
mod node;
mod node_cleanup;
mod node_lock;
mod open_files;
mod output;
mod pause;
mod pki;
mod policy;
mod preflight;
mod process;
mod progress;
mod residency;
mod run_dir;
mod secrets_encryption;
mod server;
mod servers;
mod settings;
mod snapshots;
mod status;
mod store;
mod supervisor;
mod token;
mod tools;
mod unit;
mod up;

use std::io::IsTerminal;
use std::process::ExitCode;

use cli::{Command, ConfigCommand, ImagesCommand, Invocation};
use output::print_line;
use tracing::level_filters::LevelFilter;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::prelude::*;

#[global_allocator]
static ALLOCATOR: allocator::Heap = allocator::Heap;

/// Worker threads: as many as there are cores, but few enough to stay small on a large machine.
const WORKERS_MIN: usize = 2;
const WORKERS_MAX: usize = 8;

fn main() -> ExitCode {
    prepare_environment();
    // Called by the runtime under a CNI plugin's name, or with CNI_COMMAND set, this is that plugin.
    if let Some(plugin) = cni_plugin() {
        return flannel::cni::main(&plugin);
    }
    open_files::raise_limit();
    residency::begin_startup();
    supervisor::end_on_thread_panic();
    let invocation = match cli::parse() {
        Ok(invocation) => invocation,
        Err(error) => return fail(&error),
    };
    // Callers log their failed requests; the client library would log them again, even while `up` waits for the server.
    let levels = Targets::new()
        .with_default(invocation.cli.log_level)
        .with_target("kube_client::client::builder", LevelFilter::OFF);
    let colors =
        std::io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
    let lines = tracing_subscriber::fmt::layer().with_writer(std::io::stderr).with_ansi(colors);
    tracing_subscriber::registry()
        .with(lines.with_filter(levels))
        .with(progress::Warnings.with_filter(LevelFilter::WARN))
        .init();
    let _ = rustls::crypto::ring::default_provider().install_default();
    let cores = std::thread::available_parallelism().map_or(WORKERS_MIN, usize::from);
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(cores.clamp(WORKERS_MIN, WORKERS_MAX))
        .on_thread_park(residency::release_thread_heap)
        .enable_all()
        .build();
    let outcome = match runtime {
        Ok(runtime) => runtime.block_on(dispatch(invocation)),
        Err(error) => Err(anyhow::Error::new(error).context("start the async runtime")),
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => fail(&error),
    }
}

fn fail(error: &anyhow::Error) -> ExitCode {
    eprintln!("isopod: {error:#}");
    ExitCode::FAILURE
}

/// Changes the environment for this process and all that it starts, while there is a single thread.
fn prepare_environment() {
    complete_path();
    if let Ok(socket) = std::env::var("NOTIFY_SOCKET") {
        // SAFETY: no other thread runs yet.
        unsafe { std::env::remove_var("NOTIFY_SOCKET") };
        progress::service_manager(socket);
    }
}

/// Adds the system's directories to PATH, which lacks them after `su` on Debian: nft, modprobe and runc are installed there.
fn complete_path() {
    let mut path = std::env::var("PATH").unwrap_or_default();
    for directory in ["/usr/local/sbin", "/usr/local/bin", "/usr/sbin", "/usr/bin", "/sbin", "/bin"] {
        if !path.split(':').any(|d| d == directory) {
            let separator = if path.is_empty() { "" } else { ":" };
            path = format!("{path}{separator}{directory}");
        }
    }
    // SAFETY: no other thread runs yet.
    unsafe { std::env::set_var("PATH", path) };
}

fn cni_plugin() -> Option<String> {
    std::env::var_os("CNI_COMMAND")?;
    let program = std::env::args_os().next()?;
    Some(std::path::Path::new(&program).file_name()?.to_string_lossy().into_owned())
}

async fn dispatch(invocation: Invocation) -> anyhow::Result<()> {
    let Invocation { cli, flag_values, given, arguments } = invocation;
    match cli.command {
        Command::Up(flags) => up::run(&flags, &given, &arguments).await,
        Command::Status(flags) => status::run(&flags).await,
        Command::Images { flags, command: ImagesCommand::Import { archives } } => {
            images::import(&flags, &archives).await
        }
        Command::Images { flags, command: ImagesCommand::List } => images::list(&flags).await,
        Command::Snapshot { flags, command } => snapshots::command::run(&flags, &command).await,
        Command::Config { flags, command: ConfigCommand::Check } => preflight::check_configuration(&flags),
        Command::Logs { place, follow, tail } => tools::logs(&place, follow, tail),
        Command::Kubeconfig { place, flags } => kubeconfig::run(&place, flags).await,
        Command::Kubectl(tool) => tools::kubectl(&tool),
        Command::Ctr(tool) => tools::ctr(&tool),
        Command::Crictl(tool) => tools::crictl(&tool),
        Command::Completions { shell } => {
            cli::completions(shell);
            Ok(())
        }
        Command::Manual { directory } => cli::manual(&directory),
        Command::Version => {
            version();
            Ok(())
        }
        Command::Policy { command } => policy::run(command).await,
        Command::Component(component) => components::run(component, flag_values).await,
        Command::Agent(flags) => agent::run(&flags).await,
        Command::SecretsEncrypt { flags, command } => {
            secrets_encryption::run(&flags.data_dir(), command).await
        }
        Command::Certificates { flags, command } => certificates::run(&flags, &command).await,
        Command::Token { flags, command } => token::run(&flags, command).await,
        Command::Server { flags, command: Some(command) } => {
            servers::command::run(&flags, &command, &given, &arguments).await
        }
        Command::Server { flags, command: None } => Box::pin(server::run(&flags, flag_values)).await,
        Command::Down { flags, options } => down::run(&flags, &given, options).await,
    }
}

fn version() {
    let kubernetes =
        kube_apiserver::discovery::version()["gitVersion"].as_str().unwrap_or_default().to_owned();
    print_line!("isopod      {}", env!("CARGO_PKG_VERSION"));
    print_line!("commit      {}", option_env!("ISOPOD_COMMIT").unwrap_or("unknown (a development build)"));
    print_line!("Kubernetes  {}", kubernetes.split('+').next().unwrap_or_default());
}
