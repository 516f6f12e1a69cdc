//! Which DNS servers a service asks.
//!
//! As in Docker, a container asks a resolver that knows the services, which passes all other names on to the servers in
//! `dns`. That resolver is cluster DNS, and it learns of those servers from the service's Service.

use std::net::IpAddr;

use application::Workload;
use pod_options::Nameserver;
use serde_json::json;

use super::draft::{Draft, push};
use super::shared_network::{has_clients, is_vpn};
use crate::file::Membership;
use crate::names::object_name;
use crate::object::{Meta, extras};

/// As many as a `resolv.conf` takes.
const SERVERS_MAX: usize = 3;

/// Returns the servers that cluster DNS must ask for this service.
pub fn add(draft: &mut Draft<'_>) -> Vec<Nameserver> {
    add_settings(draft);

    let addresses = read_servers(draft);
    let is_vpn = is_vpn(draft.service) && has_clients(draft);
    if is_vpn && !addresses.is_empty() {
        draft.note(
            "dns",
            "to keep lookups in the tunnel, only these servers are asked. They do not know the services",
        );
    }

    // Cluster DNS asks from outside a tunnel, and cannot tell the containers on the host's network apart.
    if (is_vpn || draft.uses_host_network()) && !addresses.is_empty() {
        draft.pod["dnsPolicy"] = json!("None");
        draft.pod["dnsConfig"]["nameservers"] = json!(addresses);
        return Vec::new();
    }

    let mut servers = Vec::new();
    for address in addresses {
        match as_seen_from_node(draft, address) {
            Some(server) => servers.push(server),
            None => draft.note("dns", format!("{address} is the container itself, and is not asked")),
        }
    }
    draft.extras.await_address = !servers.is_empty();
    servers
}

fn add_settings(draft: &mut Draft<'_>) {
    let service = draft.service;
    if !service.dns_search.is_empty() {
        draft.pod["dnsConfig"]["searches"] = json!(service.dns_search);
    }

    for option in &service.dns_opt {
        let option = match option.split_once(':') {
            Some((name, value)) => json!({"name": name, "value": value}),
            None => json!({"name": option}),
        };
        push(&mut draft.pod["dnsConfig"]["options"], option);
    }
}

fn read_servers(draft: &mut Draft<'_>) -> Vec<IpAddr> {
    let mut addresses = Vec::new();
    for text in &draft.service.dns {
        match text.parse() {
            Ok(_) if addresses.len() == SERVERS_MAX => {
                draft.note("dns", format!("only the first {SERVERS_MAX} servers are asked"));
            }
            Ok(address) => addresses.push(address),
            Err(_) => draft.refuse("dns", format!("{text} is not an address")),
        }
    }
    addresses
}

/// A fixed address exists only inside pods, so its service stands for it. `None` for the container itself: a DNS server
/// that passes names on to its own resolver would get them back without end.
fn as_seen_from_node(draft: &Draft<'_>, address: IpAddr) -> Option<Nameserver> {
    let is_fixed = |network: &Membership| {
        network.ipv4_address.iter().chain(&network.ipv6_address).any(|fixed| fixed.parse() == Ok(address))
    };
    let mut own_project = draft.project.services.iter();
    let holder = own_project.find(|(_, service)| service.networks.values().flatten().any(is_fixed));

    if address.is_loopback() || holder.is_some_and(|(name, _)| name == draft.name) {
        return None;
    }
    if let Some((name, _)) = holder {
        let namespace = object_name(&draft.project.name);
        return Some(Nameserver::Member { namespace, service: object_name(name) });
    }

    // A pod has a label for each of its networks.
    let is_there = |(label, fixed): (&String, &Vec<IpAddr>)| {
        draft.labels.contains_key(label) && fixed.contains(&address)
    };
    let has_it = |other: &&Workload| extras(other).is_ok_and(|extras| extras.addresses.iter().any(is_there));
    Some(match draft.facts.containers.values().flatten().find(has_it) {
        Some(other) => {
            Nameserver::Member { namespace: other.namespace().into(), service: other.name().into() }
        }
        None => Nameserver::Address(address),
    })
}
