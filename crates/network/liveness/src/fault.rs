//! The ways in which the pod network fails, in words for the user.

use ip_family::IpFamily;

use crate::targets::{Backend, PodRange};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The probing node's kernel refuses to send.
    NotSent,
    Unreachable,
    /// Packets arrive at the node, but do not get to its pods.
    NotForwarded,
}

impl Fault {
    /// What the node `own` has found at `range` of `node`, and what to check.
    pub fn describe(self, own: &str, node: &str, range: &PodRange) -> String {
        let network = range.network;
        match self {
            Fault::NotSent => format!(
                "node {own} cannot send to the pods of node {node}. \
                 Check that it has a route, and that its firewall accepts output to {network}"
            ),
            Fault::Unreachable => {
                format!("pods on node {node} ({network}) are unreachable from node {own}. {}", remedy(range))
            }
            Fault::NotForwarded => format!(
                "node {node} answers, but does not forward to its pods ({network}). \
                 Check the forwarding rules of its firewall, which must also pass probes to TCP port 0"
            ),
        }
    }
}

fn remedy(range: &PodRange) -> String {
    let port = match (range.backend, range.family()) {
        (Backend::Vxlan, _) => "8472/udp (vxlan)",
        (Backend::Wireguard, IpFamily::V4) => "51820/udp (wireguard)",
        (Backend::Wireguard, IpFamily::V6) => "51821/udp (wireguard)",
        (Backend::HostGw, _) => {
            return "Check that both nodes are in one network, which passes pods' addresses".into();
        }
    };
    format!("Check that {port} is open between both nodes, in both directions")
}
