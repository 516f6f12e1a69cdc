//! How a service is reached from outside: published ports, and the Ingresses of `--host`.

use std::collections::BTreeSet;
use std::net::IpAddr;

use serde_json::{Value, json};
use terminal::command;

use super::draft::{Draft, helper_container, push};
use crate::file::PortMapping;
use crate::names::{SITE, object_name};
use crate::object::Object;

/// A network's option: the address of the ports that are published without one.
pub const HOST_BINDING: &str = "com.docker.network.bridge.host_binding_ipv4";

/// A container's port and its protocol, in upper case.
pub type Port = (i64, String);

#[derive(Default)]
pub struct OpenPorts {
    /// Published on more than the loopback interface.
    pub public: BTreeSet<Port>,
    pub sites: BTreeSet<Port>,
    /// All that the file or the image names.
    pub declared: BTreeSet<Port>,
}

pub fn service_port((number, protocol): &Port) -> Value {
    json!({"name": format!("{}-{number}", protocol.to_lowercase()), "port": number, "protocol": protocol})
}

/// Whether the service has no way to or from the outside.
pub fn is_internal(draft: &Draft<'_>) -> bool {
    let is_closed = |key: &String| draft.project.networks.get(key).is_some_and(|network| network.internal);
    match draft.service.network_mode.as_str() {
        "" => draft.service.networks.keys().all(is_closed),
        mode => mode == "none",
    }
}

fn target(port: &PortMapping) -> Port {
    (port.target, port.protocol.as_deref().unwrap_or("tcp").to_uppercase())
}

fn parse(text: &str) -> Option<Port> {
    let (number, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    Some((number.parse().ok()?, protocol.to_uppercase()))
}

pub fn add(draft: &mut Draft<'_>) -> OpenPorts {
    let service = draft.service;
    let declared: [BTreeSet<Port>; 3] = [
        service.ports.iter().map(target).collect(),
        service.expose.iter().filter_map(|port| parse(&port.0)).collect(),
        draft.image.iter().flat_map(|image| &image.ports).filter_map(|port| parse(port)).collect(),
    ];

    let mut open =
        OpenPorts { declared: declared.iter().flatten().cloned().collect(), ..OpenPorts::default() };
    for site in draft.sites() {
        let Some(port) = site.port.map(|port| port.get().into()).or_else(|| http_port(&declared)) else {
            let flag = command!("--host", format!("{}:PORT={}", site.service, site.host));
            draft.refuse("--host", format!("it has several ports. Choose one: {flag}"));
            continue;
        };
        let mut ingress = ingress(draft, &site.host, (&site.host, "/", "Prefix"), port, true);
        ingress.set_annotation(SITE, site.to_string());
        draft.plan.network.push(ingress);
        open.sites.insert((port, "TCP".into()));
    }

    let lowest = open.declared.iter().find(|port| port.1 == "TCP").map(|port| port.0);
    open.sites.extend(super::traefik::add(draft, lowest).into_iter().map(|port| (port, "TCP".into())));
    draft.has_site = !open.sites.is_empty();

    if !draft.uses_host_network() && !is_internal(draft) {
        open.public = publish(draft);
    } else if !service.ports.is_empty() {
        draft.note("ports", "as in Docker, nothing is published from the host's network or an internal one");
    }
    open
}

/// From the first list with TCP ports: its only one, or 80.
fn http_port(declared: &[BTreeSet<Port>]) -> Option<i64> {
    for ports in declared {
        let numbers: Vec<i64> = ports.iter().filter(|port| port.1 == "TCP").map(|port| port.0).collect();
        match numbers[..] {
            [] => {}
            [only] => return Some(only),
            _ => return numbers.contains(&80).then_some(80),
        }
    }
    Some(80)
}

/// An Ingress to a port of the service. `rule` has the host, the path and its type.
pub fn ingress(draft: &Draft<'_>, name: &str, rule: (&str, &str, &str), port: i64, has_tls: bool) -> Object {
    let (host, path, kind) = rule;
    let backend = json!({"service": {"name": object_name(draft.name), "port": {"number": port}}});
    let paths = json!([{"path": path, "pathType": kind, "backend": backend}]);
    let mut spec = json!({"rules": [{"host": host, "http": {"paths": paths}}]});
    if has_tls {
        spec["tls"] = json!([{"hosts": [host], "secretName": format!("{host}-tls")}]);
    }
    draft.object("networking.k8s.io/v1", "Ingress", name, json!({"spec": spec}))
}

/// Returns the ports that other machines may reach.
fn publish(draft: &mut Draft<'_>) -> BTreeSet<Port> {
    let mut networks = draft.service.networks.keys().filter_map(|key| draft.project.networks.get(key));
    let default_address = networks.find_map(|network| Some(&network.driver_opts.get(HOST_BINDING)?.0));
    let has_ingress = !draft.facts.sites.is_empty() || draft.facts.settings.traefik_labels;

    let mut public = BTreeSet::new();
    let mut unnumbered = BTreeSet::new();
    let mut mappings = BTreeSet::new();
    for port in &draft.service.ports {
        let target = target(port);
        let address = port.host_ip.as_ref().or(default_address).and_then(|ip| ip.parse::<IpAddr>().ok());
        let address = address.filter(|ip| !ip.is_unspecified());
        let published = &port.published.0;
        let number = published.split('-').next().and_then(|first| first.parse::<u16>().ok()).unwrap_or(0);

        if matches!(number, 80 | 443) && target.1 == "TCP" && has_ingress {
            if draft.has_site
                || draft.facts.settings.traefik_labels
                    && draft.service.image.split([':', '@']).any(|name| name.ends_with("traefik"))
            {
                draft.note("ports", format!("port {number} is served by the Ingress, for --host"));
            } else {
                draft.refuse("ports", format!("--host needs port {number}. Give this service a --host too"));
            }
            continue;
        }
        if address.is_some_and(|ip| ip.is_loopback() && ip.is_ipv6()) {
            draft.note("ports", format!("port {number} cannot be published on ::1, and stays closed there"));
            continue;
        }

        public.extend(address.is_none_or(|ip| !ip.is_loopback()).then(|| target.clone()));
        match number {
            0 if address.is_some() => {
                draft.refuse("ports", "a port on one address needs a number on the host")
            }
            0 => unnumbered.extend([target]),
            _ if draft.service.replicas() > 1 => draft.refuse(
                "ports",
                "replicas cannot share a port of the host. Leave its number out, or use --host",
            ),
            _ => mappings.extend([(target, number, address)]),
        }
    }

    let mut mapped = BTreeSet::new();
    for (index, (target, number, address)) in mappings.into_iter().enumerate() {
        let mut mapping = json!({"containerPort": target.0, "protocol": target.1, "hostPort": number});
        if let Some(address) = address {
            mapping["hostIP"] = json!(address);
        }
        if mapped.insert(target) {
            push(&mut draft.container["ports"], mapping);
        } else {
            // Server-side apply allows a port once in each container.
            let mut holder = helper_container(&format!("isopod-port-{index}"), &["idle"]);
            holder["ports"] = json!([mapping]);
            push(&mut draft.pod["containers"], holder);
        }
    }

    if !unnumbered.is_empty() {
        let ports: Vec<Value> = unnumbered.iter().map(service_port).collect();
        let spec = json!({"type": "NodePort", "selector": draft.selector(), "publishNotReadyAddresses": true, "ports": ports});
        let name = format!("{}-published", object_name(draft.name));
        let service = draft.object("v1", "Service", &name, json!({"spec": spec}));
        draft.plan.network.push(service);
    }
    public
}
