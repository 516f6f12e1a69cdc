//! Chooses a node's address among those of its machine. Pure.

use std::net::IpAddr;

use ip_family::IpFamily;

use crate::assumptions::Address;
use crate::config::{Config, Role};
use crate::facts::{Assigned, Facts};

/// The address in one family, for a node that had `last`. `None` if the machine is in no such network.
pub fn choose<'a>(
    config: &Config,
    facts: &'a Facts,
    family: IpFamily,
    last: Option<&Address>,
) -> Option<&'a Assigned> {
    let is_last = |address: &Assigned| last.is_some_and(|last| last.ip == address.ip());
    let is_routed = |address: &Assigned| facts.default_sources.contains(&address.ip());
    // While a lease is missing, a floating address must not take its place.
    let may_move_to = |address: &Assigned| {
        last.is_none() || config.interface.is_some() || !address.may_float() || is_routed(address)
    };
    let candidates: Vec<&Assigned> = facts
        .addresses
        .iter()
        .filter(|address| {
            IpFamily::of(address.ip()) == family && is_eligible(config, address, is_last(address))
        })
        .filter(|address| address.link.is_up && may_move_to(address) || is_last(address))
        .collect();
    let kept = candidates.iter().copied().find(|address| is_last(address));
    let routed = candidates.iter().copied().find(|address| is_routed(address));

    // A member of a replicated store would have to rejoin.
    if config.role == Role::Member && kept.is_some() {
        return kept;
    }

    // On a named interface, the network of the nodes need not be that of the default route.
    if config.interface.is_some() {
        return candidates.into_iter().min_by_key(|address| {
            [
                address.is_deprecated,
                address.is_temporary,
                address.may_float() && !is_routed(address),
                !is_last(address),
            ]
        });
    }

    // A VPN that takes over the default route does not move the node, and a second network card does not replace the
    // usual one whose lease is late.
    let usual = kept.map(|kept| &kept.link).or_else(|| facts.link(&last?.interface));
    let is_usual_connected =
        usual.is_some_and(|usual| candidates.iter().any(|one| one.link.name == usual.name));
    let link = match routed {
        Some(routed) if !(routed.link.is_tunnel && is_usual_connected) => Some(&routed.link),
        _ => usual.filter(|usual| !usual.is_tunnel || is_usual_connected),
    };

    let on_link =
        candidates.into_iter().filter(|address| link.is_none_or(|link| link.name == address.link.name));
    on_link.min_by_key(|address| {
        let is_like_routed = routed.is_some_and(|routed| has_same_reach(address, routed));
        // Drawbacks, the gravest first.
        [
            address.is_deprecated,
            address.is_temporary,
            address.link.is_tunnel,
            !is_like_routed,
            address.may_float() && !is_routed(address),
            !is_last(address),
            !is_routed(address),
            !address.link.has_carrier,
        ]
    })
}

/// The address of a new node without flags.
pub fn first_choice(facts: &Facts, family: IpFamily) -> Option<&Assigned> {
    choose(&Config::default(), facts, family, None)
}

pub fn is_ipv6_only(facts: &Facts) -> bool {
    let has_network = |family: IpFamily| {
        first_choice(facts, family)
            .is_some_and(|address| !address.link.is_tunnel || facts.has_default_route(family))
    };
    has_network(IpFamily::V6) && !has_network(IpFamily::V4)
}

fn is_eligible(config: &Config, address: &Assigned, is_last: bool) -> bool {
    let is_allowed_link = match &config.interface {
        Some(name) => address.link.name == *name,
        None => !address.link.is_internal() || is_last && address.link.is_guest_bridge(),
    };
    let is_floating = address.link.name == "lo" && config.floating_address == Some(address.ip());
    // A machine gives itself such addresses when DHCP fails, or to translate IPv4 to IPv6.
    let is_self_assigned =
        matches!(address.ip(), IpAddr::V4(ip) if matches!(ip.octets(), [169, 254, ..] | [192, 0, 0, _]));

    address.is_global && is_allowed_link && !is_floating && !is_self_assigned
}

/// Whether the same machines are likely to reach both addresses.
fn has_same_reach(one: &Assigned, other: &Assigned) -> bool {
    match (one.ip(), other.ip()) {
        (IpAddr::V6(one), IpAddr::V6(other)) => one.is_unique_local() == other.is_unique_local(),
        _ => other.net.contains(&one.ip()),
    }
}
