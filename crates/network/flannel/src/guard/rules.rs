//! The guard's nftables rules for one IP family. Pure.

use std::net::IpAddr;

use cni::BRIDGE;
use ip_family::IpFamily;
use ipnet::IpNet;
use nftables::Part;

use crate::backend;
use crate::config::{Backend, GuardConfig};
use crate::masquerade::{self, KUBE_PROXY_MARK};

/// The set with the addresses of this node.
pub const OWN: &str = "own";
/// The set with the addresses of the other nodes.
pub const NODES: &str = "nodes";
/// The set with the addresses of the API servers. A server without a node calls webhooks from there.
pub const SERVERS: &str = "servers";
/// The set with the cluster IPs outside [`GuardConfig::service_cidrs`], which come from further ServiceCIDRs.
pub const FURTHER_SERVICES: &str = "further-services";
/// The set with the first addresses of the other nodes' pod subnets. It is used only for routes without a tunnel.
const POD_SUBNETS: &str = "pod-subnets";

/// A node with a subnet that is this many bits larger than this node's gets only a part of it into [`POD_SUBNETS`].
const SUBNET_BITS_MAX: u32 = 8;

/// What the rules of one IP family depend on, apart from the API's objects.
#[derive(Clone, Copy)]
pub struct Layout {
    /// The cluster's pod range.
    pub pods: IpNet,
    /// This node's part of it.
    pub lease: IpNet,
    /// The address of this node's interface to the other nodes, if it has one.
    pub external_ip: Option<IpAddr>,
    pub backend: Backend,
    /// Whether other nodes' pods may arrive without a tunnel.
    pub has_plain_routes: bool,
}

impl Layout {
    pub fn family(&self) -> IpFamily {
        IpFamily::of(self.lease.addr())
    }

    /// The family's name in nftables.
    pub fn ip(&self) -> &'static str {
        masquerade::family(&self.lease)
    }

    /// The part that puts the `addresses` of this family into `set`.
    pub fn part(&self, set: &'static str, addresses: impl IntoIterator<Item = IpAddr>) -> Part {
        let addresses = addresses.into_iter().filter(|address| IpFamily::of(*address) == self.family());
        let elements = addresses.map(|address| ((set.into(), address.to_string()), None));
        Part { elements: elements.collect(), ..Part::default() }
    }

    /// The part that admits the pods of another node.
    ///
    /// The subnet is cut into pieces of the size of this node's own, because nftables would refuse a set of ranges if
    /// two Nodes had overlapping subnets.
    pub fn part_for_pods(&self, subnet: IpNet) -> Part {
        if !self.has_plain_routes || subnet.contains(&self.lease) {
            return Part::default();
        }

        let length = self.lease.prefix_len();
        match subnet.subnets(length) {
            Ok(pieces) => {
                self.part(POD_SUBNETS, pieces.take(1 << SUBNET_BITS_MAX).map(|piece| piece.network()))
            }
            Err(_) => {
                self.part(POD_SUBNETS, IpNet::new(subnet.addr(), length).map(|around| around.network()))
            }
        }
    }

    /// The table's sets and chains.
    ///
    /// `prerouting` runs after connection tracking and before any address is translated, so node ports, load balancers
    /// and host ports still have the addresses under which they are published. Pods are recognized by the interface
    /// that they come from, because a neighbour can give itself any address.
    ///
    /// `forward` keeps a neighbour with a pod's address from being masqueraded as this node, which other nodes trust.
    pub fn base(&self, config: &GuardConfig) -> String {
        let (ip, pods) = (self.ip(), self.pods);
        let address_type = IpFamily::of(pods.addr()).nft_address_type();
        let sets = [OWN, NODES, SERVERS, FURTHER_SERVICES, POD_SUBNETS]
            .map(|set| format!("set {set} {{ type {address_type}; }}\n"))
            .concat();
        let ranges = self.list(config.service_cidrs.iter().chain([&pods]));
        let inside = self.inside_interfaces();
        let source_rules = self.source_rules(config).join("\n");
        let (vxlan_chains, masquerading_chain) = (self.vxlan_chains(), self.masquerading_chain());

        format!(
            "{sets}
            chain check-source {{
                {source_rules}
            }}
            chain from-outside {{
                fib daddr . iif type local accept
                goto check-source
            }}
            chain prerouting {{
                type filter hook prerouting priority -150; policy accept;
                ct state established,related accept
                iifname {{ {inside} }} accept
                {ip} daddr {{ {ranges} }} goto from-outside
                {ip} daddr @{FURTHER_SERVICES} goto from-outside
            }}
            chain forward {{
                type filter hook forward priority -150; policy accept;
                ct state established,related accept
                iifname {{ {inside} }} accept
                {ip} saddr {pods} ct status & dnat == 0 goto check-source
            }}
            {vxlan_chains}
            {masquerading_chain}"
        )
    }

    /// The `networks` of this family as the elements of a set, in which they must not overlap.
    fn list<'a>(&self, networks: impl IntoIterator<Item = &'a IpNet>) -> String {
        let of_family = networks.into_iter().filter(|network| IpFamily::of(network.addr()) == self.family());
        let merged = IpNet::aggregate(&of_family.map(IpNet::trunc).collect());
        merged.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
    }

    /// The interfaces behind which there are only this machine, pods and other nodes.
    fn inside_interfaces(&self) -> String {
        let tunnel = backend::tunnel_name(self.backend, self.family());
        let names = ["lo", BRIDGE].into_iter().chain(tunnel.as_deref());
        names.map(|name| format!("{name:?}")).collect::<Vec<_>>().join(", ")
    }

    /// Judges a packet that has come through neither the bridge nor the tunnel.
    fn source_rules(&self, config: &GuardConfig) -> Vec<String> {
        let ip = self.ip();
        let mut rules = vec![];
        let allowed = self.list(&config.allowed_networks);
        if !allowed.is_empty() {
            rules.push(format!("{ip} saddr {{ {allowed} }} accept"));
        }

        // WireGuard proves who a node is, and a node's address outside the tunnel proves nothing.
        let of_nodes = if matches!(self.backend, Backend::Wireguard(_)) { "drop" } else { "accept" };
        rules.push(format!("{ip} saddr @{OWN} drop"));
        rules.push(format!("{ip} saddr @{NODES} {of_nodes}"));
        rules.push(format!("{ip} saddr @{SERVERS} accept"));
        if self.has_plain_routes {
            rules.push(format!("{ip} saddr & {} == @{POD_SUBNETS} accept", self.lease.netmask()));
        }
        rules.push("counter drop".to_owned());
        rules
    }

    /// Accepts VXLAN only from other nodes, and lets no pod send it to them under this node's address. The network
    /// identifier is compared too, because other programs' tunnels can share the port.
    fn vxlan_chains(&self) -> String {
        let Backend::Vxlan { vni, port } = self.backend else { return String::new() };
        let ip = self.ip();
        let of_strangers = format!("udp dport {port} @th,96,24 {vni} {ip} saddr != @{NODES}");
        format!(
            "chain vxlan-input {{
                type filter hook input priority -150; policy accept;
                {of_strangers} counter drop
            }}
            chain vxlan-forward {{
                type filter hook forward priority -150; policy accept;
                {of_strangers} {ip} daddr @{NODES} counter drop
            }}"
        )
    }

    /// Gives the connections that would be masqueraded on their way to other nodes' pods the address that those nodes
    /// know. The kernel might choose another address of the interface, such as a temporary IPv6 address.
    fn masquerading_chain(&self) -> String {
        let Some(source) = self.external_ip.filter(|_| self.has_plain_routes) else { return String::new() };
        let (ip, pods, mask, inside) = (self.ip(), self.pods, self.lease.netmask(), self.inside_interfaces());
        format!(
            "chain postrouting {{
                type nat hook postrouting priority 99; policy accept;
                oifname {{ {inside} }} return
                {ip} saddr {pods} meta mark & {KUBE_PROXY_MARK} == 0 return
                {ip} daddr & {mask} == @{POD_SUBNETS} snat to {source} fully-random
            }}"
        )
    }
}
