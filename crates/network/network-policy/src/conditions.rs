//! Turns a policy's rule into nftables conditions, and declares the sets that they name. Pure.

use std::collections::{BTreeMap, BTreeSet};

use ip_family::IpFamily;
use ipnet::IpNet;
use nftables::{Name, Part};

use crate::model::{Direction, PodPeer, Port, Protocol, Rule, short_hash};

pub const FAMILIES: [IpFamily; 2] = [IpFamily::V4, IpFamily::V6];

pub fn pods_set(family: IpFamily, peer: &PodPeer) -> String {
    format!("pods{}-{}", family.digit(), peer.id)
}

/// Declares the set of the pod network's ranges.
pub fn ranges_set(family: IpFamily, ranges: &[IpNet]) -> String {
    let of_family = ranges.iter().filter(|range| IpFamily::of(range.addr()) == family);
    let ranges: Vec<String> = of_family.map(|range| range.trunc().to_string()).collect();
    let elements = match ranges.is_empty() {
        true => String::new(),
        false => format!("elements = {{ {} }}; ", ranges.join(", ")),
    };
    format!(
        "set ranges{} {{ type {}; flags interval; {elements}}}\n",
        family.digit(),
        family.nft_address_type()
    )
}

pub fn port_set(family: IpFamily, name: &str) -> String {
    format!("port{}-{name}", family.digit())
}

/// Port names end up in names of sets.
fn is_port_name(name: &str) -> bool {
    (1..=15).contains(&name.len())
        && name.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-')
}

/// A condition, and the family it holds for where it names addresses.
type Condition = (Option<IpFamily>, String);

/// Sets with constant elements, named after their content.
pub type Constants = BTreeMap<Name, String>;

/// The right side of a condition that is met by any of `values`. Several go into a named set, which all rules with the
/// same values share: the kernel looks through all sets of a table for each anonymous one it adds.
fn any_of(kind: &str, values: &[String], sets: &mut Constants) -> String {
    if let [value] = values {
        return value.clone();
    }
    let set = format!("type {kind}; flags interval; elements = {{ {} }};", values.join(", "));
    let name = format!("any-{}", short_hash(&set));
    let reference = format!("@{name}");
    sets.insert(name.into(), set);
    reference
}

/// The alternative match conditions of one policy rule.
pub fn conditions(rule: &Rule, direction: Direction, sets: &mut Constants) -> Vec<String> {
    let side = if direction == Direction::Ingress { "saddr" } else { "daddr" };
    let mut peers: Vec<Condition> = vec![];
    if rule.anyone {
        peers.push((None, String::new()));
    }
    for family in FAMILIES {
        let ip = family.nft_name();
        for peer in &rule.pods {
            peers.push((Some(family), format!("{ip} {side} @{} ", pods_set(family, peer))));
        }
        let blocks: Vec<_> = rule.blocks.iter().filter(|b| IpFamily::of(b.addr()) == family).collect();
        if blocks.iter().any(|b| b.prefix_len() == 0) {
            peers.push((Some(family), format!("meta nfproto ipv{} ", family.digit())));
        } else if !blocks.is_empty() {
            let blocks: Vec<String> = blocks.iter().map(ToString::to_string).collect();
            let blocks = any_of(family.nft_address_type(), &blocks, sets);
            peers.push((Some(family), format!("{ip} {side} {blocks} ")));
        }
    }
    let ports = match &rule.ports {
        None => vec![(None, String::new())],
        Some(ports) => port_conditions(ports, sets),
    };
    let mut out = vec![];
    for (peer_family, peer) in &peers {
        for (port_family, port) in &ports {
            if peer_family.is_none() || port_family.is_none() || peer_family == port_family {
                out.push(format!("{peer}{port}"));
            }
        }
    }
    out
}

fn port_conditions(ports: &[Port], sets: &mut Constants) -> Vec<Condition> {
    let mut out = vec![];
    for protocol in [Protocol::Tcp, Protocol::Udp, Protocol::Sctp] {
        let name = protocol.name();
        if ports.contains(&Port::Any(protocol)) {
            out.push((None, format!("meta l4proto {name} ")));
            continue;
        }
        let ranges = ports.iter().filter_map(|p| match p {
            Port::Range(of, first, last) if *of == protocol => Some((*first, *last)),
            _ => None,
        });
        let ranges = merged(ranges.collect());
        if !ranges.is_empty() {
            out.push((None, format!("{name} dport {} ", any_of("inet_service", &ranges, sets))));
        }
        let names: BTreeSet<&str> = ports
            .iter()
            .filter_map(|p| match p {
                Port::Named(of, port) if *of == protocol && is_port_name(port) => Some(port.as_str()),
                _ => None,
            })
            .collect();
        for port in names {
            for family in FAMILIES {
                let (ip, set) = (family.nft_name(), port_set(family, port));
                let text = format!("meta l4proto {name} {ip} daddr . meta l4proto . th dport @{set} ");
                out.push((Some(family), text));
            }
        }
    }
    out
}

/// Ranges as text, overlapping and adjacent ones joined.
fn merged(mut ranges: Vec<(u16, u16)>) -> Vec<String> {
    ranges.sort_unstable();
    let mut out: Vec<(u16, u16)> = vec![];
    for (first, last) in ranges {
        match out.last_mut() {
            Some(before) if first <= before.1.saturating_add(1) => before.1 = before.1.max(last),
            _ => out.push((first, last)),
        }
    }
    out.iter().map(|(a, b)| if a == b { a.to_string() } else { format!("{a}-{b}") }).collect()
}

/// The sets of pods and named ports that rules refer to. Pods fill them.
pub fn declare_sets<'a>(rules: impl Iterator<Item = &'a Rule>, part: &mut Part) {
    for rule in rules {
        for family in FAMILIES {
            let kind = family.nft_address_type();
            for peer in &rule.pods {
                part.sets.insert(pods_set(family, peer).into(), format!("type {kind};"));
            }
            for name in port_names(rule) {
                let kind = format!("type {kind} . inet_proto . inet_service;");
                part.sets.insert(port_set(family, name).into(), kind);
            }
        }
    }
}

pub fn port_names(rule: &Rule) -> impl Iterator<Item = &str> {
    rule.ports.iter().flatten().filter_map(|p| match p {
        Port::Named(_, name) if is_port_name(name) => Some(name.as_str()),
        _ => None,
    })
}
