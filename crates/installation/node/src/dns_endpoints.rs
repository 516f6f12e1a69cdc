//! Maintains the endpoints of `kube-system/kube-dns`. Each node that serves cluster DNS answers its own pods, so names
//! still resolve while other machines are down.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context, Result};
use client::{Client, Informer};
use k8s_openapi::api::core::v1::Node;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use crate::addons;

/// The label of nodes that serve cluster DNS on [`addons::DNS_PORT`] of their address.
pub const LABEL: &str = "isopod.io/cluster-dns";

/// As many as an EndpointSlice may hold. Pods of further nodes are answered by any of these.
const ENDPOINTS_MAX: usize = 1000;
/// Debounce delay: node changes arrive in bursts.
const SETTLE: Duration = Duration::from_millis(200);

/// Syncs the endpoints with the nodes, for the IP families of `services`. The local node is included from the start.
pub async fn keep(
    admin: &Client,
    own_name: &str,
    own_addresses: &[IpAddr],
    services: &[IpAddr],
    shutdown: &CancellationToken,
) -> Result<()> {
    let nodes: Informer<Node> = admin.informer();
    let changed = std::sync::Arc::new(tokio::sync::Notify::new());
    let notify = changed.clone();
    let servers = nodes.project(Server::of, move || notify.notify_one());
    // Without a node of its own, a server would withdraw all endpoints until it has listed the others.
    if shutdown.run_until_cancelled(nodes.synced()).await.is_none() {
        return Ok(());
    }

    let mut applied = vec![Value::Null; services.len()];
    loop {
        let (all, mut outcome) = (servers.values(), Ok(()));
        for (service, applied) in services.iter().zip(&mut applied) {
            let v4 = service.is_ipv4();
            let own_address = own_addresses.iter().copied().find(|ip| ip.is_ipv4() == v4);
            let wanted = endpoints(&all, own_name, own_address, v4);
            if wanted != *applied {
                outcome = outcome.and(addons::apply_dns_endpoints(admin, v4, &wanted).await);
                *applied = wanted;
            }
        }
        outcome.context("DNS endpoints")?;

        tokio::select! {
            () = shutdown.cancelled() => return Ok(()),
            () = changed.notified() => {}
        }
        tokio::select! {
            () = shutdown.cancelled() => return Ok(()),
            () = tokio::time::sleep(SETTLE) => {}
        }
    }
}

/// A node that serves cluster DNS.
#[derive(Clone, Debug, PartialEq)]
struct Server {
    name: String,
    addresses: Vec<IpAddr>,
    /// The node sends no heartbeats and may be off. A node that is merely not ready still serves DNS.
    lost: bool,
}

impl Server {
    fn of(node: &Node) -> Option<Server> {
        let serves = node.metadata.labels.iter().flatten().any(|(k, v)| k == LABEL && v == "true");
        let name = node.metadata.name.clone().filter(|_| serves)?;
        let status = node.status.as_ref();
        let addresses = status.iter().flat_map(|s| s.addresses.iter().flatten());
        let addresses = addresses.filter(|a| a.type_ == "InternalIP").filter_map(|a| a.address.parse().ok());
        let mut conditions = status.iter().flat_map(|s| s.conditions.iter().flatten());
        let lost = conditions.any(|c| c.type_ == "Ready" && c.status == "Unknown");
        Some(Server { name, addresses: addresses.collect(), lost })
    }
}

fn endpoints(servers: &[Server], own_name: &str, own_address: Option<IpAddr>, v4: bool) -> Value {
    let endpoint = |name: &str, address: &str, ready: bool| {
        json!({"addresses": [address], "nodeName": name, "hints": {"forNodes": [{"name": name}]},
            "conditions": {"ready": ready, "serving": ready, "terminating": false}})
    };
    let mut out: Vec<Value> =
        own_address.iter().map(|address| endpoint(own_name, &address.to_string(), true)).collect();
    for server in servers.iter().filter(|server| server.name != own_name) {
        if let Some(address) = server.addresses.iter().find(|ip| ip.is_ipv4() == v4) {
            out.push(endpoint(&server.name, &address.to_string(), !server.lost));
        }
    }
    out.truncate(ENDPOINTS_MAX);
    Value::Array(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_node_that_serves_dns_answers_its_own_pods() {
        let node = |name: &str, label: &str, address: &str, ready: &str| -> Node {
            serde_json::from_value(json!({"metadata": {"name": name, "labels": {LABEL: label}}, "status": {
                "addresses": [{"type": "InternalIP", "address": address}],
                "conditions": [{"type": "Ready", "status": ready}]}}))
            .unwrap()
        };
        let nodes = [
            node("a", "true", "192.0.2.1", "Unknown"),
            node("b", "true", "192.0.2.2", "True"),
            node("c", "true", "192.0.2.3", "Unknown"),
            node("d", "", "192.0.2.4", "True"),
            node("e", "true", "2001:db8::1", "True"),
        ];
        let servers: Vec<Server> = nodes.iter().filter_map(Server::of).collect();
        let short = |endpoints: Value| -> Vec<(String, bool)> {
            let all = endpoints.as_array().unwrap().clone();
            let name = |e: &Value| e["hints"]["forNodes"][0]["name"].as_str().unwrap().to_owned();
            all.iter().map(|e| (name(e), e["conditions"]["ready"] == true)).collect()
        };
        let four = endpoints(&servers, "a", Some("192.0.2.1".parse().unwrap()), true);
        assert_eq!(short(four), [("a".into(), true), ("b".into(), true), ("c".into(), false)]);
        assert_eq!(short(endpoints(&servers, "a", None, false)), [("e".into(), true)]);
    }
}
