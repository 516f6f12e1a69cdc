//! How the cluster of an ordinary user reaches the outside, and is reached.
//!
//! Such a user cannot change the host's network. So a further network namespace, the _uplink_, stands in for the host.
//! slirp4netns passes its connections out, and the keeper passes those to the host's ports in.

use std::fs::File;
use std::net::SocketAddr;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use host::namespaces::Machine;
use host::process;
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::task::JoinSet;

use crate::plan::Plan;
use crate::programs;

const NAME: &str = "uplink";
const PROGRAM: &str = "slirp4netns";
const INTERFACE: &str = "tap0";
const TUN: &str = "/dev/net/tun";
const CONNECTS_WITHIN: Duration = Duration::from_secs(10);

/// Fails unless this user can have an uplink.
pub fn check() -> Result<()> {
    ensure!(
        process::find_program(PROGRAM).is_some(),
        "a test cluster without root needs {PROGRAM}. Install it (apt-get install {PROGRAM}), or use sudo"
    );
    let tun = File::options().read(true).write(true).open(TUN);
    tun.map(drop).with_context(|| {
        format!("a test cluster without root needs {TUN}. Use sudo, or run: sudo chmod 666 {TUN}")
    })
}

/// Does `work` in the network that is the host's to the cluster.
pub fn on_host<T: Send>(plan: &Plan, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    match plan.is_rootless {
        true => find(plan).context("the cluster is down")?.enter(work),
        false => work(),
    }
}

pub fn find(plan: &Plan) -> Option<Machine> {
    plan.namespace_dir().find(NAME)
}

/// Creates the uplink of a cluster without root, and connects it to the outside. Keeps what exists of that.
pub fn start(plan: &Plan) -> Result<()> {
    if !plan.is_rootless {
        return Ok(());
    }
    let uplink = find(plan).map_or_else(|| plan.namespace_dir().make_network(NAME), Ok)?;
    if relay_of(&uplink).is_some() {
        return Ok(());
    }

    let log = plan.run_dir.join("machines/uplink.log");
    let (readiness, writer) = std::io::pipe()?;
    let mut command = Command::new(PROGRAM);
    command.args([
        "--configure",
        "--mtu=65520",
        "--disable-host-loopback",
        "--ready-fd=0",
        "--netns-type=path",
    ]);
    command.arg(&uplink.network).arg(INTERFACE).current_dir("/");
    command.stdin(writer).stdout(Stdio::null()).stderr(File::create(&log)?);
    process::detach(&mut command);
    let mut relay = command.spawn().with_context(|| format!("run {PROGRAM}"))?;
    drop(command);

    let is_ready =
        programs::await_readiness(&mut relay, readiness).with_context(|| format!("start {PROGRAM}"))?;
    ensure!(is_ready, "{PROGRAM} has ended: {}", std::fs::read_to_string(log)?.trim());
    Ok(())
}

fn relay_of(uplink: &Machine) -> Option<i32> {
    programs::find_process(&format!("\0{}\0{INTERFACE}\0", uplink.network.display()))
}

/// Ends the process that passes the uplink's connections out.
pub async fn stop(plan: &Plan) -> Result<()> {
    let Some(uplink) = find(plan) else { return Ok(()) };
    let Some(pid) = relay_of(&uplink) else { return Ok(()) };
    process::end(pid, Duration::from_secs(5), || relay_of(&uplink) == Some(pid)).await
}

/// Passes the connections of `listener` on to `target`, in the cluster's network, until the future is dropped.
pub async fn forward(listener: TcpListener, uplink: Arc<Machine>, target: SocketAddr) {
    let mut connections = JoinSet::new();
    loop {
        match listener.accept().await {
            Ok((client, _)) => {
                let passing = pass(client, uplink.clone(), target);
                connections.spawn(async move {
                    if let Err(error) = passing.await {
                        tracing::debug!(%target, "failed to pass a connection on: {error:#}");
                    }
                });
            }
            Err(error) => {
                tracing::warn!(%target, %error, "failed to accept a connection");
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
        while connections.try_join_next().is_some() {}
    }
}

async fn pass(client: TcpStream, uplink: Arc<Machine>, target: SocketAddr) -> Result<()> {
    let socket =
        uplink.enter(|| Ok(if target.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?))?;
    let server = tokio::time::timeout(CONNECTS_WITHIN, socket.connect(target)).await??;

    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    transport::relay::relay_tcp(client, server).await;
    Ok(())
}
