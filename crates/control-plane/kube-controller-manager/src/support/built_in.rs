//! The endpoints of the Services that select a component which runs inside Isopod. See [`component::scraping`].

use std::sync::Arc;

use apimachinery::object::Encoded;
use client::{Delta, Informer, WorkQueue};
use component::scraping::{BuiltIn, NAMESPACE};
use k8s_openapi::api::core::v1::{Node, Service};
use serde::Deserialize;

use crate::Context;
use crate::support::pod_view::PodView;

/// A kubelet cannot give itself this label, and so cannot attract the scrapes of the control plane.
const SERVER_ROLE: &str = "node-role.kubernetes.io/control-plane";

/// What an endpoint has of its Node.
#[derive(Default, Deserialize)]
#[serde(default)]
struct NodeView {
    status: Status,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Status {
    addresses: Vec<Address>,
    conditions: Vec<Condition>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Address {
    r#type: String,
    address: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Condition {
    r#type: String,
    status: String,
}

fn serves(node: &Encoded, component: BuiltIn) -> bool {
    let has = |label| node.attributes.label(label).is_some();
    has(component.node_label()) && (has(SERVER_ROLE) || !component.runs_only_on_servers())
}

/// The pod that `component` would be on this node upstream. A node that is down keeps it, so that its scrapes fail.
fn stand_in(nodes: &Informer<Node>, node: &Arc<Encoded>, component: BuiltIn) -> Option<PodView> {
    let view = serves(node, component).then(|| nodes.view::<NodeView>(node))??;
    let Status { addresses, conditions } = &view.status;

    let addresses = addresses.iter().filter(|address| address.r#type == "InternalIP");
    let is_ready =
        conditions.iter().any(|condition| condition.r#type == "Ready" && condition.status == "True");
    Some(PodView::of_built_in(component, node.name(), addresses.map(|address| &*address.address), is_ready))
}

/// The stand-ins of the components that `service` selects.
pub(crate) fn stand_ins(nodes: &Informer<Node>, service: &Service) -> Vec<Arc<PodView>> {
    let of_component = |component| {
        nodes.list(None).into_iter().filter_map(move |node| stand_in(nodes, &node, component).map(Arc::new))
    };
    BuiltIn::selected_by(service).flat_map(of_component).collect()
}

/// Adds a Service to `queue` whenever its stand-ins change.
pub(crate) fn follow(ctx: &Context, queue: WorkQueue<String>) {
    let (nodes, services) = (ctx.client.informer::<Node>(), ctx.client.informer::<Service>());
    ctx.subscribe(&nodes.clone(), move |delta| {
        let (old, new) = match delta {
            Delta::Deleted(node) => (Some(node), None),
            _ => (delta.old(), Some(delta.object())),
        };
        let has_changed = |component: &BuiltIn| {
            let [old, new] = [old, new].map(|node| stand_in(&nodes, node?, *component));
            old != new
        };
        if !BuiltIn::ALL.iter().any(has_changed) {
            return;
        }

        for object in services.list(Some(NAMESPACE)) {
            let service = services.view::<Service>(&object).unwrap_or_default();
            if BuiltIn::selected_by(&service).next().is_some() {
                queue.add(object.key());
            }
        }
    });
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::support::fake_api::FakeApi;

    fn node(name: &str, labels: &[&str], ready: &str) -> Value {
        let labels: Value = labels.iter().map(|label| (*label, "true")).collect();
        json!({"metadata": {"name": name, "labels": labels}, "status": {
            "addresses": [{"type": "ExternalIP", "address": "203.0.113.1"}, {"type": "InternalIP", "address": "192.0.2.1"}],
            "conditions": [{"type": "Ready", "status": ready}]}})
    }

    #[tokio::test]
    async fn only_servers_that_serve_the_stores_metrics_stand_in_for_it_also_while_they_are_down() {
        let store = BuiltIn::Store.node_label();
        let service = json!({"metadata": {"namespace": NAMESPACE, "name": "store"},
            "spec": {"selector": {"component": "etcd"}, "ports": [{"port": 2381}]}});
        let api = FakeApi::with(vec![
            ("services", service.clone()),
            ("nodes", node("agent", &[store], "True")),
            ("nodes", node("down", &[store, SERVER_ROLE], "Unknown")),
            ("nodes", node("external", &[SERVER_ROLE], "True")),
            ("nodes", node("up", &[store, SERVER_ROLE], "True")),
        ])
        .await;
        let nodes = api.ctx.client.informer::<Node>();
        nodes.synced().await;

        let found = stand_ins(&nodes, &serde_json::from_value(service).unwrap());

        let mut found: Vec<_> = found
            .iter()
            .map(|pod| {
                (&*pod.spec.node_name, pod.addresses().collect::<String>(), pod.is_ready(), pod.reference())
            })
            .collect();
        found.sort_by_key(|(name, ..)| *name);
        assert_eq!(
            found,
            [("down", "192.0.2.1".into(), false, None), ("up", "192.0.2.1".into(), true, None)]
        );
    }
}
