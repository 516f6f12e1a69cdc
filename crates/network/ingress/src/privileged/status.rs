//! Writes the addresses at which Ingresses are served into their status.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use client::{Client, Informer, Selection};
use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use kube::api::{Patch, PatchParams};
use serde_json::{Value, json};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use crate::config::table::{claims, is_ours, key, settings};
use crate::privileged::gateway_status::Gateways;
use crate::privileged::proxy_service;
use crate::{NAMESPACE, PROXY_LABEL, PROXY_SERVICE};

const GATHER: Duration = Duration::from_millis(100);
const RETRY: Duration = Duration::from_secs(5);

/// Runs until `shutdown`, once for a cluster. Gateways share the nodes' addresses.
pub async fn run(client: Client, shutdown: CancellationToken) -> anyhow::Result<()> {
    run_with(client, false, shutdown).await
}

/// Like [`run`]; with `own_addresses`, each Gateway gets dedicated addresses from a LoadBalancer Service.
pub async fn run_with(
    client: Client,
    own_addresses: bool,
    shutdown: CancellationToken,
) -> anyhow::Result<()> {
    let ingresses: Informer<Ingress> = client.informer();
    let classes: Informer<IngressClass> = client.informer();
    let nodes: Informer<Node> = client.informer();
    let own = Selection::namespace(NAMESPACE).with_labels(PROXY_LABEL);
    let proxies: Informer<EndpointSlice> = client.informer_selected(own);
    let changed = Arc::new(Notify::new());
    let wake = changed.clone();
    ingresses.subscribe(move |_| wake.notify_one());
    let wake = changed.clone();
    classes.subscribe(move |_| wake.notify_one());
    let wake = changed.clone();
    let ready = nodes.project(|node| is_ready(node).then_some(()), move || wake.notify_one());
    let wake = changed.clone();
    proxies.subscribe(move |_| wake.notify_one());
    let services: Informer<Service> =
        client.informer_selected(Selection::namespace(NAMESPACE).with_name(PROXY_SERVICE));
    let wake = changed.clone();
    services.subscribe(move |_| wake.notify_one());
    let gateways = Gateways::new(&client, own_addresses, &changed);
    tokio::select! {
        () = shutdown.cancelled() => return Ok(()),
        _ = async { tokio::join!(gateways.watched.synced(), ingresses.synced(), classes.synced(), nodes.synced(), proxies.synced(), services.synced()) } => {}
    }
    let mut published = Published::default();
    loop {
        let slices = proxies.list_typed(None);
        let proxies = addresses(&slices, |node| ready.contains(node));
        let classes = classes.list_typed(None);
        let (ours, others): (Vec<Ingress>, Vec<Ingress>) =
            ingresses.list_typed(None).into_iter().partition(|ingress| is_ours(ingress, &classes));
        let mut fine = gateways.write(&client, &proxies, claims(&ours), settings(&classes)).await;

        let service = services.get_typed(NAMESPACE, PROXY_SERVICE);
        if service.is_some() {
            fine &= proxy_service::write_readiness(&client, &slices, |node| ready.contains(node)).await;
        }

        let balanced = service.as_ref().and_then(proxy_service::addresses);
        let addresses = balanced.unwrap_or_else(|| proxies.keys().map(ToString::to_string).collect());
        for ingress in ours.iter().filter(|ingress| addresses_now(ingress) != addresses) {
            if let Err(error) = write(&client, ingress, &addresses).await {
                tracing::debug!(ingress = key(ingress), %error, "the status could not be written; will be retried");
                fine = false;
            }
        }

        for ingress in published.abandoned(&others) {
            if let Err(error) = write(&client, ingress, &BTreeSet::new()).await {
                tracing::debug!(ingress = key(ingress), %error, "the status could not be cleared; will be retried");
                fine = false;
            }
        }
        if fine {
            published = Published { ingresses: ours.iter().map(key).collect(), addresses };
        }

        tokio::select! {
            () = shutdown.cancelled() => return Ok(()),
            () = changed.notified() => tokio::time::sleep(GATHER).await,
            () = tokio::time::sleep(RETRY), if !fine => {}
        }
    }
}

/// The Ingresses that were served in the last round, and the addresses that were written into their status.
#[derive(Default)]
struct Published {
    ingresses: BTreeSet<String>,
    addresses: BTreeSet<String>,
}

impl Published {
    /// Returns the Ingresses that have just gone to another class, and still have these addresses. Their status would
    /// claim that they are served, even if that class has no controller.
    fn abandoned<'a>(&self, others: &'a [Ingress]) -> Vec<&'a Ingress> {
        let was_ours = |ingress: &&Ingress| self.ingresses.contains(&key(ingress));
        others.iter().filter(was_ours).filter(|ingress| addresses_now(ingress) == self.addresses).collect()
    }
}

fn is_ready(node: &Node) -> bool {
    let mut conditions = node.status.iter().flat_map(|s| s.conditions.iter().flatten());
    conditions.any(|c| c.type_ == "Ready" && c.status == "True")
}

/// The addresses of proxies on nodes that are ready, with their nodes.
fn addresses(proxies: &[EndpointSlice], ready: impl Fn(&str) -> bool) -> BTreeMap<IpAddr, String> {
    let endpoints = proxies.iter().flat_map(|p| p.endpoints.iter().flatten());
    let on_ready = endpoints.filter_map(|e| Some((e, e.node_name.as_deref().filter(|n| ready(n))?)));
    on_ready
        .flat_map(|(e, node)| {
            e.addresses.iter().filter_map(move |ip| Some((ip.parse().ok()?, node.to_owned())))
        })
        .collect()
}

fn addresses_now(ingress: &Ingress) -> BTreeSet<String> {
    let balancer = ingress.status.as_ref().and_then(|s| s.load_balancer.as_ref());
    balancer.iter().flat_map(|b| b.ingress.iter().flatten()).filter_map(|i| i.ip.clone()).collect()
}

async fn write(client: &Client, ingress: &Ingress, addresses: &BTreeSet<String>) -> kube::Result<()> {
    let api = client.namespaced::<Ingress>(ingress.metadata.namespace.as_deref().unwrap_or_default());
    let name = ingress.metadata.name.as_deref().unwrap_or_default();
    let entries: Vec<Value> = addresses.iter().map(|ip| json!({"ip": ip})).collect();
    let patch = json!({"status": {"loadBalancer": {"ingress": entries}}});
    match api.patch_status(name, &PatchParams::default(), &Patch::Merge(patch)).await {
        Err(kube::Error::Api(status)) if status.is_not_found() => Ok(()),
        outcome => outcome.map(|_| ()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_proxys_own_addresses_are_removed_from_an_ingress_that_leaves_its_class() {
        let ingress = |name: &str, ip: &str| -> Ingress {
            apimachinery::object::typed(&json!({"metadata": {"namespace": "a", "name": name},
                "status": {"loadBalancer": {"ingress": [{"ip": ip}]}}}))
            .unwrap()
        };
        let others = [
            ingress("left", "192.0.2.2"),
            ingress("taken-over", "192.0.2.9"),
            ingress("never-ours", "192.0.2.2"),
        ];
        let published = Published {
            ingresses: others[..2].iter().map(key).collect(),
            addresses: ["192.0.2.2".to_owned()].into(),
        };

        assert_eq!(published.abandoned(&others), [&others[0]]);
    }

    #[test]
    fn only_proxies_on_ready_nodes_count() {
        let node = |name: &str, ready: &str| -> Node {
            apimachinery::object::typed(&json!({"metadata": {"name": name},
                "status": {"conditions": [{"type": "Ready", "status": ready}]}}))
            .unwrap()
        };
        let proxy = |node: &str, ip: &str| -> EndpointSlice {
            apimachinery::object::typed(
                &json!({"addressType": "IPv4", "endpoints": [{"addresses": [ip], "nodeName": node}]}),
            )
            .unwrap()
        };
        let proxies = [
            proxy("a", "192.0.2.2"),
            proxy("b", "192.0.2.1"),
            proxy("c", "192.0.2.3"),
            proxy("gone", "192.0.2.4"),
        ];
        let nodes = [node("a", "True"), node("b", "True"), node("c", "Unknown")];
        let ready =
            |name: &str| nodes.iter().any(|n| n.metadata.name.as_deref() == Some(name) && is_ready(n));
        let have: Vec<(String, String)> =
            addresses(&proxies, ready).into_iter().map(|(ip, node)| (ip.to_string(), node)).collect();
        let want =
            [("192.0.2.1", "b"), ("192.0.2.2", "a")].map(|(ip, node)| (ip.to_owned(), node.to_owned()));
        assert_eq!(have, want);
    }
}
