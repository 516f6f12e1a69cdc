//! The proxy's table: the base rules and a part for each service.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Instant;

use ip_family::IpFamily;
use ipnet::IpNet;

use crate::ruleset::*;

pub const TABLE: &str = "kube-proxy";

/// The inputs to the base rules, which belong to no service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Base {
    pub family: IpFamily,
    pub local_traffic: LocalTraffic,
    pub masquerade_all: bool,
    pub masquerade_mark: u32,
    /// `None`: all local addresses.
    pub node_port_ips: Option<Vec<IpAddr>>,
    /// Node ports on 127.0.0.1 as well.
    pub localhost_node_ports: bool,
    pub service_cidrs: Vec<IpNet>,
}

/// The desired table, and what else is known of the services in it.
pub struct Table {
    base: Base,
    table: nftables::Table,
    services: BTreeMap<String, Facts>,
}

/// State derived for a service in addition to its rules.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Facts {
    pub udp: BTreeSet<UdpService>,
    pub local_ready: usize,
    pub health_check_port: u16,
    pub no_local: NoLocal,
}

impl Table {
    pub fn new(base: Base) -> Table {
        let name = format!("{} {TABLE}", base.family.nft_name());
        let table = nftables::Table::new(name, base.render());
        Table { base, table, services: BTreeMap::new() }
    }

    /// The services that have such additional state.
    pub fn services(&self) -> &BTreeMap<String, Facts> {
        &self.services
    }

    /// Returns whether the base changed, which takes a full transaction.
    pub fn set_base(&mut self, base: Base) -> bool {
        if self.base == base {
            return false;
        }
        self.table.set_base(base.render());
        self.base = base;
        true
    }

    /// Stores new service rules and returns the transaction that applies the difference; empty if nothing changed.
    pub fn update(&mut self, changes: Vec<(String, Option<ServiceRules>)>, now: Instant) -> String {
        let parts = changes.into_iter().map(|(service, rules)| {
            let ServiceRules { part, udp, local_ready, health_check_port, no_local } =
                rules.unwrap_or_default();
            let facts = Facts { udp, local_ready, health_check_port, no_local };
            // Most services have no facts that are ever read.
            let of_interest = Facts { local_ready: 0, ..facts.clone() } != Facts::default();
            match of_interest {
                true => self.services.insert(service.clone(), facts),
                false => self.services.remove(&service),
            };
            (service, Some(part))
        });
        let parts = parts.collect();
        self.table.update(parts, now)
    }

    pub fn next_sweep(&self) -> Option<Instant> {
        self.table.next_sweep()
    }

    pub fn sweep(&mut self, now: Instant) -> String {
        self.table.sweep(now)
    }

    /// The rules, for the driver that sends them to the kernel.
    pub fn rules(&mut self) -> &mut nftables::Table {
        &mut self.table
    }

    /// The UDP mappings of all services.
    pub fn udp(&self) -> impl Iterator<Item = &UdpService> {
        self.services.values().flat_map(|facts| &facts.udp)
    }

    #[cfg(test)]
    pub fn full(&mut self) -> Vec<String> {
        self.table.full()
    }
}

/// Maps and chains for services with a cluster IP alone: `balance-3` picks one of three endpoints, `endpoint-2` sends
/// to the last of them.
fn shared_chains(family: IpFamily) -> String {
    let (ip, kind) = (family.nft_name(), family.nft_address_type());
    let mut out = String::new();
    for (number, map) in ENDPOINTS.iter().enumerate() {
        let choices: Vec<String> = (0..=number).map(|n| format!("{n} : goto endpoint-{n}")).collect();
        out.push_str(&format!(
            "    map {map} {{ type {kind} . inet_proto . inet_service : {kind} . inet_service; }}
    chain endpoint-{number} {{
        meta l4proto {{ tcp, udp, sctp }} dnat {ip} to {ip} daddr . meta l4proto . th dport map @{map}
    }}
    chain balance-{} {{
        numgen random mod {} vmap {{ {} }}
    }}
",
            number + 1,
            number + 1,
            choices.join(", ")
        ));
    }
    out
}

impl Base {
    /// The base rules as text.
    ///
    /// Source ranges are checked before the translation of addresses, at priority -100. Missing endpoints are checked
    /// after it, and only for packets that were not translated: the policy Local refuses outsiders, but not pods and
    /// the node itself, and an endpoint on a host's network can have the address and port of a load balancer.
    fn render(&self) -> String {
        let (ip, kind) = (self.family.nft_name(), self.family.nft_address_type());
        let mark = self.masquerade_mark;
        let no_localhost = match (self.family, self.localhost_node_ports) {
            (IpFamily::V4, true) => "",
            (IpFamily::V4, false) => "ip daddr != 127.0.0.0/8 ",
            (IpFamily::V6, _) => "ip6 daddr != ::1 ",
        };
        let (node_port_set, node_port_match) = match &self.node_port_ips {
            None => (String::new(), format!("fib daddr type local {no_localhost}")),
            Some(ips) => {
                let mut ips: Vec<String> = ips.iter().map(ToString::to_string).collect();
                if self.localhost_node_ports && self.family == IpFamily::V4 {
                    ips.push("127.0.0.1".into());
                }
                let elements = if ips.is_empty() {
                    String::new()
                } else {
                    format!("elements = {{ {} }}; ", ips.join(", "))
                };
                (
                    format!("set nodeport-ips {{ type {kind}; {elements}}}"),
                    format!("{ip} daddr @nodeport-ips "),
                )
            }
        };
        let masquerade_cluster_ips = if self.masquerade_all {
            format!("{ip} daddr @{CLUSTER_IPS} jump {MARK_CHAIN}")
        } else if let Some(foreign) = self.local_traffic.does_not_match(self.family) {
            format!("{ip} daddr @{CLUSTER_IPS} {foreign} jump {MARK_CHAIN}")
        } else {
            String::new()
        };
        let cidrs: Vec<String> = self
            .service_cidrs
            .iter()
            .filter(|c| IpFamily::of(c.addr()) == self.family)
            .map(ToString::to_string)
            .collect();
        let drop_unallocated = match cidrs.is_empty() {
            true => String::new(),
            false => format!("{ip} daddr {{ {} }} drop", cidrs.join(", ")),
        };
        // With route_localnet, other hosts on the link could reach our loopback addresses. It may be
        // left on from a run with other settings.
        let guard_loopback = match self.family {
            IpFamily::V4 => "ip daddr 127.0.0.0/8 iifname != \"lo\" ct status & dnat == 0 ct state new drop",
            IpFamily::V6 => "",
        };
        let shared = shared_chains(self.family);
        format!(
            "    comment \"rules for kube-proxy\"
    set {CLUSTER_IPS} {{ type {kind}; }}
    set {HAIRPINS} {{ type {kind} . {kind} . inet_proto . inet_service; }}
    map {SERVICE_IPS} {{ type {kind} . inet_proto . inet_service : verdict; }}
    map {ALL_PORT_IPS} {{ type {kind} : verdict; }}
    map {NODE_PORTS} {{ type inet_proto . inet_service : verdict; }}
    map {NO_ENDPOINT_IPS} {{ type {kind} . inet_proto . inet_service : verdict; }}
    map {NO_ENDPOINT_NODE_PORTS} {{ type inet_proto . inet_service : verdict; }}
    map {FIREWALL_IPS} {{ type {kind} . inet_proto . inet_service : verdict; }}
    {node_port_set}
{shared}    chain {MARK_CHAIN} {{
        meta mark set meta mark or {mark:#x}
    }}
    chain {REJECT_CHAIN} {{
        reject
    }}
    chain service-endpoints-check {{
        ct status dnat return
        {ip} daddr . meta l4proto . th dport vmap @{NO_ENDPOINT_IPS}
    }}
    chain nodeport-endpoints-check {{
        ct status dnat return
        {node_port_match}meta l4proto . th dport vmap @{NO_ENDPOINT_NODE_PORTS}
    }}
    chain firewall-check {{
        {ip} daddr . meta l4proto . th dport vmap @{FIREWALL_IPS}
    }}
    chain cluster-ips-check {{
        {ip} daddr @{CLUSTER_IPS} reject
        {drop_unallocated}
    }}
    chain services {{
        {masquerade_cluster_ips}
        {ip} daddr . meta l4proto . th dport vmap @{SERVICE_IPS}
        {ip} daddr vmap @{ALL_PORT_IPS}
        {node_port_match}meta l4proto . th dport vmap @{NODE_PORTS}
    }}
    chain masquerading {{
        meta mark & {mark:#x} != 0 meta mark set meta mark xor {mark:#x} masquerade fully-random
        ct status dnat {ip} saddr . {ip} daddr . meta l4proto . th dport @{HAIRPINS} masquerade fully-random
    }}
    chain filter-prerouting {{
        type filter hook prerouting priority -110; policy accept;
        ct state new jump firewall-check
    }}
    chain filter-input {{
        type filter hook input priority -110; policy accept;
        {guard_loopback}
        ct state new jump nodeport-endpoints-check
        ct state new jump service-endpoints-check
    }}
    chain filter-forward {{
        type filter hook forward priority -110; policy accept;
        ct state new jump service-endpoints-check
        ct state new jump cluster-ips-check
    }}
    chain filter-output {{
        type filter hook output priority -110; policy accept;
        ct state new jump firewall-check
    }}
    chain filter-output-post-dnat {{
        type filter hook output priority -90; policy accept;
        ct state new jump service-endpoints-check
        ct state new jump cluster-ips-check
    }}
    chain nat-prerouting {{
        type nat hook prerouting priority -100; policy accept;
        jump services
    }}
    chain nat-output {{
        type nat hook output priority -100; policy accept;
        jump services
    }}
    chain nat-postrouting {{
        type nat hook postrouting priority 100; policy accept;
        jump masquerading
    }}"
        )
    }
}
