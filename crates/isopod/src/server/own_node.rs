//! The node of a server.

use std::sync::Arc;

use anyhow::{Context, Result};
use apimachinery::user::SYSTEM_MASTERS;
use client::{Alone, Client};
use component::Supervisor;
use component::scraping::MetricsPorts;
use in_process::Local;
use k8s_openapi::api::core::v1::Node as NodeObject;
use kube::api::{ListParams, Patch, PatchParams};
use kube_apiserver::authentication::node_holder::Holder;
use node::edge::Access;
use node::{Clients, Node, kubelet_certificate};
use node_approver::node_holders;
use pki::Pki;
use serde_json::json;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

use super::identities::{component, service_account_clients};

const ROLE: &str = "node-role.kubernetes.io/control-plane";

/// Starts the node of a server, whose components reach the API within the process. See [`node::start`].
/// `is_only_server` is what [`super::control_plane::start`] returns.
pub fn start(
    components: &mut Supervisor,
    server: &super::Config,
    pki: &Pki,
    local: &Local,
    is_only_server: Alone,
    metrics_ports: MetricsPorts,
) -> Result<watch::Receiver<bool>> {
    let (config, node_name, node_ips) = (&server.node, server.name.as_str(), &server.api.node_ips);
    let admin = component(local, "system:isopod", &[SYSTEM_MASTERS], "isopod");
    let nodes = admin.informer::<NodeObject>();
    let name = node_name.to_owned();
    components.keep_running("node-role", move |shutdown| keep_role(admin.clone(), name.clone(), shutdown));

    kubelet_certificate(pki, node_name, node_ips)?;
    let (organizations, user) = (["system:nodes"], format!("system:node:{node_name}"));
    let node = Node {
        name: node_name.to_owned(),
        addresses: node_ips.to_vec(),
        liveness: Default::default(),
        alone: Alone::when(move || is_only_server.is_now() && nodes.len() <= 1),
        kubelet: config.components.kubelet()?,
        pki: config.pki_dir(),
        client_certificate: None,
        metrics_ports,
    };
    let access = |account| Access { client: service_account_clients(local)(account), source: local.source() };
    let clients = Clients {
        kubelet: component(&local.counted_apart(), &user, &organizations, "kubelet"),
        kube_proxy: component(&local.counted_apart(), "system:kube-proxy", &[], "kube-proxy"),
        flannel: service_account_clients(local)("flannel"),
        cluster_dns: access("cluster-dns"),
        network_policy: service_account_clients(local)("network-policy"),
        failover: Some(component(local, "system:isopod", &[SYSTEM_MASTERS], "isopod-liveness")),
        tunnels: None,
        ingress: Some(access("ingress")),
    };
    node::start(components, config, node, clients)
}

/// Gives this server's Node the label of its role, which a kubelet may not set, whenever it lacks it.
pub(super) async fn keep_role(admin: Client, name: String, shutdown: CancellationToken) -> Result<()> {
    let (changed, own) = (Arc::new(Notify::new()), name.clone());
    let lacks_role = move |node: &NodeObject| {
        let has_role = node.metadata.labels.as_ref().is_some_and(|labels| labels.contains_key(ROLE));
        // The version, because the label may be removed again before this has seen it.
        (node.metadata.name.as_ref() == Some(&own) && !has_role)
            .then(|| node.metadata.resource_version.clone())
    };
    let (nodes, notify) = (admin.informer::<NodeObject>(), changed.clone());
    let unlabelled = nodes.project(lacks_role, move || notify.notify_one());
    let (api, params) = (admin.all::<NodeObject>(), PatchParams::default());
    loop {
        if !unlabelled.values().is_empty() {
            // An agent may have had the name before. A server's kubelet has no client certificate, and thus no key.
            node_holders::record(&admin, &name, &Holder::since(jiff::Timestamp::now())).await;

            // kubeadm's value is empty and k3s' is `true`. The administrator's choice holds for further servers.
            let servers =
                api.list(&ListParams::default().labels(ROLE)).await.context("list the servers' nodes")?;
            let value =
                servers.items.iter().find_map(|node| node.metadata.labels.as_ref()?.get(ROLE).cloned());
            let patch = Patch::Merge(json!({"metadata": {"labels": {ROLE: value.unwrap_or_default()}}}));
            api.patch(&name, &params, &patch).await.context("label this server's node")?;
        }
        if shutdown.run_until_cancelled(changed.notified()).await.is_none() {
            return Ok(());
        }
    }
}
