//! Isopod: Kubernetes in one binary. Only this crate knows all components. It connects them, and gives them a command
//! line.
//!
//! `settings/layers` merges flags, environment variables and files, and knows the origin of each value. `cli/server`
//! checks the resulting `ServerFlags` and builds a `server::Config`, from which `server` gives each part its own
//! configuration. Commands that start no server ask `ServerParts` for the configuration of the part that they need.
//! `cli/installation` decides which cluster a command means, from the settings and the command's row in `cli/scope.rs`.
//!
//! The controllers, the scheduler and the tasks in `server/cluster_tasks.rs` run on one server at a time, by leader
//! election. The servers settle the address of `--api-vip` on its link (`server/api_vip.rs`).
//!
//! # Component identities
//!
//! The crate `in-process` creates the components' clients, which carry a user instead of a certificate.
//!
//! - The scheduler is `system:kube-scheduler`, kube-proxy is `system:kube-proxy`, and the kubelet is
//!   `system:node:<name>` in the group `system:nodes`. Flannel is a service account of `kube-system`.
//! - The controller manager is `system:kube-controller-manager`. Each controller acts as its own service account in
//!   `kube-system`, so it may do only what its bootstrap role allows, and audit and managed fields name it.
//! - The server's own tasks (add-ons, `manifests/`, ACME, tokens and credentials, the approver) act as
//!   `system:isopod`, in `system:masters`.
//! - The Ingress proxy and cluster DNS run in confined processes, which have no identity. Their events are recorded as
//!   the accounts `ingress` and `cluster-dns`.
//!
//! On agents, each component has a certificate from a certificate signing request that the crate `node-approver`
//! approved. All components are read-only except the kubelet and flannel, which write as the node
//! (`server/join_objects.rs` has their rights). The approver records the key of each join, and the API server then
//! refuses the node's earlier certificates (`authentication/node_holder.rs` in `kube-apiserver`). An expired
//! certificate can only be renewed (`node_approver::returning_nodes`).
//!
//! # Invariants
//!
//! - `cli` may import `server` and `settings`, and `server` may import `settings`. No import goes the other way.
//! - A command declares no flag that chooses a cluster. It gets its paths and its client from the `Installation`.
//! - No test in `tests/system` or `tests/disasters` depends on another, or on running alone.

mod allocator;
mod cli;
#[cfg(test)]
mod outside_program;
mod release;
mod server;
mod settings;

use std::process::ExitCode;
use std::time::Duration;

use host::{heap, limits, panics, progress, restart};
use tracing::level_filters::LevelFilter;
use tracing_subscriber::prelude::*;

#[global_allocator]
static ALLOCATOR: allocator::Heap = allocator::Heap;

/// The least number of tokio worker threads. Within the limits, there is one thread for each core.
const WORKERS_MIN: usize = 2;
/// The greatest number of tokio worker threads, so that the process stays small on a large machine.
const WORKERS_MAX: usize = 8;
/// How long the exiting process waits for tokio's blocking threads. A thread that has called into a dead mount never
/// returns.
const THREADS_END_WITHIN: Duration = Duration::from_secs(5);

fn main() -> ExitCode {
    let origin = restart::Origin::capture();
    prepare_environment();

    // This process is a CNI plugin if the container runtime has called it by a plugin's name, or with CNI_COMMAND set.
    if let Some(plugin) = flannel::cni::plugin_of_this_process() {
        return flannel::cni::main(&plugin);
    }
    if kubelet::copy_worker::is_this_process() {
        init_logging(LevelFilter::WARN.into());
        return kubelet::copy_worker::main().map_or_else(|error| fail(&error.into()), |()| ExitCode::SUCCESS);
    }

    limits::raise_for_process();
    heap::begin_startup();
    panics::end_on_thread_panic();
    if let Some(edge) = node::edge::Edge::of_this_process() {
        // SAFETY: no other thread runs yet, and no file was opened.
        return unsafe { edge.main(init_logging) }.map_or_else(|error| fail(&error), |()| ExitCode::SUCCESS);
    }

    let mut invocation = match cli::parse() {
        Ok(invocation) => invocation,
        Err(error) => return fail(&error),
    };
    // SAFETY: no other thread runs yet.
    unsafe { invocation.hide_secrets_from_children() };
    if invocation.cli.command.starts_node() {
        detach_from_caller();
    }
    let relay = match invocation.confine_rehearsal() {
        Ok(relay) => relay,
        Err(error) => return fail(&error),
    };

    origin.keep();
    init_logging(invocation.cli.log.log_level.clone());
    if invocation.cli.command.starts_node()
        && let Err(error) = logging::write_in_background()
    {
        return fail(&anyhow::Error::new(error).context("start the log's thread"));
    }

    let cores = std::thread::available_parallelism().map_or(WORKERS_MIN, usize::from);
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(cores.clamp(WORKERS_MIN, WORKERS_MAX))
        .on_thread_park(heap::release_thread_heap)
        .enable_all()
        .build();
    let outcome = match runtime {
        Ok(runtime) => {
            runtime.spawn(node::watchdog::run());
            let outcome = runtime.block_on(async {
                if let Some(relay) = relay {
                    relay.start()?;
                }
                Box::pin(cli::dispatch(invocation)).await.map_err(cli::suggest_sudo)
            });
            runtime.shutdown_timeout(THREADS_END_WITHIN);
            outcome
        }
        Err(error) => Err(anyhow::Error::new(error).context("start the async runtime")),
    };

    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => fail(&error),
    }
}

/// For a command that starts a node: resets the descriptors, umask and locale that the node, its runtime and its
/// containers would inherit from the caller. Also raises the resource limits, unless a service manager has set them.
/// Must be called while there is a single thread.
fn detach_from_caller() {
    host::descriptors::keep_from_children();

    // The runtime makes files that containers of any user must read. Private files get explicit modes.
    nix::sys::stat::umask(nix::sys::stat::Mode::from_bits_truncate(0o022));

    // Errors of mount, nft and other programs are recognized by their English text.
    // SAFETY: no other thread runs yet.
    unsafe { std::env::set_var("LC_ALL", "C") };

    // A unit's limits are the administrator's choice.
    if !progress::has_service_manager() {
        limits::raise_for_node();
    }
}

/// Starts logging with `filter`.
fn init_logging(filter: logging::Filter) {
    tracing_subscriber::registry().with(logging::layer(filter)).with(progress::warnings()).init();
}

/// Prints `error` and returns the exit code for a failure. For a usage error, clap prints it and exits at once.
fn fail(error: &anyhow::Error) -> ExitCode {
    // An error of clap with a context is about a file or a component's flags, and not about the call.
    if let Some(usage) = error.chain().next().and_then(|error| error.downcast_ref::<clap::Error>()) {
        usage.exit();
    }
    logging::flush();
    terminal::note!("isopod: {}", logging::shorten_api_errors(&format!("{error:#}")));
    ExitCode::from(terminal::exit_status(error))
}

/// Completes `PATH`, and takes `NOTIFY_SOCKET` out of the environment so that child processes do not inherit it. Must
/// be called while there is a single thread.
fn prepare_environment() {
    complete_path();
    if let Ok(socket) = std::env::var("NOTIFY_SOCKET") {
        // SAFETY: no other thread runs yet.
        unsafe { std::env::remove_var("NOTIFY_SOCKET") };
        progress::service_manager(socket);
    }
}

/// Adds the system's directories to `PATH`, which lacks them after `su` on Debian: nft, modprobe and runc are installed
/// there.
fn complete_path() {
    let mut path = std::env::var("PATH").unwrap_or_default();
    for directory in search_path::SYSTEM_DIRECTORIES {
        if !path.split(':').any(|d| d == directory) {
            let separator = if path.is_empty() { "" } else { ":" };
            path = format!("{path}{separator}{directory}");
        }
    }
    // SAFETY: no other thread runs yet.
    unsafe { std::env::set_var("PATH", path) };
}
