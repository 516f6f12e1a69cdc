//! How the first server and the further machines wait for each other.

use std::io::ErrorKind;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use k8s_openapi::api::core::v1::Node;
use kube::api::{Patch, PatchParams};
use membership::discovery;
use membership::join_token::Token;
use serde_json::json;
use terminal::{command, print_line};

use super::context::{Context, Facts, POLL_INTERVAL, REQUEST_TIMEOUT, connect};
use crate::config::Join;

const ETCD_PEER_PORT: u16 = 2380;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// A k3s that has lost its quorum exits, and systemd starts it again after five seconds.
const QUIET_PERIOD: Duration = Duration::from_secs(15);
/// For `--ignore`.
const UNREACHABLE: &str = "unreachable-servers";

/// The command for the other servers, or for the workers; `None` if there are none.
pub fn instructions(context: &Context<'_>, for_servers: bool, token: &str) -> Option<String> {
    let Facts { others, url, disabled, volumes_dir, .. } = &context.facts;
    let machines = others.iter().filter(|machine| machine.is_server == for_servers);
    let names: Vec<_> = machines.map(|machine| machine.name.as_str()).collect();

    let mut command = command!("sudo isopod adopt --server", url, "--token", token);
    if !disabled.is_empty() {
        command = command!(..command, "--set", format!("disable={}", disabled.join(",")));
    }
    if *volumes_dir != context.config.data_dir.join("volumes") {
        command =
            command!(..command, "--set", format!("default-local-storage-path={}", volumes_dir.display()));
    }
    (!names.is_empty()).then(|| format!("Now run this on {}:\n  {command}", terminal::names(names.iter())))
}

/// Old servers that kept their quorum would go on as a second cluster, with the same volumes and addresses.
pub async fn await_other_servers(context: &Context<'_>, token: &str) {
    print_line!("{}", instructions(context, true, token).unwrap_or_default());

    let accepts_unreachable = context.config.ignored.iter().any(|name| name == UNREACHABLE);
    let servers: Vec<_> = context.facts.others.iter().filter(|machine| machine.is_server).collect();
    let mut reported = vec![State::Running; servers.len()];
    let mut quiet_since = Instant::now();
    loop {
        let is_last_round = quiet_since.elapsed() > QUIET_PERIOD;
        for (server, reported) in servers.iter().zip(&mut reported) {
            let state = probe(&server.addresses, context.facts.api_address.port()).await;
            if std::mem::replace(reported, state) != state {
                print_line!("  {} {}", server.name, state.describe());
            }
        }

        if reported.contains(&State::Running)
            || (reported.contains(&State::Unreachable) && !accepts_unreachable)
        {
            quiet_since = Instant::now();
        } else if is_last_round {
            return;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// What is known of an old server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Unreachable,
    Stopped,
    Running,
}

impl State {
    fn describe(self) -> String {
        match self {
            State::Unreachable => format!(
                "cannot be reached, and may still run. If it is off and will not start its old unit again, go on with \
                 isopod adopt --ignore {UNREACHABLE}"
            ),
            State::Stopped => "has stopped".into(),
            State::Running => "runs".into(),
        }
    }
}

async fn probe(addresses: &[String], api_port: u16) -> State {
    let mut state = State::Unreachable;
    for address in addresses {
        for port in [api_port, ETCD_PEER_PORT] {
            let connecting = tokio::net::TcpStream::connect((address.as_str(), port));
            match tokio::time::timeout(CONNECT_TIMEOUT, connecting).await {
                Ok(Ok(_)) => return State::Running,
                Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused && port == api_port => {
                    state = State::Stopped
                }
                _ => {}
            }
        }
    }
    state
}

/// Returns the cluster's CAs if the first server knows the token.
pub async fn verify(join: &Join) -> Result<String> {
    Ok(discovery::authorities(&join.server, &Token::parse(&join.token, &[])?).await?)
}

pub async fn prepare_join(context: &Context<'_>, join: &Join) -> Result<()> {
    let deadline = Instant::now() + context.config.timeout;
    while let Err(error) = verify(join).await {
        if Instant::now() > deadline {
            return Err(error.context("the first server has not been adopted yet"));
        }
        tracing::debug!(%error, "waiting for the first server");
        tokio::time::sleep(POLL_INTERVAL).await;
    }

    let has_joined = context.config.data_dir.join("pki/node.kubeconfig").exists();
    if context.facts.old.server.is_some() || has_joined {
        return Ok(());
    }

    // A token gets only the name of a node that is known to be silent.
    let client = connect(&context.facts.old.node_kubeconfig, Some(&join.server)).await?;
    let silent = Patch::Strategic(json!({"status": {"conditions": [{
        "type": "Ready", "status": "Unknown", "reason": "KubeletStopped", "message": "Isopod is taking the node over."
    }]}}));
    let nodes = kube::Api::<Node>::all(client);
    let parameters = PatchParams::default();
    let patched =
        tokio::time::timeout(REQUEST_TIMEOUT, nodes.patch_status(&context.facts.node, &parameters, &silent));
    patched.await?.context("report that the old kubelet has stopped").map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_a_server_that_refuses_connections_has_stopped() {
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind("127.0.58.1:0".parse().unwrap()).unwrap();
        let port = socket.local_addr().unwrap().port();
        // The first fails without a packet being sent.
        let addresses = ["\0", "127.0.58.1"].map(str::to_owned);

        assert_eq!(probe(&[], port).await, State::Unreachable);
        assert_eq!(probe(&addresses[..1], port).await, State::Unreachable);
        assert_eq!(probe(&addresses, port).await, State::Stopped);

        let _listener = socket.listen(1).unwrap();
        assert_eq!(probe(&addresses, port).await, State::Running);
    }
}
