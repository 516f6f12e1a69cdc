//! A node reaches the pods of other nodes from its tunnel's address. A policy that admits the node admits that too. Pure.

use std::net::IpAddr;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;

use crate::model::Policy;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Tunnel {
    pub node: IpAddr,
    /// The first address of the node's pod range.
    pub source: IpAddr,
}

/// One for each internal address of the node that has a pod range of its family.
pub fn of_node(node: &Node) -> Vec<Tunnel> {
    let ranges = node.spec.iter().flat_map(|spec| spec.pod_cidrs.iter().flatten());
    let sources: Vec<IpAddr> = ranges.filter_map(|r| Some(r.parse::<IpNet>().ok()?.network())).collect();
    let addresses = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
    let tunnels = addresses.filter(|a| a.type_ == "InternalIP").filter_map(|a| {
        let node: IpAddr = a.address.parse().ok()?;
        Some(Tunnel { node, source: *sources.iter().find(|source| source.is_ipv4() == node.is_ipv4())? })
    });
    tunnels.collect()
}

/// The policy with the tunnels of the nodes that its ingress rules admit.
pub fn admitting(policy: &Policy, tunnels: &[Tunnel]) -> Policy {
    let mut policy = policy.clone();
    for rule in policy.ingress.iter_mut().flatten().filter(|rule| !rule.blocks.is_empty()) {
        let admitted = tunnels.iter().filter(|t| rule.blocks.iter().any(|block| block.contains(&t.node)));
        let all = admitted.map(|t| IpNet::from(t.source)).chain(rule.blocks.iter().copied()).collect();
        rule.blocks = IpNet::aggregate(&all);
    }
    policy
}
