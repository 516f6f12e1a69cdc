//! The nftables scripts for the network namespace of a group's member. Pure.

use std::net::IpAddr;

use ipnet::IpNet;
use pod_options::NO_FORWARDING_DSCP;

pub const INTERFACE: &str = "eth0";
/// Docker's resolver, which many configurations of nginx and HAProxy name.
const DOCKER_RESOLVER: &str = "127.0.0.11";
/// In a container, the kernel may count a cgroup's level from a root that the kubelet does not see. So all are tried.
const CGROUP_LEVELS_MAX: u32 = 12;

/// A service's `ipv4_address` or `ipv6_address`, with its real addresses of that family.
pub struct FixedAddress {
    pub fixed: IpAddr,
    /// Where connections to it go.
    pub destination: Option<IpAddr>,
    /// Where its own connections come from.
    pub source: Option<IpAddr>,
}

fn family(address: IpAddr) -> &'static str {
    if address.is_ipv4() { "ip" } else { "ip6" }
}

/// Replaces a table in one transaction. Each chain has a name, a type with its hook, and rules.
fn table(name: &str, chains: &[(&str, &str, &[String])]) -> String {
    let chains: Vec<String> = chains
        .iter()
        .map(|(chain, kind, rules)| format!("chain {chain} {{\ntype {kind};\n{}\n}}", rules.join("\n")))
        .collect();
    format!(
        "add table inet {name}\ndelete table inet {name}\ntable inet {name} {{\n{}\n}}\n",
        chains.join("\n")
    )
}

/// Makes the addresses work that a container knows from Docker.
pub fn translation(resolver: Option<IpAddr>, addresses: &[FixedAddress]) -> String {
    let mut destinations = Vec::new();
    let mut sources = Vec::new();
    for FixedAddress { fixed, destination, source } in addresses {
        let ip = family(*fixed);
        destinations.extend(destination.map(|real| format!("{ip} daddr {fixed} dnat {ip} to {real}")));
        sources
            .extend(source.map(|real| format!("iifname {INTERFACE} {ip} saddr {real} snat {ip} to {fixed}")));
    }

    let mut own = destinations.clone();
    own.extend(resolver.map(|resolver| {
        format!("ip daddr {DOCKER_RESOLVER} meta l4proto {{ tcp, udp }} th dport 53 dnat ip to {resolver}")
    }));
    let masquerade = [format!("ct original ip daddr {DOCKER_RESOLVER} ct status dnat masquerade")];
    // The resolver needs route_localnet, which would open the pod's loopback addresses to other pods.
    let guard = ["saddr", "daddr"].map(|field| format!("iifname {INTERFACE} ip {field} 127.0.0.0/8 drop"));

    table(
        "isopod-addresses",
        &[
            ("guard", "filter hook prerouting priority -300", &guard),
            ("prerouting", "nat hook prerouting priority -90", &destinations),
            ("output", "nat hook output priority -90", &own),
            ("input", "nat hook input priority 100", &sources),
            ("postrouting", "nat hook postrouting priority 90", &masquerade),
        ],
    )
}

/// Lets only the processes in `cgroup` open connections through the pod's interface, except to the `direct` ranges.
/// `own` are that interface's addresses. The other processes' queries to `cluster_dns` are marked, so that they are not
/// forwarded.
///
/// It depends on no state of the tunnel, so there is no moment in a start or crash at which a client gets past it.
pub fn kill_switch(cgroup: &str, own: &[IpNet], direct: &[IpNet], cluster_dns: &[IpAddr]) -> String {
    let accept_owner: Vec<String> = (1..=CGROUP_LEVELS_MAX)
        .map(|level| format!("socket cgroupv2 level {level} \"{cgroup}\" accept"))
        .collect();

    let mut rules = vec![format!("oifname != {INTERFACE} accept"), "ip daddr 127.0.0.0/8 accept".into()];
    for range in own.iter().chain(direct) {
        rules.push(format!("{} daddr {} accept", family(range.addr()), range.trunc()));
    }
    rules.extend(accept_owner.clone());

    // The connections of a tunnel that has gone are established too, but have its address.
    for address in own.iter().map(IpNet::addr) {
        let from = format!("{} saddr {address}", family(address));
        rules.push(format!("{from} ct state established,related accept"));
        // WireGuard's encrypted packets keep the client's socket.
        rules.push(format!("{from} meta l4proto udp meta mark != 0 accept"));
    }

    // What remains has no process, such as neighbour discovery and WireGuard's handshakes.
    rules.extend(["meta l4proto tcp drop".into(), "meta skuid >= 0 drop".into()]);

    // Cluster DNS cannot see the mark of a TCP connection.
    let mut lookups = vec!["th dport != 53 accept".to_owned()];
    lookups.extend(accept_owner);
    for resolver in cluster_dns {
        let ip = family(*resolver);
        lookups.push(format!("{ip} daddr {resolver} udp dport 53 {ip} dscp set {NO_FORWARDING_DSCP}"));
        lookups.push(format!("{ip} daddr {resolver} tcp dport 53 tcp flags syn reject with tcp reset"));
    }

    let hook = "filter hook output priority 0";
    table("isopod-vpn", &[("output", hook, &rules), ("lookups", hook, &lookups)])
}
