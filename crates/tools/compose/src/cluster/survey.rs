//! Chooses a project's node, and reads what the conversion needs of the cluster.

use std::net::UdpSocket;

use anyhow::{Context, Result};
use apimachinery::quantity::Quantity;
use client::Selection;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::{self, Node};
use k8s_openapi::api::networking::v1::ServiceCIDR;

use super::migration::Stored;
use super::project::Namespace;
use crate::machine::Machine;
use crate::model::Facts;
use crate::object::Meta;

fn addresses(node: &Node) -> impl Iterator<Item = String> {
    let all = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
    all.filter(|address| address.type_ == "InternalIP").map(|address| address.address.clone())
}

fn conditions(node: &Node) -> impl Iterator<Item = &v1::NodeCondition> {
    node.status.iter().flat_map(|status| status.conditions.iter().flatten())
}

fn system(node: &Node) -> Option<&v1::NodeSystemInfo> {
    node.status.as_ref()?.node_info.as_ref()
}

fn memory(node: &Node) -> Option<u64> {
    let capacity = node.status.as_ref()?.capacity.as_ref()?.get("memory")?;
    Quantity::parse(&capacity.0).ok()?.value().try_into().ok()
}

/// The address of the node's pod bridge, which outlasts a change of the machine's address. Other networks than flannel's
/// may have no such bridge.
fn bridge_address(node: &Node) -> Option<String> {
    conditions(node).find(|condition| condition.reason.as_deref() == Some("FlannelIsUp"))?;

    let ranges =
        node.spec.as_ref()?.pod_cidrs.iter().flatten().filter_map(|range| range.parse::<IpNet>().ok());
    let range = ranges.min_by_key(|range| range.addr().is_ipv6())?;
    range.hosts().find(|address| *address != range.network()).map(|address| address.to_string())
}

/// `chosen` is the node that the user has named.
pub async fn survey(
    machine: &impl Machine,
    namespace: &Namespace,
    stored: &Stored,
    chosen: Option<String>,
) -> Result<Facts> {
    let mut settings = stored.settings.clone();
    let nodes = namespace.api.list_objects::<Node>(&Selection::all()).await?;
    let boot =
        std::fs::read_to_string("/proc/sys/kernel/random/boot_id").context("read this machine's boot ID")?;
    // A container has the boot ID of its host, but files of its own.
    let is_local = |node: &Node| {
        let has_address = || addresses(node).any(|address| UdpSocket::bind((address, 0)).is_ok());
        system(node).is_some_and(|system| system.boot_id == boot.trim())
            && (has_address() || machine.has_node(node.name()))
    };

    let node = match chosen.or(settings.node) {
        Some(name) => {
            let node = nodes.iter().find(|node| node.name() == name);
            Some(node.with_context(|| format!("there is no node {name}. Choose one with --node"))?)
        }
        None => nodes.iter().min_by_key(|node| {
            let mut taints = node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
            let is_ready =
                conditions(node).any(|condition| condition.type_ == "Ready" && condition.status == "True");
            (!is_local(node), !is_ready, taints.any(|taint| taint.effect != "PreferNoSchedule"))
        }),
    };
    settings.node = node.map(|node| node.name().to_owned());
    tracing::debug!(node = ?settings.node, "chose the project's node");

    let ranges = namespace.api.list_objects::<ServiceCIDR>(&Selection::all()).await?;
    let ranges = ranges.into_iter().filter_map(|range| range.spec?.cidrs).flatten();
    let node_address = node.and_then(|node| addresses(node).next());
    let mut facts = Facts {
        settings,
        host_gateway: node.and_then(bridge_address).or(node_address.clone()),
        node_address,
        node_architecture: node.and_then(system).map(|system| system.architecture.clone()),
        node_memory: node.and_then(memory),
        node_addresses: nodes.iter().flat_map(addresses).collect(),
        service_ranges: ranges.filter_map(|range| range.parse().ok()).collect(),
        is_local: node.is_some_and(is_local),
        has_nvidia_runtime: node.is_some_and(|node| node.label("runtime.isopod.io/nvidia") == "true"),
        ..Facts::default()
    };
    super::sites::add_facts(&stored.ingresses, &mut facts);
    super::sharing::survey(namespace, &mut facts).await?;
    Ok(facts)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_flannels_bridge_has_the_first_address_of_the_pod_range() {
        for (reason, ranges, expected) in [
            ("FlannelIsUp", json!(["fd00:1::/64", "10.244.3.0/24"]), Some("10.244.3.1")),
            ("FlannelIsUp", json!(["fd00:1::/64"]), Some("fd00:1::1")),
            ("CalicoIsUp", json!(["10.244.3.0/24"]), None),
        ] {
            let conditions = json!([{"type": "NetworkUnavailable", "status": "False", "reason": reason}]);
            let node = json!({"spec": {"podCIDRs": ranges}, "status": {"conditions": conditions}});
            assert_eq!(bridge_address(&apimachinery::object::typed(&node).unwrap()).as_deref(), expected);
        }
    }
}
