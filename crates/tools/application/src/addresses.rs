//! The addresses at which an application is reached from outside the cluster, and its published ports in particular.
//! Pure.

use std::net::{IpAddr, Ipv6Addr};

use k8s_openapi::api::core::v1::{Service, ServicePort};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use serde::Serialize;

use crate::object_ref::ObjectRef;
use crate::workload::Workload;

/// The usual ports of programs that a browser cannot talk to: remote logins, mail, DNS, file shares, databases and
/// queues.
const NOT_HTTP: [i32; 31] = [
    21, 22, 23, 25, 53, 110, 139, 143, 389, 445, 465, 587, 636, 853, 993, 995, 1433, 1883, 2049, 2222, 3306,
    3389, 5432, 5672, 5900, 6379, 8883, 9092, 11211, 25565, 27017,
];
const HTTPS: [i32; 3] = [443, 8443, 9443];
/// The usual ports of web sites. Most Services inside a cluster are no web sites, so a Service's port counts as HTTP
/// only if it has one of these numbers or the name `http`.
pub(crate) const WEB_PORTS: [i32; 4] = [80, 3000, 8000, 8080];

/// The mechanism by which an address leads to an application.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum AddressKind {
    Ingress,
    /// An HTTPRoute of a Gateway.
    Route,
    /// An address of a Service's load balancer, or one of the Service's `externalIPs`.
    LoadBalancer,
    /// A port that a pod has on its node, as Compose's `ports` publish it.
    HostPort,
    NodePort,
    /// A Service's name, which only pods can use.
    Service,
}

/// One address of an application.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Address {
    pub kind: AddressKind,
    /// The host name or IP address. `None` while a load balancer has no address or no pod reports its node's address,
    /// and for a Service's cluster-internal port that does not look like HTTP.
    pub host: Option<String>,
    pub port: i32,
    /// `TCP`, `UDP` or `SCTP`.
    pub protocol: String,
    /// The URL for a browser. For a host port or a Service's port, the scheme is a guess from the number and name of
    /// the port behind it. `None` without a host, and for protocols other than HTTP.
    pub url: Option<String>,
    /// The Ingress, HTTPRoute, Service or workload that declares the address.
    pub source: ObjectRef,
    /// The workload that serves the address, or the first of several. `None` if no workload is known to serve it.
    pub workload: Option<ObjectRef>,
    /// The container port of `workload` to which the address leads, if it is known.
    pub target_port: Option<i32>,
}

impl Address {
    /// Formats the address for a list that people read. This is its `Display` form, except that an address with an
    /// unknown host is shown as `port 8080`.
    pub fn describe(&self) -> String {
        let text = self.to_string();
        match text.strip_prefix(':') {
            Some(port) => format!("port {port}"),
            None => text,
        }
    }

    fn published(
        kind: AddressKind,
        source: &ObjectRef,
        host: Option<&str>,
        port: i32,
        target: &Target<'_>,
    ) -> Address {
        let scheme = target.scheme();
        Address {
            kind,
            host: host.map(str::to_owned),
            port,
            protocol: target.protocol.unwrap_or("TCP").to_owned(),
            url: scheme.zip(host).and_then(|(scheme, host)| url(scheme, host, port, "/")),
            source: source.clone(),
            workload: target.workload.map(|workload| workload.object.clone()),
            target_port: target.port,
        }
    }
}

impl std::fmt::Display for Address {
    /// Displays the address as its URL, or else in a form such as `192.0.2.1:5432` or `:53/udp`.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if let Some(url) = &self.url {
            return f.write_str(url);
        }

        write!(f, "{}:{}", bracketed(self.host.as_deref().unwrap_or_default()), self.port)?;
        if self.protocol != "TCP" {
            write!(f, "/{}", self.protocol.to_lowercase())?;
        }
        Ok(())
    }
}

/// The workload and container port to which a host port or a Service's port leads.
struct Target<'a> {
    workload: Option<&'a Workload>,
    port: Option<i32>,
    name: Option<&'a str>,
    protocol: Option<&'a str>,
}

impl<'a> Target<'a> {
    fn behind(port: &'a ServicePort, workload: Option<&'a Workload>) -> Target<'a> {
        Target {
            workload,
            port: target_port(port, workload),
            name: port.name.as_deref(),
            protocol: port.protocol.as_deref(),
        }
    }

    fn scheme(&self) -> Option<&'static str> {
        let port = self.port.unwrap_or_default();
        if self.protocol.is_some_and(|protocol| protocol != "TCP") || NOT_HTTP.contains(&port) {
            return None;
        }
        Some(if self.name == Some("https") || HTTPS.contains(&port) { "https" } else { "http" })
    }
}

fn bracketed(host: &str) -> String {
    if host.parse::<Ipv6Addr>().is_ok() { format!("[{host}]") } else { host.to_owned() }
}

/// Builds a URL, and omits the scheme's default port. `None` if `host` is a wildcard, or anything else that is neither
/// a host name nor an IP address.
pub(crate) fn url(scheme: &str, host: &str, port: i32, path: &str) -> Option<String> {
    let is_name = !host.is_empty() && host.chars().all(|c| c.is_ascii_alphanumeric() || "-.".contains(c));
    let port = match (scheme, port) {
        ("http", 80) | ("https", 443) => String::new(),
        _ => format!(":{port}"),
    };
    (is_name || host.parse::<Ipv6Addr>().is_ok())
        .then(|| format!("{scheme}://{}{port}{path}", bracketed(host)))
}

/// Returns the addresses of a workload's host ports: the ports that its pods open on their nodes.
pub(crate) fn of_workload(workload: &Workload) -> Vec<Address> {
    let Some(spec) = &workload.template.spec else { return Vec::new() };
    let mut addresses = Vec::new();

    for port in spec.containers.iter().flat_map(|container| container.ports.iter().flatten()) {
        let on_host_network = (spec.host_network == Some(true)).then_some(port.container_port);
        let Some(number) = port.host_port.filter(|number| *number != 0).or(on_host_network) else { continue };

        let is_specific = |host: &&str| host.parse::<IpAddr>().is_ok_and(|address| !address.is_unspecified());
        let hosts = match port.host_ip.as_deref().filter(is_specific) {
            None if !workload.node_addresses.is_empty() => {
                workload.node_addresses.iter().map(|host| Some(host.as_str())).collect()
            }
            host => vec![host],
        };

        let target = Target {
            workload: Some(workload),
            port: Some(port.container_port),
            name: port.name.as_deref(),
            protocol: port.protocol.as_deref(),
        };
        let on = |host| Address::published(AddressKind::HostPort, &workload.object, host, number, &target);
        addresses.extend(hosts.into_iter().map(on));
    }
    addresses
}

/// Returns the addresses at which a Service is reached from outside the cluster: its load balancer, external IPs and
/// node ports. A LoadBalancer Service's node ports are listed only while it has no other address. `workload` is a
/// workload whose pods the Service selects.
pub(crate) fn of_service(service: &Service, workload: Option<&Workload>) -> Vec<Address> {
    let Some(spec) = &service.spec else { return Vec::new() };
    let source = ObjectRef::of("Service", &service.metadata);
    let entries = service.status.as_ref().and_then(|status| status.load_balancer.as_ref()?.ingress.as_ref());
    let balancers =
        entries.into_iter().flatten().filter_map(|entry| entry.ip.as_ref().or(entry.hostname.as_ref()));
    let hosts: Vec<&String> = balancers.chain(spec.external_ips.iter().flatten()).collect();

    let mut addresses = Vec::new();
    for port in spec.ports.iter().flatten() {
        let target = Target::behind(port, workload);
        for host in &hosts {
            addresses.push(Address::published(
                AddressKind::LoadBalancer,
                &source,
                Some(host),
                port.port,
                &target,
            ));
        }

        // The node port of a working load balancer is only a means to it.
        if let Some(number) =
            port.node_port.filter(|_| hosts.is_empty() || spec.type_.as_deref() == Some("NodePort"))
        {
            let node = workload.and_then(|workload| workload.node_addresses.first()).map(String::as_str);
            addresses.push(Address::published(AddressKind::NodePort, &source, node, number, &target));
        }
    }
    addresses
}

/// Returns the cluster-internal addresses of a Service, one for each port. `workload` is a workload whose pods the
/// Service selects.
pub(crate) fn inside(service: &Service, workload: &Workload) -> Vec<Address> {
    let source = ObjectRef::of("Service", &service.metadata);
    let ports = service.spec.iter().flat_map(|spec| spec.ports.iter().flatten());

    let addresses = ports.map(|port| {
        let is_web = port.name.as_deref() == Some("http") || WEB_PORTS.contains(&port.port);
        let host = is_web.then_some(source.name.as_str());
        Address::published(
            AddressKind::Service,
            &source,
            host,
            port.port,
            &Target::behind(port, Some(workload)),
        )
    });
    addresses.collect()
}

/// Whether the Service is only another name for a host.
pub(crate) fn is_external_name(service: &Service) -> bool {
    service.spec.as_ref().is_some_and(|spec| spec.type_.as_deref() == Some("ExternalName"))
}

/// Whether the Service gets its endpoints from the pods that it selects.
pub(crate) fn has_selector(service: &Service) -> bool {
    let selector = service.spec.as_ref().and_then(|spec| spec.selector.as_ref());
    selector.is_some_and(|selector| !selector.is_empty()) && !is_external_name(service)
}

/// Returns the number of the container port to which a Service's port leads. `None` if the target port has a name that
/// the workload does not declare.
pub(crate) fn target_port(port: &ServicePort, workload: Option<&Workload>) -> Option<i32> {
    match &port.target_port {
        None => Some(port.port),
        Some(IntOrString::Int(number)) => Some(*number),
        Some(IntOrString::String(name)) => {
            let containers = &workload?.template.spec.as_ref()?.containers;
            let mut ports = containers.iter().flat_map(|container| container.ports.iter().flatten());
            ports.find(|port| port.name.as_ref() == Some(name)).map(|port| port.container_port)
        }
    }
}
