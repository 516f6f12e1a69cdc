//! The one process that serves a running test cluster from the host.
//!
//! It holds the published ports, runs the registry, relays DNS queries to the resolvers on the host's loopback, and keeps
//! the host's kubeconfig and the nodes' views of the host's files current.

use std::fs::File;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use component::inotify::Watcher;
use host::{dns_relay, process, run_dir};
use nix::sys::inotify::AddWatchFlags;
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;

use crate::network::SWITCH;
use crate::plan::Plan;
use crate::registry::{self, Access, Registry};
use crate::{kubeconfig, programs, published_ports, uplink, view};

/// In the keeper's directory: its [`Orders`].
const ORDERS: &str = "orders.json";
/// How often the keeper looks for changes on the host.
const INTERVAL: Duration = Duration::from_secs(2);
const ENDS_WITHIN: Duration = Duration::from_secs(5);

/// What a keeper was started for. It is replaced when they change.
#[derive(PartialEq, Serialize, Deserialize)]
struct Orders {
    plan: Plan,
    /// The inodes of the machines' network namespaces, which the keeper's sockets keep in use.
    networks: Vec<u64>,
    /// The ordinary user who has started the cluster through sudo.
    user: Option<u32>,
}

fn directory(plan: &Plan) -> PathBuf {
    plan.run_dir.join("keeper")
}

fn read_orders(directory: &Path) -> Result<Orders> {
    Ok(serde_json::from_slice(&std::fs::read(directory.join(ORDERS))?)?)
}

/// The plan whose ports the cluster's running keeper holds. `None` if no keeper runs.
pub(crate) fn held_plan(plan: &Plan) -> Option<Plan> {
    run_dir::server(&directory(plan))?;
    Some(read_orders(&directory(plan)).ok()?.plan)
}

/// Makes sure that a keeper serves the cluster as it is now, and waits until it listens.
pub(crate) async fn start(plan: &Plan) -> Result<()> {
    let directory = directory(plan);
    let earlier = read_orders(&directory).ok();
    let machines = plan.numbers().filter_map(|number| plan.machine(number));
    let caller = std::env::var("SUDO_UID").ok().and_then(|id| id.parse().ok());
    let orders = Orders {
        plan: plan.clone(),
        networks: machines.filter_map(|machine| Some(machine.network.metadata().ok()?.ino())).collect(),
        user: earlier.as_ref().map_or(caller, |earlier| earlier.user),
    };
    if earlier.as_ref() == Some(&orders) && run_dir::server(&directory).is_some() {
        return Ok(());
    }

    stop(plan).await?;
    std::fs::create_dir_all(&directory)?;
    std::fs::write(directory.join(ORDERS), serde_json::to_vec(&orders)?)?;
    let log = directory.join("log");

    let mut command = Command::new(std::env::current_exe()?);
    command.arg("keeper").arg(&directory).current_dir("/");
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(File::create(&log)?);
    process::detach(&mut command);
    let mut keeper = command.spawn()?;
    let output = keeper.stdout.take().context("the keeper has no output")?;

    let is_listening = programs::await_readiness(&mut keeper, output).context("start the keeper")?;
    let warnings = std::fs::read_to_string(&log)?;
    ensure!(is_listening, "{}", warnings.trim().trim_start_matches("isopod: "));
    eprint!("{warnings}");
    Ok(())
}

/// Ends the cluster's keeper, if there is one, and deletes its directory.
pub(crate) async fn stop(plan: &Plan) -> Result<()> {
    let directory = directory(plan);
    if let Some(pid) = find(&directory) {
        process::end(pid, ENDS_WITHIN, || find(&directory) == Some(pid)).await.context("stop the keeper")?;
    }
    mounts::remove_tree(&directory).with_context(|| format!("delete {}", directory.display()))
}

/// The keeper with this directory. It is known by its command line, because the directory may have been deleted.
fn find(directory: &Path) -> Option<i32> {
    programs::find_process(&format!("\0keeper\0{}\0", directory.display()))
}

/// The keeper's process. It ends when the cluster's network is gone.
pub async fn run(directory: &Path) -> Result<()> {
    let _lock = run_dir::Lock::take(directory)?;
    let Orders { plan, user, .. } = read_orders(directory)?;
    let machines: Vec<_> = plan.numbers().filter_map(|number| plan.machine(number)).collect();

    let held = plan.held_ports().map(published_ports::hold).collect::<Result<Vec<_>>>()?;
    let _forwarding = forward_ports(&plan, &held)?;
    let _registry = serve_registry(&plan, user)?;
    let mut dns = dns_relay::Relay::start(machines.iter().map(|machine| machine.network.clone()).collect());
    let replaced = Watcher::new()?;
    replaced.add(&plan.data_of(1), AddWatchFlags::IN_MOVED_TO)?;
    let mut copied = kubeconfig::original(&plan);
    terminal::print_line!("listening");

    while plan.namespace_dir().find(SWITCH).is_some() {
        let _ = tokio::time::timeout(INTERVAL, replaced.changed()).await;

        let current = kubeconfig::original(&plan);
        if current.is_some() && current != copied {
            match kubeconfig::copy_to_host(&plan) {
                Ok(()) => copied = current,
                Err(error) => tracing::warn!("failed to update the host's kubeconfig: {error:#}"),
            }
        }

        dns.reload().await;
        for machine in machines.iter().filter(|_| plan.has_own_files) {
            if let Err(error) = machine.enter(view::refresh) {
                tracing::debug!("failed to refresh a node's view of the host's files: {error:#}");
            }
        }
    }
    Ok(())
}

/// For a cluster without root, passes the connections to the `held` ports on. Firewall rules do that for root's.
fn forward_ports(plan: &Plan, held: &[std::net::TcpListener]) -> Result<JoinSet<()>> {
    let mut servers = JoinSet::new();
    let Some(uplink) = uplink::find(plan).map(Arc::new) else { return Ok(servers) };

    for (port, listener) in plan.held_ports().zip(held) {
        let address = if Some(*port) == plan.api_port { plan.server_address() } else { plan.node_address(1) };
        listener.set_nonblocking(true)?;
        let listener = tokio::net::TcpListener::from_std(listener.try_clone()?)?;
        servers.spawn(uplink::forward(listener, uplink.clone(), SocketAddr::new(address, port.node)));
    }
    Ok(servers)
}

/// Serves the registry on the loopback of the host and of each machine, so that an image has one name everywhere.
fn serve_registry(plan: &Plan, user: Option<u32>) -> Result<JoinSet<()>> {
    let mut servers = JoinSet::new();
    let Some(port) = plan.registry_port else { return Ok(servers) };
    let registry = Arc::new(Registry::open(plan.data_dir.join(registry::DIRECTORY), plan.clone())?);
    let listen = |port: u16| Ok(transport::socket::listen(SocketAddr::from((Ipv4Addr::LOCALHOST, port)))?);

    let of_host: Result<_> = listen(port);
    let of_host = of_host.with_context(|| format!("--registry-port: cannot use 127.0.0.1:{port}"))?;
    let access = Access::Administrators { user, kubeconfig: plan.kubeconfig.clone() };
    servers.spawn(registry.clone().serve(tokio::net::TcpListener::from_std(of_host)?, access));

    for number in plan.numbers() {
        let Some(machine) = plan.machine(number) else { continue };
        for &port in plan.former_registry_ports.iter().chain([&port]) {
            match machine.enter(|| listen(port)) {
                Ok(listener) => {
                    servers.spawn(
                        registry.clone().serve(tokio::net::TcpListener::from_std(listener)?, Access::Node),
                    );
                }
                Err(error) => {
                    tracing::warn!(node = plan.name(number), port, %error, "a node cannot use the registry")
                }
            }
        }
    }
    Ok(servers)
}
