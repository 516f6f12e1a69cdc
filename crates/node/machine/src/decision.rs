//! Compares the machine with the earlier assumptions, and decides on the new ones. Pure.

use std::net::IpAddr;

use anyhow::{Result, bail, ensure};
use ip_family::IpFamily;

use crate::assumptions::{Address, Assumptions, ETHERNET_MTU};
use crate::choice::{choose, first_choice};
use crate::config::{Config, Role};
use crate::facts::Facts;

/// An address that the node should have.
#[derive(Clone, Copy)]
struct Desired {
    family: IpFamily,
    /// From `--node-ip`.
    given: Option<IpAddr>,
}

pub fn decide(config: &Config, facts: &Facts, earlier: &Assumptions) -> Result<Assumptions> {
    let is_own = |ip: &IpAddr| facts.find(*ip).is_some() || earlier.advertised == Some(*ip);
    let mut now = Assumptions {
        node_name: if config.has_node_name { None } else { Some(earlier.name_on(&facts.identity)) },
        host_name: facts.identity.host_name.clone(),
        machine_id: (config.role == Role::Agent).then(|| facts.identity.machine_id.clone()),
        cgroup_version: facts.cgroup_version,
        advertised: config.advertise_address.filter(is_own),
        ..Assumptions::default()
    };

    let desired = desired(config);
    let found: Vec<Option<Address>> = desired.iter().map(|one| find(config, facts, *one, earlier)).collect();
    // A server's first address is the endpoint of the Service `kubernetes`, whose family is fixed.
    let needs_first =
        config.role != Role::Agent && config.advertise_address.is_none() || found.iter().all(Option::is_none);

    for (position, (desired, found)) in desired.into_iter().zip(found).enumerate() {
        match found {
            Some(address) => now.addresses.push(address),
            None => do_without(
                config,
                facts,
                desired,
                earlier.last(desired.family),
                position == 0 && needs_first,
                &mut now,
            )?,
        }
    }

    // Several servers may pass a further address among themselves.
    if config.role != Role::SingleServer {
        now.advertised =
            now.advertised.filter(|ip| now.ips().contains(ip) || earlier.advertised == Some(*ip));
    }
    if let Some(ip) = now.advertised.filter(|ip| facts.find(*ip).is_none()) {
        now.conflicts.push(format!(
            "this machine no longer has --advertise-address {ip}, at which pods and kubectl look for the API server. \
             Give it that address again, or change the flag"
        ));
    }
    if config.has_node {
        let overlaps = overlaps(config, &now.addresses);
        now.conflicts.extend(overlaps);
        now.outages.extend(default_route_into_pod(facts));
    }
    Ok(now)
}

/// As [`decide`], for a process that runs with `assumed`. Where a restart would fail, it keeps its addresses and waits
/// for their return: nothing may be there to start it again.
pub fn reconsider(config: &Config, facts: &Facts, assumed: &Assumptions) -> Assumptions {
    let now = match decide(config, facts, assumed) {
        Ok(now) => now,
        Err(error) => return Assumptions { outages: vec![format!("{error:#}")], ..assumed.clone() },
    };

    match obstacle_to_restart(config, facts, assumed, &now) {
        Some(obstacle) => Assumptions { conflicts: vec![obstacle], ..assumed.clone() },
        None => now,
    }
}

/// See [`crate::has_link`].
pub fn has_link(facts: &Facts, assumed: &Assumptions) -> bool {
    // An address without an interface may be that of a NAT, whose link this machine cannot see.
    let Some(address) = assumed.addresses.first().filter(|address| !address.interface.is_empty()) else {
        return true;
    };
    !address.is_stand_in() && facts.find(address.ip).is_some_and(|found| found.link.has_carrier)
}

fn obstacle_to_restart(
    config: &Config,
    facts: &Facts,
    assumed: &Assumptions,
    now: &Assumptions,
) -> Option<String> {
    if now.addresses == assumed.addresses {
        return None;
    }
    if let Some(ip) = config.bind_address.filter(|ip| facts.find(*ip).is_none()) {
        return Some(format!(
            "this machine no longer has --bind-address {ip}. Give it that address again, or change the flag"
        ));
    }

    // While a switch restarts, the default route of every server falls back to its second interface.
    let old = assumed.addresses.first()?;
    let new = now.addresses.first()?;
    let has_fallen_back = new.ip != old.ip && new.interface != old.interface;
    (config.role == Role::Member && has_fallen_back).then(|| {
        format!(
            "this machine has lost its address {}, by which the other servers know it. Connect {} again, or run \
             isopod server rejoin to move to {}",
            old.ip, old.interface, new.ip
        )
    })
}

fn desired(config: &Config) -> Vec<Desired> {
    if config.node_ips.is_empty() {
        return config
            .pod_ranges
            .iter()
            .map(|range| Desired { family: IpFamily::of(range.addr()), given: None })
            .collect();
    }
    let given = |ip: &IpAddr| Desired {
        family: IpFamily::of(*ip),
        given: Some(*ip).filter(|ip| !ip.is_unspecified()),
    };
    config.node_ips.iter().map(given).collect()
}

fn find(config: &Config, facts: &Facts, desired: Desired, earlier: &Assumptions) -> Option<Address> {
    let last = earlier.last(desired.family);
    let unchecked = |ip| Address { ip, interface: String::new(), mtu: ETHERNET_MTU };
    let is_mapped = |address: &Address| {
        config.may_have_mapped_ip && (earlier.addresses.is_empty() || last == Some(address))
    };

    match desired.given {
        None => choose(config, facts, desired.family, last).map(Address::of),
        // Without pods the address is only advertised, and may be that of a NAT.
        Some(ip) if !config.has_node || ip.is_loopback() => Some(unchecked(ip)),
        Some(ip) => facts.find(ip).map(Address::of).or_else(|| Some(unchecked(ip)).filter(is_mapped)),
    }
}

/// Notes a missing address in `now`, with a stand-in if it `is_needed`. Fails if the node cannot do without it.
fn do_without(
    config: &Config,
    facts: &Facts,
    desired: Desired,
    last: Option<&Address>,
    is_needed: bool,
    now: &mut Assumptions,
) -> Result<()> {
    let mut problem = describe_missing(config, facts, desired, last);
    if is_needed {
        // A flag that has never matched this machine is a mistake, not an outage.
        let has_matched = match (desired.given, &config.interface) {
            (Some(ip), _) => last.is_some_and(|last| last.ip == ip),
            (None, Some(name)) => last.is_some_and(|last| last.interface == *name),
            (None, None) => true,
        };
        ensure!(has_matched && config.role == Role::SingleServer, "{problem}");
        if config.is_new && IpFamily::ALL.into_iter().any(|family| first_choice(facts, family).is_some()) {
            bail!(
                "{problem}, or choose --cluster-cidr and --service-cidr in the IP family that the machine has"
            );
        }

        let stand_in = Address::stand_in(desired.family, last);
        problem += &format!(
            ". Until then the node has the address {}, which only this machine reaches",
            stand_in.ip
        );
        now.addresses.push(stand_in);
    }

    now.lost.extend(last.cloned());
    if desired.given.is_some() && is_needed && facts.has_default_route(desired.family) {
        now.conflicts.push(problem);
    } else if is_needed || last.is_some() || desired.given.is_some() {
        now.outages.push(problem);
    }
    Ok(())
}

fn describe_missing(config: &Config, facts: &Facts, desired: Desired, last: Option<&Address>) -> String {
    let family = desired.family;
    match (desired.given, &config.interface, last) {
        (Some(ip), ..) => {
            format!("no interface has --node-ip {ip}. Give the machine that address, or change the flag")
        }
        (_, Some(name), _) if facts.link(name).is_none() => {
            format!("--flannel-iface: no interface is called {name}. Create it, or change the flag")
        }
        (_, Some(name), _) => {
            format!("--flannel-iface: {name} has no {family} address. Connect it, or change the flag")
        }
        (.., Some(last)) => format!(
            "this machine has lost its {family} address {}. Connect it to a network, or choose an address with --node-ip",
            last.ip
        ),
        _ => format!(
            "this machine has no {family} address. Connect it to a network, or choose an address with --node-ip"
        ),
    }
}

/// A network manager that takes a pod's interface for a network card gives it an address and the default route.
fn default_route_into_pod(facts: &Facts) -> Option<String> {
    let mut sources = facts.default_sources.iter().filter_map(|ip| facts.find(*ip));
    let source = sources.find(|source| source.link.name.starts_with(netwatch::pod_ports::PREFIX))?;
    Some(format!(
        "another program has pointed the default route at {}, a pod's interface, so this machine reaches no other \
         network. Make the network manager ignore veth*, cni* and flannel* (ConnMan: NetworkInterfaceBlacklist; \
         dhcpcd: denyinterfaces), and restart it",
        source.link.name
    ))
}

/// Packets for the machine's neighbours would go to pods or services.
fn overlaps(config: &Config, addresses: &[Address]) -> Vec<String> {
    let remedy = match config.is_new {
        true => "Choose a range that your network does not use",
        false => "The cluster's ranges are fixed: give the network another range, or move to a new cluster",
    };

    let mut found = Vec::new();
    for (flag, ranges) in [("cluster-cidr", &config.pod_ranges), ("service-cidr", &config.service_ranges)] {
        for Address { ip, .. } in addresses {
            if let Some(range) = ranges.iter().find(|range| range.contains(ip)) {
                found.push(format!("this machine's address {ip} is in --{flag} {range}. {remedy}"));
            }
        }
    }
    found
}
