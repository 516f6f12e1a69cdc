//! Chooses the way to another node where some nodes are behind NAT. Pure, and only for the WireGuard backend.
//!
//! The nodes behind one router form a site, and have its name in a label. They reach each other directly, and they open
//! the connections to nodes without a site. Two sites cannot reach each other, so a server relays between them.

use std::net::{IpAddr, Ipv4Addr};

use ip_family::IpFamily;

use crate::config::Backend;
use crate::lease::{Node, Peer};

/// What the ways to all other nodes depend on.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Position {
    site: Option<String>,
    /// The server that relays to other sites, for each IP family.
    relays: Vec<Peer>,
}

impl Position {
    /// The position of the node `own`. `nodes` lists all nodes, and is called only if `own` has a site.
    pub fn of(own: &Node, backend: Backend, nodes: impl FnOnce() -> Vec<Node>) -> Position {
        let Some(site) = site(own, backend) else { return Position::default() };

        // A relay sees the traffic in the clear. An agent cannot give itself a server's label.
        let mut servers = nodes();
        servers.retain(|node| node.is_server() && node.site().is_none());

        // All sites must choose the same one: WireGuard accepts a source only from the peer that it routes it to.
        let relay = |family: IpFamily| {
            let peers = servers
                .iter()
                .filter_map(|server| Some((server.is_lost(), from_outside(server, backend, family)?)));
            peers.min_by_key(|(is_lost, peer)| (*is_lost, peer.subnet)).map(|(_, peer)| peer)
        };
        Position {
            site: Some(site.to_owned()),
            relays: IpFamily::ALL.into_iter().filter_map(relay).collect(),
        }
    }

    /// How to reach the pods of `other`; `None` if there is no way.
    pub fn peer(&self, other: &Node, backend: Backend, family: IpFamily) -> Option<Peer> {
        let announced = other.peer(backend, family)?;
        match (self.site.as_deref(), site(other, backend)) {
            (None, None) => Some(announced),
            (Some(own), Some(theirs)) if own == theirs => Some(announced),
            (None, Some(_)) => Some(Peer { public_ip: IpAddr::V4(Ipv4Addr::UNSPECIFIED), ..announced }),
            (Some(_), None) => from_outside(other, backend, family),
            (Some(_), Some(_)) => {
                let relay = self.relays.iter().find(|relay| IpFamily::of(relay.subnet.addr()) == family)?;
                Some(Peer { subnet: announced.subnet, ..relay.clone() })
            }
        }
    }
}

fn site(node: &Node, backend: Backend) -> Option<&str> {
    node.site().filter(|_| matches!(backend, Backend::Wireguard(_)))
}

/// A rented machine's interface may have a private address, which the provider maps to its external one.
fn from_outside(node: &Node, backend: Backend, family: IpFamily) -> Option<Peer> {
    let announced = node.peer(backend, family)?;
    let external = node.public_ip_overwrite(family).or(node.external_ip(family));
    Some(Peer { public_ip: external.unwrap_or(announced.public_ip), ..announced })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::lease::{SERVER_LABEL, SITE_LABEL};
    use netlink::route::Key;

    /// Its key, its subnet and its addresses have the number in them.
    fn node(number: u8, label: &str, value: &str, ready: &str) -> Node {
        let data = json!({"PublicKey": Key([number; 32]).to_base64()}).to_string();
        let node = json!({
            "metadata": {"labels": {label: value}, "annotations": {
                "flannel.alpha.coreos.com/backend-data": data,
                "flannel.alpha.coreos.com/backend-type": "wireguard",
                "flannel.alpha.coreos.com/kube-subnet-manager": "true",
                "flannel.alpha.coreos.com/public-ip": format!("10.0.0.{number}")}},
            "spec": {"podCIDR": format!("10.244.{number}.0/24")},
            "status": {"addresses": [{"type": "ExternalIP", "address": format!("203.0.113.{number}")}],
                "conditions": [{"type": "Ready", "status": ready}]}});
        apimachinery::object::typed(&node).unwrap()
    }

    #[test]
    fn sites_call_other_nodes_and_reach_each_other_through_a_living_server() {
        let backend = Backend::Wireguard(Default::default());
        let nodes = [
            node(0, "rented", "agent", "True"),
            node(1, SERVER_LABEL, "true", "Unknown"),
            node(2, SERVER_LABEL, "true", "True"),
            node(3, SITE_LABEL, "home", "True"),
            node(4, SITE_LABEL, "home", "True"),
            node(5, SITE_LABEL, "office", "True"),
        ];

        for (from, to, address, key) in [
            (0, 2, "10.0.0.2", 2),
            (2, 3, "0.0.0.0", 3),
            (3, 0, "203.0.113.0", 0),
            (3, 4, "10.0.0.4", 4),
            (3, 5, "203.0.113.2", 2),
            (5, 3, "203.0.113.2", 2),
        ] {
            let position = Position::of(&nodes[from], backend, || nodes.to_vec());
            let peer = position.peer(&nodes[to], backend, IpFamily::V4).unwrap();
            assert_eq!(peer.public_ip.to_string(), address, "{from} to {to}");
            assert!(peer.has_key(Key([key; 32])), "{from} to {to}");
            assert_eq!(Some(peer.subnet), nodes[to].subnet(IpFamily::V4));
        }
    }
}
