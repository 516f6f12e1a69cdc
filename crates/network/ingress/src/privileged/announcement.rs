//! Lists a node's proxy in an EndpointSlice, which is deleted with the Node.

use std::time::Duration;

use client::Client;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::api::{DeleteParams, PartialObjectMeta, Patch, PatchParams};
use serde_json::json;

use crate::config::node::Config;
use crate::{NAMESPACE, PROXY_LABEL, PROXY_SERVICE};

/// On a proxy's EndpointSlice. Only 0.7.0 reads it, and refuses to publish the console without it.
const SERVES_CONSOLE: &str = "ingress.isopod.local/serves-console";
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Makes this node's proxy known, so that its addresses get into the status of Ingresses and Gateways.
pub async fn announce(config: &Config, client: &Client) {
    // The Node may not be registered yet.
    while let Err(error) = publish(config, client).await {
        tracing::debug!(%error, "this node's proxy could not be made known yet");
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Undoes an earlier run's [`announce`], for a node on which another program now has one of the ports.
pub async fn withdraw(config: &Config, client: &Client) {
    let api = client.namespaced::<PartialObjectMeta<EndpointSlice>>(NAMESPACE);
    for index in 0..config.node_ips.len() {
        let name = slice_name(config, index);
        loop {
            match api.delete(&name, &DeleteParams::default()).await {
                Ok(_) => break,
                Err(kube::Error::Api(status)) if status.is_not_found() => break,
                Err(error) => tracing::debug!(%error, name, "failed to delete the proxy's EndpointSlice"),
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }
}

/// The slice for the node's address with this index.
fn slice_name(config: &Config, index: usize) -> String {
    let suffix = if index == 0 { "" } else { "-second" };
    format!("ingress-{}{suffix}", config.node_name)
}

async fn publish(config: &Config, client: &Client) -> kube::Result<()> {
    let node = client.all::<PartialObjectMeta<Node>>().get(&config.node_name).await?;
    let port = |name: &str, port: u16| json!({"name": name, "port": port, "protocol": "TCP"});
    let api = client.namespaced::<PartialObjectMeta<EndpointSlice>>(NAMESPACE);
    for (index, address) in config.node_ips.iter().enumerate() {
        let name = slice_name(config, index);
        let slice = json!({"apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice",
            "metadata": {"name": name, "namespace": NAMESPACE,
                "ownerReferences": [{"apiVersion": "v1", "kind": "Node", "name": config.node_name,
                    "uid": node.metadata.uid}],
                "annotations": {SERVES_CONSOLE: "true"},
                "labels": {PROXY_LABEL: "true", "kubernetes.io/service-name": PROXY_SERVICE,
                    "endpointslice.kubernetes.io/managed-by": "isopod"}},
            "addressType": if address.is_ipv4() { "IPv4" } else { "IPv6" },
            "endpoints": [{"addresses": [address], "nodeName": config.node_name,
                "conditions": {"ready": true, "serving": true, "terminating": false}}],
            "ports": [port("http", config.http_port), port("https", config.https_port)]});
        api.patch(&name, &PatchParams::apply("isopod").force(), &Patch::Apply(slice)).await?;
    }
    Ok(())
}
