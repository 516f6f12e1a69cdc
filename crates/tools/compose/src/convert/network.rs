//! How services find and reach each other: names, and a policy in place of separate networks.

use std::collections::{BTreeMap, BTreeSet};

use apimachinery::validation::{is_dns1123_label, is_dns1123_subdomain};
use cluster_dns::names::ALIASES_ANNOTATION;
use pod_options::{NAMESERVERS, NETWORKS, Nameserver, Networks};
use serde_json::{Value, json};

use super::draft::{Draft, push};
use super::ports::{HOST_BINDING, OpenPorts, Port, is_internal, service_port};
use super::resolver;
use crate::file::{Membership, Network, Project, Scalar, Service};
use crate::names::{NETWORK_LABEL_PREFIX, PROJECT_LABEL, SERVICE_LABEL, digest, object_name};

/// Has kube-proxy forward undeclared ports too. A headless Service would also allow that, but its address changes with
/// the pod, and programs such as nginx look a name up only once.
const ALL_PORTS: &str = "isopod.io/all-ports";

pub fn add(draft: &mut Draft<'_>, open: &OpenPorts) {
    for link in &draft.service.external_links {
        if let Some((container, alias)) = link.split_once(':').filter(|(container, alias)| container != alias)
        {
            draft.refuse(
                "external_links",
                format!("give {container} the alias {alias} on the shared network"),
            );
        }
    }

    match draft.service.network_mode.as_str() {
        _ if draft.uses_host_network() => {
            draft.pod["hostNetwork"] = json!(true);
            draft.pod["dnsPolicy"] = json!("ClusterFirstWithHostNet");
        }
        "" | "none" | "bridge" | "default" => add_policy(draft, open),
        shared if shared.contains(':') => return add_sites_of_client(draft, open),
        other => draft.refuse("network_mode", format!("list {other} under networks, as an external one")),
    }

    let nameservers = resolver::add(draft);
    add_services(draft, open, &nameservers);
    add_hostname(draft);
    add_extra_hosts(draft);
}

/// As in Docker, a service on another's network has no name of its own. Only an Ingress needs one.
fn add_sites_of_client(draft: &mut Draft<'_>, open: &OpenPorts) {
    if open.sites.is_empty() {
        return;
    }
    let Some(selector) = draft.network_selector() else {
        return draft.refuse("--host", "its network is another project's. Pass --host there, with the port");
    };

    add_services(draft, open, &[]);
    let rules = rules_for_outside(draft, open);
    push_policy(
        draft,
        json!({"podSelector": {"matchLabels": selector}, "policyTypes": ["Ingress"], "ingress": rules}),
    );
}

/// As in Docker, projects share a network by naming it alike.
fn network_name<'a>(project: &'a Project, key: &'a str) -> &'a str {
    project.networks.get(key).and_then(|network| network.name.as_deref()).unwrap_or(key)
}

/// `common` are the names that count on all of the service's networks.
fn names_by_network(draft: &Draft<'_>, common: &[&str]) -> Networks {
    let networks = draft.service.networks.iter().map(|(key, membership)| {
        let aliases = membership.iter().flat_map(|membership| &membership.aliases).map(String::as_str);
        let names = aliases.chain(common.iter().copied()).map(str::to_lowercase);
        (network_name(draft.project, key).to_owned(), names.collect())
    });
    networks.collect()
}

/// The names that the file gives a service, in lower case.
fn names_of(project: &Project, name: &str, service: &Service) -> BTreeSet<String> {
    let aliases = service.networks.values().flatten().flat_map(|membership| &membership.aliases);
    let links = project.services.values().flat_map(|other| &other.links);
    let links = links.filter_map(|link| link.strip_prefix(name)?.strip_prefix(':'));
    let own = aliases.chain(&service.container_name).map(String::as_str);
    own.chain(links).chain([name]).map(str::to_lowercase).collect()
}

fn add_services(draft: &mut Draft<'_>, open: &OpenPorts, nameservers: &[Nameserver]) {
    let project = draft.project;
    let own = draft.name;
    let mut names = names_of(project, own, draft.service);
    let mut hostname = draft.service.hostname.as_deref().map(str::to_lowercase);
    for (other, service) in project.services.iter().filter(|(other, _)| *other != own) {
        let taken = names_of(project, other, service);
        let others = service.hostname.as_deref().unwrap_or_default();
        hostname.take_if(|name| taken.contains(name) || others.eq_ignore_ascii_case(name));
        // A Service has one owner. Cluster DNS answers for a shared name from the networks.
        names.retain(|name| !taken.contains(name));
    }

    let numbered = format!("{}-{own}-1", project.name).to_lowercase();
    let common =
        [Some(own), Some(numbered.as_str()), draft.service.container_name.as_deref(), hostname.as_deref()];
    let networks = names_by_network(draft, &common.into_iter().flatten().collect::<Vec<_>>());
    names.extend(hostname);
    names.insert(object_name(draft.name));

    // A Service with an address needs a port.
    let mut ports: Vec<Value> = open.declared.difference(&open.sites).map(service_port).collect();
    if ports.is_empty() {
        ports.push(json!({"name": "all", "port": 1, "protocol": "TCP"}));
    }
    ports.iter_mut().for_each(|port| port["appProtocol"] = json!(ALL_PORTS));
    ports.extend(open.sites.iter().map(service_port));

    // Docker does not hide an unhealthy container.
    let mut spec =
        json!({"selector": draft.network_selector(), "publishNotReadyAddresses": true, "ports": ports});
    if draft.service.replicas() > 1 || draft.uses_host_network() {
        spec["clusterIP"] = json!("None");
    }

    let (valid, mut aliases): (Vec<String>, Vec<String>) =
        names.into_iter().partition(|name| is_dns1123_label(name));
    aliases.push(numbered);
    for name in valid {
        let mut service = draft.object("v1", "Service", &name, json!({"spec": spec}));
        if name == object_name(draft.name) {
            service.set_annotation(ALIASES_ANNOTATION, aliases.join(","));
            service.set_annotation(NETWORKS, json!(networks).to_string());
            if !nameservers.is_empty() {
                service.set_annotation(NAMESERVERS, json!(nameservers).to_string());
            }
        }
        draft.plan.network.push(service);
    }
}

/// By default the service's name, so that a program can listen on that name.
fn add_hostname(draft: &mut Draft<'_>) {
    let service = draft.service;
    let is_given = service.hostname.is_some() || service.domainname.is_some();
    if draft.uses_host_network() && is_given {
        draft.note("hostname", "on the host's network, the container has the host's name");
    }
    if draft.uses_host_network() || !is_given && draft.service.replicas() > 1 {
        return;
    }

    let host = service.hostname.as_deref().unwrap_or(draft.name);
    let mut name = service.domainname.as_ref().map_or(host.to_owned(), |domain| format!("{host}.{domain}"));
    if !is_dns1123_subdomain(&name) || name.len() > 63 {
        name = object_name(&name);
        if is_given {
            draft.note("hostname", format!("the container calls itself {name}"));
        }
    }
    draft.pod["hostnameOverride"] = json!(name);
}

fn add_extra_hosts(draft: &mut Draft<'_>) {
    // A node has its bridge only while it has pods with addresses of their own.
    let facts = draft.facts;
    let gateway = if draft.uses_host_network() { Some("127.0.0.1") } else { facts.host_gateway.as_deref() };

    let mut hosts: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for (host, address) in &draft.service.extra_hosts {
        match if address == "host-gateway" { gateway } else { Some(address.as_str()) } {
            Some(address) => hosts.entry(address).or_default().push(host.to_lowercase()),
            None => draft.refuse("extra_hosts", "host-gateway is the node's address, and no node is known"),
        }
    }
    for (address, names) in hosts {
        push(&mut draft.pod["hostAliases"], json!({"ip": address, "hostnames": names}));
    }
}

/// Labels the pod with its networks, and returns the peers that they give it.
fn join_networks(draft: &mut Draft<'_>) -> Vec<Value> {
    let mut peers = vec![json!({"podSelector": {"matchLabels": draft.selector()}})];
    let bridge = matches!(draft.service.network_mode.as_str(), "bridge" | "default").then_some("bridge");
    for key in draft.service.networks.keys().map(String::as_str).chain(bridge) {
        let network = draft.project.networks.get(key).cloned().unwrap_or_default();
        if !matches!(network.driver.as_str(), "" | "bridge" | "overlay") {
            draft.refuse("networks", format!("the driver {} of {key} is not supported", network.driver));
        }

        let name = network_name(draft.project, key);
        let label = format!("{NETWORK_LABEL_PREFIX}{}-{}", object_name(name), digest(name));
        draft.labels.insert(label.clone(), "true".into());
        add_fixed_addresses(draft, key, &label);
        if !members_can_talk(draft, key, &network) {
            continue;
        }
        peers.push(json!({"podSelector": {"matchLabels": {label: "true"}},
            "namespaceSelector": {"matchExpressions": [{"key": PROJECT_LABEL, "operator": "Exists"}]}}));

        // The namespace's other pods, such as a CronJob's, count as members of the default network.
        if key == "default" {
            let is_no_service = json!({"key": SERVICE_LABEL, "operator": "DoesNotExist"});
            peers.push(json!({"podSelector": {"matchExpressions": [is_no_service]}}));
        }
    }
    peers
}

fn add_fixed_addresses(draft: &mut Draft<'_>, network: &str, label: &str) {
    let Some(Some(Membership { ipv4_address, ipv6_address, .. })) = draft.service.networks.get(network)
    else {
        return;
    };
    for (key, text) in [("networks.ipv4_address", ipv4_address), ("networks.ipv6_address", ipv6_address)] {
        let Some(text) = text else { continue };
        match text.parse() {
            Ok(_) if draft.service.replicas() > 1 => draft.refuse(key, "replicas cannot share an address"),
            Ok(address) => {
                draft.extras.addresses.entry(label.to_owned()).or_default().push(address);
                let text = format!(
                    "only the containers on {network} know it as {text}, and it must listen on all addresses"
                );
                draft.note(key, text);
            }
            Err(_) => draft.refuse(key, format!("{text} is not an address")),
        }
    }
}

/// Reads a network's `driver_opts`, and reports those without effect.
fn members_can_talk(draft: &mut Draft<'_>, network: &str, definition: &Network) -> bool {
    let mut can_talk = true;
    for (option, Scalar(value)) in &definition.driver_opts {
        match (option.trim_start_matches("com.docker.network."), value.as_str()) {
            (_, address) if option == HOST_BINDING && address.parse::<std::net::IpAddr>().is_ok() => {}
            ("bridge.enable_icc" | "bridge.enable_ip_masquerade", "true" | "1") => {}
            ("bridge.enable_icc", "false" | "0") => can_talk = false,
            (
                "bridge.name"
                | "bridge.default_bridge"
                | "driver.mtu"
                | "container_iface_prefix"
                | "enable_ipv6",
                _,
            ) => {
                draft.note(
                    "networks",
                    format!("{option} of {network} has no effect: all pods are on the node's bridge"),
                );
            }
            _ => draft.refuse("networks", format!("the option {option} of {network} is not supported")),
        }
    }
    can_talk
}

fn add_policy(draft: &mut Draft<'_>, open: &OpenPorts) {
    let peers = join_networks(draft);
    let mut spec = json!({"podSelector": {"matchLabels": draft.selector()}, "policyTypes": ["Ingress"],
        "ingress": [{"from": peers}]});
    if is_internal(draft) {
        push(&mut spec["policyTypes"], json!("Egress"));
        let dns = json!({"to": [{"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "kube-system"}}}],
            "ports": [{"port": 53, "protocol": "UDP"}, {"port": 53, "protocol": "TCP"}]});
        spec["egress"] = json!([{"to": peers}, dns]);
    }

    rules_for_outside(draft, open).into_iter().for_each(|rule| push(&mut spec["ingress"], rule));
    push_policy(draft, spec);
}

/// Published ports are open to all, containers too. The ports of sites are open to the Ingress.
fn rules_for_outside(draft: &Draft<'_>, open: &OpenPorts) -> Vec<Value> {
    let ports = |ports: &BTreeSet<Port>| -> Value {
        ports.iter().map(|port| json!({"port": port.0, "protocol": port.1})).collect()
    };
    let nodes = draft.facts.node_addresses.iter().map(|address| {
        json!({"ipBlock": {"cidr": format!("{address}/{}", if address.contains(':') { 128 } else { 32 })}})
    });

    let mut rules = Vec::new();
    if !open.public.is_empty() {
        rules.push(json!({"ports": ports(&open.public)}));
    }
    if !open.sites.is_empty() && !draft.facts.node_addresses.is_empty() {
        rules.push(json!({"from": nodes.collect::<Value>(), "ports": ports(&open.sites)}));
    }
    rules
}

fn push_policy(draft: &mut Draft<'_>, spec: Value) {
    let name = object_name(draft.name);
    let policy = draft.object("networking.k8s.io/v1", "NetworkPolicy", &name, json!({"spec": spec}));
    draft.plan.network.push(policy);
}
