//! `network_mode: service:` and `container:`, and whether the network's owner is a VPN.

use std::net::IpAddr;

use ipnet::IpNet;
use pod_options::{NetworkOwner, Vpn};

use super::draft::Draft;
use crate::file::{Project, Service};
use crate::names::object_name;
use crate::object::{Meta, extras, main_container};

/// A service's label, `true` or `false`.
const VPN: &str = "isopod.io/vpn";
/// A VPN's label: the ranges that its clients may reach without the tunnel.
const BYPASS: &str = "isopod.io/vpn-bypass";
/// The same, as common images take it.
const BYPASS_VARIABLES: [&str; 6] = [
    "FIREWALL_OUTBOUND_SUBNETS",
    "LAN_NETWORK",
    "VPN_LAN_NETWORK",
    "LOCAL_NETWORK",
    "NET_LOCAL",
    "ALLOWED_SUBNETS",
];
/// These images manage their network, but leave the way to the internet as it is.
const NO_TUNNELS: [&str; 6] = ["tailscale", "zerotier", "netbird", "wg-easy", "pihole", "adguardhome"];

/// The service of this project that a service's `network_mode` names.
fn named_by<'a>(project: &'a Project, service: &Service) -> Option<(&'a String, &'a Service)> {
    let (kind, wanted) = service.network_mode.split_once(':')?;
    project.services.iter().find(|(name, other)| match kind {
        "service" => *name == wanted,
        "container" => {
            other.container_name.as_deref() == Some(wanted) || format!("{}-{name}-1", project.name) == wanted
        }
        _ => false,
    })
}

pub fn has_clients(draft: &Draft<'_>) -> bool {
    let mut owners = draft.project.services.values().filter_map(|other| named_by(draft.project, other));
    owners.any(|(name, _)| name == draft.name)
}

pub fn is_vpn(service: &Service) -> bool {
    let is_admin =
        |name: &String| matches!(name.to_uppercase().trim_start_matches("CAP_"), "NET_ADMIN" | "ALL");
    let manages_network = service.privileged || service.cap_add.iter().any(is_admin);
    // The flag may be in the command, a variable, a hook or any other key.
    let has_no_tunnel = NO_TUNNELS.iter().any(|name| service.image.contains(name))
        && !format!("{service:?}").contains("--exit-node");
    service.labels.get(VPN).map_or(manages_network && !has_no_tunnel, |stated| stated != "false")
}

/// Comes before the other parts, which ask whose network the service is on.
pub fn add(draft: &mut Draft<'_>) {
    let Draft { project, service, .. } = *draft;
    if !service.network_mode.contains(':') {
        return;
    }
    if !service.ports.is_empty() {
        draft.refuse("ports", "as in Docker, only the service that owns the network can publish them");
    }
    for (key, is_set) in [
        ("hostname", service.hostname.is_some()),
        ("domainname", service.domainname.is_some()),
        ("dns", !service.dns.is_empty()),
        ("dns_opt", !service.dns_opt.is_empty()),
        ("dns_search", !service.dns_search.is_empty()),
        ("extra_hosts", !service.extra_hosts.is_empty()),
    ] {
        if is_set {
            draft.note(key, "it has no effect. Set it on the service that owns the network");
        }
    }

    // The bound ends a cycle.
    let chain = std::iter::successors(named_by(project, service), |(_, last)| named_by(project, last));
    let last = chain.take(project.services.len()).last();
    let (name, service) = last.map_or((draft.name, service), |(name, service)| (name.as_str(), service));
    match service.network_mode.split_once(':') {
        None => join(draft, None, name, service),
        Some(("container", container)) => join_other_project(draft, container),
        Some((_, other)) => {
            draft.refuse("network_mode", format!("{other} is not a service with a network of its own"))
        }
    }
}

fn join_other_project(draft: &mut Draft<'_>, container: &str) {
    let workload = match draft.facts.containers.get(&container.to_lowercase()).map(Vec::as_slice) {
        Some([only]) => only,
        Some(_) => {
            return draft.refuse("network_mode", format!("several projects have a container {container}"));
        }
        None => {
            let text =
                format!("no project on this node has a container {container}. Run up in its project first");
            return draft.refuse("network_mode", text);
        }
    };

    match extras(workload).map(|extras| extras.network_of) {
        Ok(None) => {}
        Ok(Some(NetworkOwner { service, .. })) => {
            let text = format!("{container} is on the network of {service}. Name that one");
            return draft.refuse("network_mode", text);
        }
        Err(error) => return draft.refuse("network_mode", format!("{error:#}")),
    }

    // Its environment is unknown here, so its image is no proof that it has no tunnel.
    let spec = &workload.template.spec;
    let context = main_container(spec).and_then(|main| main.security_context.clone()).unwrap_or_default();
    let is_on_host = spec.as_ref().is_some_and(|spec| spec.host_network == Some(true));
    let service = Service {
        privileged: context.privileged == Some(true),
        cap_add: context.capabilities.and_then(|capabilities| capabilities.add).unwrap_or_default(),
        labels: workload.template.metadata.clone().and_then(|pod| pod.annotations).unwrap_or_default(),
        scale: Some(workload.desired_pods),
        network_mode: if is_on_host { "host" } else { "" }.into(),
        ..Service::default()
    };
    join(draft, Some(workload.namespace()), workload.name(), &service);
}

fn join(draft: &mut Draft<'_>, project: Option<&str>, name: &str, owner: &Service) {
    if owner.network_mode == "host" {
        draft.shares_host_network = true;
        return draft
            .note("network_mode", format!("{name} is on the host's network, and so is this service"));
    }
    if owner.replicas() > 1 {
        draft.refuse("network_mode", format!("{name} has several replicas"));
    }

    let vpn = is_vpn(owner).then(|| {
        let text = format!(
            "it reaches the outside only through the tunnel of {name}. If {name} is no VPN, give it the label {VPN}=false"
        );
        draft.note("network_mode", text);
        Vpn { services: draft.facts.service_ranges.clone(), bypass: bypass(draft, owner) }
    });
    draft.extras.network_of =
        Some(NetworkOwner { project: project.map(str::to_owned), service: object_name(name), vpn });
}

fn bypass(draft: &mut Draft<'_>, owner: &Service) -> Vec<IpNet> {
    let variables = BYPASS_VARIABLES.iter().filter_map(|name| owner.environment.get(*name)?.as_ref());
    let lists = variables.map(|list| list.0.as_str()).chain([owner.label(BYPASS)]);

    let mut ranges = Vec::new();
    for text in lists.flat_map(|list| list.split([',', ';', ' ', '"'])).filter(|text| !text.is_empty()) {
        match text.parse().ok().or(text.parse::<IpAddr>().ok().map(IpNet::from)) {
            Some(range) => ranges.push(range),
            None => draft.note(
                "network_mode",
                format!("{text} is not a range of addresses, and stays behind the tunnel"),
            ),
        }
    }
    ranges
}
