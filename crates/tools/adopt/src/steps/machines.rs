//! How the first server and the further machines wait for each other.

use std::time::Instant;

use anyhow::{Context as _, Result};
use k8s_openapi::api::core::v1::Node;
use kube::api::{Patch, PatchParams};
use membership::discovery;
use membership::join_token::Token;
use serde_json::json;

use super::context::{Context, Facts, POLL_INTERVAL, REQUEST_TIMEOUT, connect, is_listening};
use crate::config::Join;
use crate::program::quote;

const ETCD_PEER_PORT: u16 = 2380;

/// The command for the other servers, or for the workers; `None` if there are none.
pub fn instructions(context: &Context<'_>, for_servers: bool, token: &str) -> Option<String> {
    let Facts { others, url, disabled, volumes_dir, .. } = &context.facts;
    let machines = others.iter().filter(|machine| machine.is_server == for_servers);
    let names: Vec<_> = machines.map(|machine| machine.name.as_str()).collect();

    let mut command = format!("sudo isopod adopt --server {} --token {}", quote(url), quote(token));
    if !disabled.is_empty() {
        command += &format!(" --set disable={}", disabled.join(","));
    }
    if *volumes_dir != context.config.data_dir.join("volumes") {
        command += &format!(" --set default-local-storage-path={}", quote(&volumes_dir.to_string_lossy()));
    }
    (!names.is_empty()).then(|| format!("Now run this on {}:\n  {command}", names.join(", ")))
}

/// Old servers that kept their quorum would go on as a second cluster, with the same volumes and addresses.
pub async fn await_other_servers(context: &Context<'_>, token: &str) {
    context.host.print(&instructions(context, true, token).unwrap_or_default());
    for machine in context.facts.others.iter().filter(|machine| machine.is_server) {
        for address in &machine.addresses {
            for port in [context.facts.api_address.port(), ETCD_PEER_PORT] {
                while is_listening((address.as_str(), port)).await {
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
            }
        }
        context.host.print(&format!("  {} no longer answers", machine.name));
    }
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
