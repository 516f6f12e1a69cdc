//! Opens the metrics ports of the components that a Service selects, and labels the Node with them. See
//! [`component::scraping`].

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use client::{Client, Informer, Selection};
use component::Supervisor;
use component::scraping::{BuiltIn, IsInside, MetricsPorts, NAMESPACE, Opening};
use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Node, Service};
use kube::api::{Patch, PatchParams};
use serde_json::{Map, Value, json};
use tokio::sync::Notify;

const LABEL_AGAIN_AFTER: Duration = Duration::from_secs(5);

/// A node's task that follows the Services.
#[derive(Clone)]
pub(crate) struct Scraping {
    pub ports: MetricsPorts,
    pub node_name: String,
    pub addresses: Vec<IpAddr>,
    pub pod_ranges: Vec<IpNet>,
    /// Watches Services and Nodes.
    pub reader: Client,
    pub kubelet: Client,
}

impl Scraping {
    /// Must be called after all components of this machine have offered their ports.
    pub fn start(self, components: &mut Supervisor) {
        components.keep_running("metrics-ports", move |shutdown| {
            let this = self.clone();
            async move {
                shutdown.run_until_cancelled(this.run()).await;
                Ok(())
            }
        });
    }

    async fn run(&self) -> Infallible {
        let changed = Arc::new(Notify::new());
        let own: Informer<Node> = self.kubelet.informer_selected(Selection::all().with_name(&self.node_name));
        let notify = changed.clone();
        own.subscribe(move |_| notify.notify_one());

        let offered = self.ports.offered();
        let services = (!offered.is_empty()).then(|| self.reader.informer::<Service>());
        if let Some(services) = &services {
            let notify = changed.clone();
            services.subscribe(move |delta| {
                if delta.object().namespace() == NAMESPACE {
                    notify.notify_one();
                }
            });
            services.synced().await;
        }

        let mut is_inside = None;
        loop {
            let wanted = &services.as_ref().map(selected).unwrap_or_default() & &offered;
            if !wanted.is_empty() && is_inside.is_none() {
                is_inside = Some(self.follow_addresses().await);
            }
            self.ports.open(is_inside.clone().map(|is_inside| Opening {
                components: wanted.clone(),
                addresses: self.addresses.clone(),
                is_inside,
            }));

            match self.label(&own, &wanted).await {
                Ok(()) => changed.notified().await,
                Err(error) => {
                    tracing::warn!(
                        "failed to label this node with the metrics that it serves; will retry: {error:#}"
                    );
                    tokio::time::sleep(LABEL_AGAIN_AFTER).await;
                }
            }
        }
    }

    /// A pod on another node arrives with that node's address.
    async fn follow_addresses(&self) -> IsInside {
        let nodes = self.reader.informer::<Node>();
        let of_nodes = nodes.project(|node| Some(internal_addresses(node)), || {});
        nodes.synced().await;

        let pod_ranges = self.pod_ranges.clone();
        Arc::new(move |client| {
            pod_ranges.iter().any(|range| range.contains(&client))
                || of_nodes.values().iter().any(|addresses| addresses.contains(&client))
        })
    }

    async fn label(&self, own: &Informer<Node>, wanted: &BTreeSet<BuiltIn>) -> Result<()> {
        let Some(node) = own.get("", &self.node_name) else { return Ok(()) };
        let changes = label_changes(wanted, |label| node.attributes.label(label).is_some());

        if !changes.is_empty() {
            let patch = Patch::Merge(json!({"metadata": {"labels": changes}}));
            self.kubelet.all::<Node>().patch(&self.node_name, &PatchParams::default(), &patch).await?;
        }
        Ok(())
    }
}

fn selected(services: &Informer<Service>) -> BTreeSet<BuiltIn> {
    let of_namespace = services.list(Some(NAMESPACE));
    let decoded: Vec<Arc<Service>> =
        of_namespace.iter().filter_map(|service| services.view(service)).collect();
    decoded.iter().flat_map(|service| BuiltIn::selected_by(service)).collect()
}

fn internal_addresses(node: &Node) -> Vec<IpAddr> {
    let addresses = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
    let internal = addresses.filter(|address| address.type_ == "InternalIP");
    internal.filter_map(|address| address.address.parse().ok()).collect()
}

/// The merge patch that gives a Node exactly the labels of the `wanted` components.
fn label_changes(wanted: &BTreeSet<BuiltIn>, has_label: impl Fn(&str) -> bool) -> Map<String, Value> {
    let is_wrong = |component: &BuiltIn| has_label(component.node_label()) != wanted.contains(component);
    let change = |component: BuiltIn| {
        (component.node_label().to_owned(), wanted.contains(&component).then_some("true").into())
    };
    BuiltIn::ALL.into_iter().filter(is_wrong).map(change).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_patched_only_in_the_labels_that_are_wrong() {
        let present = [BuiltIn::Dns, BuiltIn::Store].map(BuiltIn::node_label);

        let changes = label_changes(&[BuiltIn::Dns, BuiltIn::Proxy].into(), |label| present.contains(&label));

        let want = json!({"metrics.isopod.io/etcd": null, "metrics.isopod.io/kube-proxy": "true"});
        assert_eq!(Value::Object(changes), want);
        assert!(label_changes(&BTreeSet::new(), |_| false).is_empty());
    }
}
