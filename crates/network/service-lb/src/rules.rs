//! The nftables rules that spread a load balancer's connections over nodes. Pure.
//!
//! The announcing node passes packets to a peer on the link without rewriting their addresses. The peer's kube-proxy
//! treats them as if they came from the client, and replies go straight back (direct server return). conntrack on
//! the announcing node would see one direction only and call it invalid, so sets remember these flows instead.

use std::net::IpAddr;
use std::sync::Arc;

use ip_family::IpFamily;
use nftables::Part;

/// The limit of each set that packets fill. Flows that do not fit follow the hash alone.
const SET_SIZE: u32 = 65_536;
/// Longer than TCP's default keepalive time.
const ESTABLISHED_TIMEOUT: &str = "3h";
/// For UDP, SCTP, and TCP connections that are opening or closing.
const SHORT_TIMEOUT: &str = "2m";

/// A pool address whose connections are spread.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Balancer {
    pub address: IpAddr,
    /// Indexes of the interfaces on which this node announces the address. Empty on all other nodes.
    pub interfaces: Vec<u32>,
    pub affinity_s: Option<i32>,
    /// In the same order on every node, so that the next announcer hashes flows to the same targets.
    pub targets: Vec<Target>,
}

/// A node with endpoints.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Target {
    /// `None` for this node.
    pub peer: Option<Peer>,
    /// Keeps its connections, but gets no new ones.
    pub draining: bool,
}

/// Another node's address, and the index of the interface that reaches it without a router.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Peer {
    pub address: IpAddr,
    pub interface: u32,
}

/// The expression that identifies a packet's flow.
fn flow(family: IpFamily) -> String {
    format!("{0} saddr . {0} daddr . meta l4proto . th sport . th dport", family.nft_name())
}

fn flow_set(family: IpFamily) -> String {
    dynamic_set(&format!("{0} . {0} . inet_proto . inet_service . inet_service", family.nft_address_type()))
}

/// The condition that matches the error for a packet that is too big.
fn too_big(family: IpFamily) -> &'static str {
    match family {
        IpFamily::V4 => "icmp type destination-unreachable icmp code frag-needed",
        IpFamily::V6 => "icmpv6 type packet-too-big",
    }
}

fn dynamic_set(key_type: &str) -> String {
    format!("type {key_type}; flags dynamic,timeout; size {SET_SIZE};")
}

/// An address as part of a name.
fn label(address: IpAddr) -> String {
    address.to_string().replace(':', ".")
}

/// The rules that belong to no load balancer.
///
/// `prerouting` runs between kube-proxy's check of source ranges and its DNAT. `forward` drops what kube-proxy did
/// not translate, which a peer would otherwise route back to the announcing node.
pub fn base(family: IpFamily) -> String {
    let (ip, address_type) = (family.nft_name(), family.nft_address_type());
    let flow_set = flow_set(family);
    format!(
        "    set addresses {{ type {address_type}; }}
    map announced {{ type {address_type} : verdict; }}
    set closing {{ {flow_set} }}
    chain prerouting {{
        type filter hook prerouting priority -105; policy accept;
        {ip} daddr vmap @announced
    }}
    chain forward {{
        type filter hook forward priority -105; policy accept;
        {ip} daddr @addresses drop
    }}"
    )
}

impl Peer {
    fn chain(self) -> String {
        format!("to-{}-{}", label(self.address), self.interface)
    }

    fn flows(self) -> String {
        format!("flows-{}", label(self.address))
    }

    /// Unlike policy routing, `dup` needs no marks, routes or forwarding rules of the host's firewall. It does
    /// set IPv4's "don't fragment" flag.
    pub fn send_copy(self) -> String {
        format!("dup to {} device {}", self.address, self.interface)
    }

    /// Records a packet's flow and passes it on. Updates have rules of their own, because a full set ends a rule.
    fn rules(self) -> Vec<String> {
        let (flow, flows) = (flow(IpFamily::of(self.address)), self.flows());
        vec![
            format!("tcp flags syn delete @closing {{ {flow} }}"),
            format!("tcp flags fin,rst update @closing {{ {flow} timeout {SHORT_TIMEOUT} }}"),
            format!("update @{flows} {{ {flow} timeout {SHORT_TIMEOUT} }}"),
            format!(
                "tcp flags & (syn|fin|rst) == 0 {flow} != @closing \
                 update @{flows} {{ {flow} timeout {ESTABLISHED_TIMEOUT} }}"
            ),
            format!("{} drop", self.send_copy()),
        ]
    }
}

impl Balancer {
    pub fn part(&self) -> Part {
        let mut part = Part::default();
        part.elements.insert(("addresses".into(), self.address.to_string()), None);
        if self.interfaces.is_empty() {
            return part;
        }
        let interfaces: Vec<String> = self.interfaces.iter().map(ToString::to_string).collect();
        // Connections of this node's pods, and those that its endpoints already serve, are left to kube-proxy.
        let mut rules =
            vec![format!("iif != {{ {} }} accept", interfaces.join(", ")), "ct status dnat accept".into()];
        self.keep_flows(&mut part, &mut rules);
        self.choose_target(&mut part, &mut rules);
        let chain = format!("spread-{}", label(self.address));
        part.elements.insert(("announced".into(), self.address.to_string()), Some(format!("goto {chain}")));
        part.chains.insert(chain.into(), Arc::new(rules));
        part
    }

    /// Sends packets of known flows to the peer that has them.
    fn keep_flows(&self, part: &mut Part, rules: &mut Vec<String>) {
        let family = IpFamily::of(self.address);
        let flow = flow(family);
        let peers = || self.targets.iter().filter_map(|target| Some((target.peer?, target.draining)));
        // Path MTU discovery: only the node that has the connection can match the error to it.
        for (peer, _) in peers() {
            rules.push(format!("{} limit rate 1000/second {}", too_big(family), peer.send_copy()));
        }
        rules.push("meta l4proto != { tcp, udp, sctp } accept".into());
        for (peer, draining) in peers() {
            let (flows, chain) = (peer.flows(), peer.chain());
            // A reused port starts a new connection. UDP flows never end by themselves, so they move at once.
            rules.push(format!("tcp flags syn delete @{flows} {{ {flow} }}"));
            let protocols = if draining { "meta l4proto != udp " } else { "" };
            rules.push(format!("{protocols}{flow} @{flows} goto {chain}"));
            part.sets.insert(flows.into(), flow_set(family));
            part.chains.insert(chain.into(), Arc::new(peer.rules()));
        }
    }

    /// Picks the node for a new flow.
    fn choose_target(&self, part: &mut Part, rules: &mut Vec<String>) {
        let family = IpFamily::of(self.address);
        let (ip, address_type) = (family.nft_name(), family.nft_address_type());
        let mut choices = vec![];
        for target in self.targets.iter().filter(|target| !target.draining) {
            let mut verdict = target.peer.map_or("accept".into(), |peer| format!("goto {}", peer.chain()));
            if let Some(timeout) = self.affinity_s {
                // The hash alone would move clients whenever the targets change.
                let node = target.peer.map_or("local".into(), |peer| label(peer.address));
                let name = format!("clients-{}-{node}", label(self.address));
                let remember = format!("update @{name} {{ {ip} saddr timeout {timeout}s }}");
                part.sets.insert(name.clone().into(), dynamic_set(address_type));
                part.chains.insert(name.clone().into(), Arc::new(vec![remember, verdict]));
                verdict = format!("goto {name}");
                rules.push(format!("{ip} saddr @{name} {verdict}"));
            }
            choices.push(format!("{} : {verdict}", choices.len()));
        }
        if !choices.is_empty() {
            let port = if self.affinity_s.is_some() { "" } else { " . th sport" };
            let (count, choices) = (choices.len(), choices.join(", "));
            rules.push(format!("jhash {ip} saddr{port} mod {count} seed 1 vmap {{ {choices} }}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOCAL: Target = Target { peer: None, draining: false };

    fn peer(address: &str, draining: bool) -> Target {
        Target { peer: Some(Peer { address: address.parse().unwrap(), interface: 2 }), draining }
    }

    #[test]
    fn known_flows_and_clients_go_before_the_hash() {
        for (address, affinity_s, targets, want) in [
            ("192.0.2.200", None, vec![], &[][..]),
            (
                "192.0.2.200",
                None,
                vec![LOCAL, peer("192.0.2.2", false), peer("192.0.2.3", true)],
                &[
                    "FLOW @flows-192.0.2.2 goto to-192.0.2.2-2",
                    "meta l4proto != udp FLOW @flows-192.0.2.3 goto to-192.0.2.3-2",
                    "jhash ip saddr . th sport mod 2 seed 1 vmap { 0 : accept, 1 : goto to-192.0.2.2-2 }",
                ],
            ),
            (
                "fd00::9",
                Some(60),
                vec![Target { draining: true, ..LOCAL }, peer("fd00::2", false)],
                &[
                    "FLOW @flows-fd00..2 goto to-fd00..2-2",
                    "ip6 saddr @clients-fd00..9-fd00..2 goto clients-fd00..9-fd00..2",
                    "jhash ip6 saddr mod 1 seed 1 vmap { 0 : goto clients-fd00..9-fd00..2 }",
                ],
            ),
        ] {
            let address = address.parse().unwrap();
            let part = Balancer { address, interfaces: vec![2], affinity_s, targets }.part();
            let rules = part.chains[format!("spread-{}", label(address)).as_str()].iter();
            let jumps = rules.filter(|rule| rule.contains("goto") || rule.contains("vmap"));
            let got: Vec<String> =
                jumps.map(|rule| rule.replace(&flow(IpFamily::of(address)), "FLOW")).collect();
            assert_eq!(got, want);
            assert!(part.sets.values().all(|set| set.contains("size")), "{:?}", part.sets);
        }
    }

    #[test]
    fn only_the_announcing_node_passes_packets_on() {
        let (address, targets) = ("192.0.2.200".parse().unwrap(), vec![LOCAL, peer("192.0.2.2", false)]);
        let part = Balancer { address, interfaces: vec![], affinity_s: None, targets }.part();
        assert!(part.chains.is_empty() && part.sets.is_empty());
        assert_eq!(part.elements.keys().map(|(set, _)| set).collect::<Vec<_>>(), ["addresses"]);
    }
}
