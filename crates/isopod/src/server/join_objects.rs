//! Gives the crate `joining` this server's settings to publish, and grants the nodes' components their rights.

use anyhow::Result;
use client::Client;
use ingress::HttpsOverview;
use joining::cluster_info;
use joining::identities::{FLANNEL, NETWORK_POLICY, NODES};
use joining::rbac::{Grant, grant, group, let_read, user};
use kube_apiserver::authentication::returning_node;
use serde_json::{Value, json};

use crate::settings::{FlagValues, changed_trash_retention, join};

/// The flags that nodes share with the servers.
const SHARED_FLAGS: [&str; 9] = [
    "default-local-storage-path",
    "cluster-cidr",
    "service-cidr",
    "cluster-dns",
    "cluster-domain",
    "flannel-backend",
    "load-balancer-pool",
    "load-balancer-mode",
    "disable",
];

/// Applies all objects that a machine needs to join. `server` is the URL at which other machines reach this server.
pub async fn publish(
    admin: &Client,
    node: &node::Config,
    flag_values: &FlagValues,
    server: &str,
    ca: &str,
) -> Result<()> {
    // First, so that a machine which finds `cluster-info` has these rights already.
    grant(admin, cluster_roles()).await?;
    cluster_info::publish(admin, &published_settings(node, flag_values)?, server, ca).await?;

    let private_ca = ingress::private_ca::CONFIG_MAP;
    let_read(admin, "kube-system", private_ca, "system:isopod:private-ca", json!([group(NODES)])).await?;

    let users = json!([group("system:authenticated")]);
    let_read(admin, HttpsOverview::NAMESPACE, HttpsOverview::CONFIG_MAP, "system:isopod:https", users)
        .await?;

    let dns = dns_readers();
    let_read(
        admin,
        "kube-system",
        cluster_dns::CUSTOM_CONFIG_MAP,
        "system:isopod:node-dns-custom",
        dns.clone(),
    )
    .await?;
    let_read(admin, "kube-system", cluster_dns::CONFIG_MAP, "system:isopod:node-dns", dns).await
}

fn published_settings(node: &node::Config, flag_values: &FlagValues) -> Result<cluster_info::Config> {
    let cluster_dns = join(&node.cluster_dns()?);
    let shared = SHARED_FLAGS.iter().filter_map(|name| {
        // Nodes restart when a value changes, and `cluster-dns` has no static default.
        let value = if *name == "cluster-dns" { &cluster_dns } else { flag_values.get(*name)? };
        let value = value.trim_matches(['[', ']']);
        (!value.is_empty()).then(|| ((*name).to_owned(), value.to_owned()))
    });

    let mut shared_flags = Vec::from_iter(shared);
    if let Some(retention) = changed_trash_retention(node.cluster.trash_retention) {
        shared_flags.push(("trash-retention".into(), retention));
    }
    if let Some(failover) = node.cluster.failover.unless_default() {
        shared_flags.push(("failover".into(), failover.into()));
    }

    Ok(cluster_info::Config {
        cluster_domain: node.cluster.cluster_domain.clone(),
        cluster_cidr: join(&node.cluster.cluster_cidr),
        service_cidr: join(&node.cluster.service_cidr),
        cluster_dns: node.cluster_dns()?,
        shared_flags,
        allow_routing_from: join(&node.cluster.allow_routing_from),
    })
}

/// Agents read for all their components as [`NETWORK_POLICY`], over one connection.
fn dns_readers() -> Value {
    json!([user(NETWORK_POLICY)])
}

/// The rights that a node's components have in the whole cluster.
fn cluster_roles() -> Vec<Grant> {
    let read = |group: &str, resources: &[&str]| json!({"apiGroups": [group], "resources": resources, "verbs": ["get", "list", "watch"]});
    vec![
        (
            "system:isopod:node-tunnel",
            Some(json!([{"nonResourceURLs": [tunnel::PATH], "verbs": ["get"]}])),
            json!([group(NODES)]),
        ),
        (
            "system:isopod:node-return",
            Some(json!([{"nonResourceURLs": [returning_node::PATH], "verbs": ["post"]}])),
            json!([group(NODES)]),
        ),
        (
            "system:isopod:node-images",
            Some(json!([{"nonResourceURLs": [image_transfer::CATALOG_PATH], "verbs": ["get"]}])),
            json!([group(NODES)]),
        ),
        ("system:isopod:node-flannel", Some(json!([read("", &["nodes"])])), json!([user(FLANNEL)])),
        (
            "system:isopod:node-dns",
            Some(json!([
                read("", &["services", "namespaces", "nodes"]),
                read("discovery.k8s.io", &["endpointslices"])
            ])),
            dns_readers(),
        ),
        (
            "system:isopod:node-network-policy",
            Some(json!([
                read("", &["pods", "namespaces", "nodes"]),
                read("networking.k8s.io", &["networkpolicies"]),
                read("apiextensions.k8s.io", &["customresourcedefinitions"]),
                read("policy.networking.k8s.io", &["*"]),
            ])),
            json!([user(NETWORK_POLICY)]),
        ),
    ]
}
