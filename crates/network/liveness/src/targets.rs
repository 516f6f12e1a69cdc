//! Reads from Nodes where the other nodes' kernels can be reached. Pure.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ip_family::IpFamily;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;
use kube::ResourceExt;
use serde_json::Value;

use crate::gateway::ANNOUNCEMENT;

const BACKEND_ANNOTATION: &str = "flannel.alpha.coreos.com/backend-type";
const DATA_ANNOTATION_V4: &str = "flannel.alpha.coreos.com/backend-data";
const DATA_ANNOTATION_V6: &str = "flannel.alpha.coreos.com/backend-v6-data";
const SITE_LABEL: &str = "isopod.io/site";
const KUBELET_PORT: u16 = 10250;

/// The addresses at which one node's kernel may answer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Target {
    /// The node's end of the pod network's tunnel.
    pub tunnel: Option<IpAddr>,
    /// The node's own address.
    pub machine: Option<IpAddr>,
    /// The TCP port that a firewall is most likely to leave open.
    pub kubelet_port: u16,
    /// Its pod ranges, in the IP families that both nodes have.
    pub ranges: Vec<PodRange>,
    /// Whether its Node is Ready. That only decides when it is probed.
    pub is_ready: bool,
}

/// How flannel carries packets between nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Backend {
    Vxlan,
    Wireguard,
    HostGw,
}

/// A pod range whose gateway answers probes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PodRange {
    pub network: IpNet,
    pub gateway: IpAddr,
    pub backend: Backend,
}

impl PodRange {
    /// `None` unless `node` has announced that it answers in `network`.
    fn announced(node: &Node, network: IpNet, backend: Backend) -> Option<PodRange> {
        let annotation = if network.addr().is_ipv4() { DATA_ANNOTATION_V4 } else { DATA_ANNOTATION_V6 };
        let data: Value = serde_json::from_str(node.annotations().get(annotation)?).ok()?;
        let gateway = network.hosts().find(|ip| *ip != network.network()).filter(is_remote_unicast)?;
        (data[ANNOUNCEMENT] == true).then_some(PodRange { network, gateway, backend })
    }

    pub fn family(&self) -> IpFamily {
        IpFamily::of(self.gateway)
    }
}

/// What probing needs of a Node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeAddresses {
    name: String,
    site: Option<String>,
    internal_ip: Option<IpAddr>,
    pod_range: Option<IpNet>,
    has_tunnel: bool,
    ranges: Vec<PodRange>,
    kubelet_port: u16,
    is_ready: bool,
}

impl NodeAddresses {
    pub fn of(node: &Node) -> Option<NodeAddresses> {
        let status = node.status.as_ref()?;
        let internal = status.addresses.iter().flatten().filter(|address| address.type_ == "InternalIP");
        let kubelet = status.daemon_endpoints.as_ref().and_then(|all| all.kubelet_endpoint.as_ref());
        let port = kubelet.and_then(|kubelet| u16::try_from(kubelet.port).ok()).filter(|port| *port != 0);

        let backend = match node.annotations().get(BACKEND_ANNOTATION).map(String::as_str) {
            Some("vxlan") => Some(Backend::Vxlan),
            Some("wireguard") => Some(Backend::Wireguard),
            Some("host-gw") => Some(Backend::HostGw),
            _ => None,
        };
        let networks = node.spec.iter().flat_map(|spec| spec.pod_cidrs.iter().flatten());
        let ranges =
            networks.filter_map(|network| PodRange::announced(node, network.parse().ok()?, backend?));

        Some(NodeAddresses {
            name: node.name_any(),
            site: node.labels().get(SITE_LABEL).cloned(),
            internal_ip: internal.filter_map(|address| address.address.parse().ok()).find(is_remote_unicast),
            pod_range: node.spec.as_ref().and_then(|spec| spec.pod_cidr.as_ref()?.parse().ok()),
            has_tunnel: matches!(backend, Some(Backend::Vxlan | Backend::Wireguard)),
            ranges: ranges.collect(),
            kubelet_port: port.unwrap_or(KUBELET_PORT),
            is_ready: is_ready(node),
        })
    }
}

pub fn is_ready(node: &Node) -> bool {
    let mut conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True")
}

fn is_remote_unicast(ip: &IpAddr) -> bool {
    let is_link_local = match ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    !(is_link_local || ip.is_loopback() || ip.is_multicast() || ip.is_unspecified())
}

/// What the node `own` probes, by node name.
pub fn of_peers(own: &str, has_flannel: bool, nodes: &[NodeAddresses]) -> BTreeMap<String, Target> {
    let Some(own) = nodes.iter().find(|node| node.name == own) else { return BTreeMap::new() };
    let is_shared =
        |range: &PodRange| has_flannel && own.ranges.iter().any(|own| own.family() == range.family());

    let target = |node: &NodeAddresses| {
        let has_tunnel = has_flannel && own.has_tunnel && node.has_tunnel;
        let tunnel = node.pod_range.filter(|_| has_tunnel).map(|range| range.network());
        // Behind another router, the same private address may belong to a stranger.
        let machine = node.internal_ip.filter(|_| node.site == own.site);
        let ranges = Vec::from_iter(node.ranges.iter().copied().filter(is_shared));

        let has_address = tunnel.or(machine).is_some() || !ranges.is_empty();
        let target =
            Target { tunnel, machine, kubelet_port: node.kubelet_port, ranges, is_ready: node.is_ready };
        has_address.then(|| (node.name.clone(), target))
    };
    nodes.iter().filter(|node| node.name != own.name).filter_map(target).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn node(number: u8, backend: &str, site: &str) -> NodeAddresses {
        let node = json!({
            "metadata": {"name": format!("n{number}"), "labels": {SITE_LABEL: site},
                "annotations": {BACKEND_ANNOTATION: backend}},
            "spec": {"podCIDR": format!("10.244.{number}.0/24")},
            "status": {"addresses": [{"type": "InternalIP", "address": format!("192.0.2.{number}")}]}});
        NodeAddresses::of(&serde_json::from_value(node).unwrap()).unwrap()
    }

    #[test]
    fn a_single_machine_has_nothing_to_probe() {
        assert!(of_peers("n1", true, &[node(1, "vxlan", "home")]).is_empty());
    }

    #[test]
    fn only_addresses_that_lead_to_the_node_are_probed() {
        for (has_flannel, backend, site, tunnel, machine) in [
            (true, "vxlan", "home", "10.244.2.0", "192.0.2.2"),
            (true, "host-gw", "home", "", "192.0.2.2"),
            (false, "vxlan", "home", "", "192.0.2.2"),
            (true, "wireguard", "office", "10.244.2.0", ""),
        ] {
            let nodes = [node(1, backend, "home"), node(2, backend, site)];
            let target = &of_peers("n1", has_flannel, &nodes)["n2"];
            assert_eq!(
                (target.tunnel, target.machine),
                (tunnel.parse().ok(), machine.parse().ok()),
                "{backend}"
            );
        }
    }

    #[test]
    fn a_pod_range_is_probed_only_in_a_family_that_both_nodes_announce() {
        const NEW: &str = r#"{"VNI":1,"VtepMAC":"0e:11:22:33:44:55","AnswersProbes":true}"#;
        const OLD: &str = r#"{"VNI":1,"VtepMAC":"0e:11:22:33:44:55"}"#;
        let node = |number: u8, [v4, v6]: [&str; 2]| {
            let node = json!({
                "metadata": {"name": format!("n{number}"),
                    "annotations": {BACKEND_ANNOTATION: "vxlan", DATA_ANNOTATION_V4: v4, DATA_ANNOTATION_V6: v6}},
                "spec": {"podCIDRs": [format!("10.244.{number}.0/24"), format!("fd00:{number}::/64")]},
                "status": {}});
            NodeAddresses::of(&serde_json::from_value(node).unwrap()).unwrap()
        };

        for (has_flannel, own, other, expected) in [
            (true, [NEW, NEW], [NEW, NEW], "10.244.2.1 fd00:2::1"),
            (true, [NEW, ""], [NEW, NEW], "10.244.2.1"),
            (true, [NEW, NEW], ["", NEW], "fd00:2::1"),
            (true, [NEW, NEW], [OLD, "null"], ""),
            (false, [NEW, NEW], [NEW, NEW], ""),
        ] {
            let targets = of_peers("n1", has_flannel, &[node(1, own), node(2, other)]);
            let ranges = targets.values().flat_map(|target| &target.ranges);
            assert_eq!(Vec::from_iter(ranges.map(|range| range.gateway.to_string())).join(" "), expected);
        }
    }
}
