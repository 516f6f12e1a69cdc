//! How services find and reach each other: names, resolvers, and a policy in place of separate networks.

use std::collections::{BTreeMap, BTreeSet};

use api::value::Read;
use apimachinery::validation::{is_dns1123_label, is_dns1123_subdomain};
use cluster_dns::names::ALIASES_ANNOTATION;
use serde_json::{Value, json};

use super::draft::{Draft, push};
use super::ports::{OpenPorts, Port, is_internal, service_port};
use crate::model::texts;
use crate::names::{NETWORK_LABEL_PREFIX, PROJECT_LABEL, digest, object_name};

/// Has kube-proxy forward undeclared ports too. A headless Service would also allow that, but its address changes with
/// the pod, and programs such as nginx look a name up only once.
const ALL_PORTS: &str = "isopod.io/all-ports";

pub fn add(draft: &mut Draft<'_>, open: &OpenPorts) {
    match draft.service.text("network_mode") {
        "host" => {
            draft.pod["hostNetwork"] = json!(true);
            draft.pod["dnsPolicy"] = json!("ClusterFirstWithHostNet");
        }
        "" | "none" | "bridge" | "default" => add_policy(draft, open),
        other => draft
            .refuse("network_mode", format!("{other} is not supported: each service has a pod of its own")),
    }

    add_services(draft, open);
    add_hostname(draft);
    add_resolver(draft);
    add_extra_hosts(draft);
}

/// The names that the file gives a service, in lower case.
fn names_of(project: &Value, name: &str) -> BTreeSet<String> {
    let service = &project["services"][name];
    let aliases = service.entries("networks").flat_map(|(_, network)| texts(&network["aliases"]));
    let links = project.entries("services").flat_map(|(_, other)| texts(&other["links"]));
    let links = links.filter_map(|link| link.strip_prefix(name)?.strip_prefix(':'));
    aliases
        .chain(links)
        .chain(service["container_name"].as_str())
        .chain([name])
        .map(str::to_lowercase)
        .collect()
}

fn add_services(draft: &mut Draft<'_>, open: &OpenPorts) {
    let project = draft.project;
    let own = draft.name;
    let mut names = names_of(project, own);
    let mut hostname = draft.service["hostname"].as_str().map(str::to_lowercase);
    for (other, service) in project.entries("services").filter(|(other, _)| *other != own) {
        let taken = names_of(project, other);
        hostname.take_if(|name| taken.contains(name) || service.text("hostname").eq_ignore_ascii_case(name));
        for name in names.intersection(&taken) {
            draft.refuse(
                "networks.aliases",
                format!("{other} is also called {name}, and a name counts on all networks"),
            );
        }
    }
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
    let mut spec = json!({"selector": draft.selector(), "publishNotReadyAddresses": true, "ports": ports});
    if draft.replicas() > 1 || draft.uses_host_network() {
        spec["clusterIP"] = json!("None");
    }

    let (valid, mut aliases): (Vec<String>, Vec<String>) =
        names.into_iter().partition(|name| is_dns1123_label(name));
    aliases.push(format!("{}-{}-1", project.text("name"), draft.name).to_lowercase());
    for name in valid {
        let mut service = draft.object("v1", "Service", &name, json!({"spec": spec}));
        if name == object_name(draft.name) {
            service["metadata"]["annotations"] = json!({ALIASES_ANNOTATION: aliases.join(",")});
        }
        draft.plan.network.push(service);
    }
}

/// By default the service's name, so that a program can listen on that name.
fn add_hostname(draft: &mut Draft<'_>) {
    let service = draft.service;
    let is_given = service.has("hostname") || service.has("domainname");
    if draft.uses_host_network() && is_given {
        draft.note("hostname", "on the host's network, the container has the host's name");
    }
    if draft.uses_host_network() || !is_given && draft.replicas() > 1 {
        return;
    }

    let parts = [service["hostname"].as_str().unwrap_or(draft.name)]
        .into_iter()
        .chain(service["domainname"].as_str());
    let mut name = parts.collect::<Vec<_>>().join(".");
    if !is_dns1123_subdomain(&name) || name.len() > 63 {
        name = object_name(&name);
        if is_given {
            draft.note("hostname", format!("the container calls itself {name}"));
        }
    }
    draft.pod["hostnameOverride"] = json!(name);
}

fn add_resolver(draft: &mut Draft<'_>) {
    let service = draft.service;
    if service.has("dns") {
        draft.pod["dnsConfig"]["nameservers"] = json!(texts(&service["dns"]).take(2).collect::<Vec<_>>());
        draft.note(
            "dns",
            "the first two servers are asked only if the cluster's DNS, which knows the services, fails",
        );
    }
    if service.has("dns_search") {
        draft.pod["dnsConfig"]["searches"] = service["dns_search"].clone();
    }
    for option in texts(&service["dns_opt"]) {
        let option = match option.split_once(':') {
            Some((name, value)) => json!({"name": name, "value": value}),
            None => json!({"name": option}),
        };
        push(&mut draft.pod["dnsConfig"]["options"], option);
    }
}

fn add_extra_hosts(draft: &mut Draft<'_>) {
    let service = draft.service;
    // Older releases of Compose print a map, or separate by a colon.
    let listed = texts(&service["extra_hosts"]).filter_map(|entry| entry.split_once(['=', ':']));
    let mapped =
        service.entries("extra_hosts").filter_map(|(host, address)| Some((host.as_str(), address.as_str()?)));

    let mut hosts: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for (host, address) in listed.chain(mapped) {
        match if address == "host-gateway" { draft.facts.node_address.as_deref() } else { Some(address) } {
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
    let bridge = matches!(draft.service.text("network_mode"), "bridge" | "default").then_some("bridge");
    for key in draft.service.entries("networks").map(|(key, _)| key.as_str()).chain(bridge) {
        let network = &draft.project["networks"][key];
        if !matches!(network.text("driver"), "" | "bridge" | "overlay") {
            draft.refuse(
                "networks",
                format!("the driver {} of {key} is not supported", network.text("driver")),
            );
        }
        if network.flag("external") {
            let text = format!(
                "on {key}, other projects' services are called SERVICE.PROJECT; Docker's are out of reach"
            );
            draft.note("networks", text);
        }

        // As in Docker, projects share a network by naming it alike.
        let name = network["name"].as_str().unwrap_or(key);
        let label = format!("{NETWORK_LABEL_PREFIX}{}-{}", object_name(name), digest(name));
        draft.labels[&label] = json!("true");
        peers.push(json!({"podSelector": {"matchLabels": {label: "true"}},
            "namespaceSelector": {"matchExpressions": [{"key": PROJECT_LABEL, "operator": "Exists"}]}}));
    }
    peers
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

    let all_but_pods = ["0.0.0.0/0", "::/0"].map(|all| {
        let mut block = json!({"cidr": all});
        let ranges = draft.facts.pod_ranges.iter().filter(|range| range.contains(':') == all.contains(':'));
        ranges.for_each(|range| push(&mut block["except"], json!(range)));
        json!({"ipBlock": block})
    });
    let nodes = draft.facts.node_addresses.iter().map(|address| {
        json!({"ipBlock": {"cidr": format!("{address}/{}", if address.contains(':') { 128 } else { 32 })}})
    });
    for (ports, from) in [(&open.public, all_but_pods.to_vec()), (&open.sites, nodes.collect())] {
        let ports: Vec<Value> =
            ports.iter().map(|port: &Port| json!({"port": port.0, "protocol": port.1})).collect();
        if !ports.is_empty() && !from.is_empty() {
            push(&mut spec["ingress"], json!({"from": from, "ports": ports}));
        }
    }

    let policy = draft.object(
        "networking.k8s.io/v1",
        "NetworkPolicy",
        &object_name(draft.name),
        json!({"spec": spec}),
    );
    draft.plan.network.push(policy);
}
