//! Services and endpoints, reduced to the fields that the rules depend on.

use std::collections::BTreeSet;
use std::net::IpAddr;

use apimachinery::object::Encoded;
use apimachinery::validation::parse_range;
use ip_family::IpFamily;
use ipnet::IpNet;
use k8s_openapi::api::core::v1 as core;
use k8s_openapi::api::discovery::v1::EndpointSlice;

pub const SERVICE_NAME_LABEL: &str = "kubernetes.io/service-name";
/// The endpoint slice controller puts it on slices of services without a cluster IP.
pub const HEADLESS_LABEL: &str = "service.kubernetes.io/headless";
const MANAGER_LABEL: &str = "endpointslice.kubernetes.io/managed-by";
const SLICE_CONTROLLER: &str = "endpointslice-controller.k8s.io";
const TRIGGER_TIME: &str = "endpoints.kubernetes.io/last-change-trigger-time";
const PROXY_NAME_LABEL: &str = "service.kubernetes.io/service-proxy-name";
/// The `appProtocol` of a port whose endpoints also get what is sent to the cluster IP's undeclared ports.
const ALL_PORTS: &str = "isopod.io/all-ports";
/// The older form of `loadBalancerSourceRanges`, which counts if the field is empty.
const SOURCE_RANGES_ANNOTATION: &str = "service.beta.kubernetes.io/load-balancer-source-ranges";

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Protocol {
    Tcp,
    Udp,
    Sctp,
}

impl Protocol {
    fn parse(text: Option<&str>) -> Option<Protocol> {
        match text {
            None | Some("" | "TCP") => Some(Protocol::Tcp),
            Some("UDP") => Some(Protocol::Udp),
            Some("SCTP") => Some(Protocol::Sctp),
            Some(_) => None,
        }
    }

    pub fn name(self) -> &'static str {
        match self {
            Protocol::Tcp => "tcp",
            Protocol::Udp => "udp",
            Protocol::Sctp => "sctp",
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServicePort {
    pub name: String,
    pub protocol: Protocol,
    pub port: u16,
    pub node_port: u16,
    /// Whether the load balancer's addresses serve it.
    pub balanced: bool,
}

/// A service with a cluster IP, proxied by us.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Service {
    pub namespace: String,
    pub name: String,
    pub cluster_ips: Vec<IpAddr>,
    pub external_ips: Vec<IpAddr>,
    pub load_balancer_ips: Vec<IpAddr>,
    pub source_ranges: Vec<IpNet>,
    /// The session affinity timeout in seconds.
    pub affinity_s: Option<u32>,
    pub internal_local: bool,
    pub external_local: bool,
    pub health_check_port: u16,
    pub ports: Vec<ServicePort>,
    /// The name of the first port with [`ALL_PORTS`].
    pub all_ports: Option<String>,
}

impl Service {
    /// `None` for services that are not ours to proxy.
    pub fn decode(object: &Encoded) -> Option<Service> {
        if object.attributes.label(PROXY_NAME_LABEL).is_some() {
            return None;
        }
        let typed: core::Service = object
            .decode()
            .map_err(|error| tracing::warn!(service = object.key(), %error, "failed to decode a Service; ignoring it"))
            .ok()?;
        Service::of(&typed)
    }

    pub fn of(service: &core::Service) -> Option<Service> {
        let spec = service.spec.as_ref()?;
        if spec.type_.as_deref() == Some("ExternalName") {
            return None;
        }
        let mut cluster_ips = parse_ips(spec.cluster_ips.as_deref().unwrap_or_default());
        if cluster_ips.is_empty() {
            cluster_ips = parse_ips(spec.cluster_ip.as_slice());
        }
        if cluster_ips.is_empty() {
            return None;
        }
        let ingress = service
            .status
            .as_ref()
            .and_then(|s| s.load_balancer.as_ref())
            .and_then(|l| l.ingress.as_deref())
            .unwrap_or_default();
        let load_balancer = spec.type_.as_deref() == Some("LoadBalancer");
        // A load balancer in Proxy mode wants to see the traffic itself.
        let vips = ingress.iter().filter(|i| load_balancer && i.ip_mode.as_deref() != Some("Proxy"));
        let affinity = spec.session_affinity.as_deref() == Some("ClientIP");
        let timeout = spec
            .session_affinity_config
            .as_ref()
            .and_then(|c| c.client_ip.as_ref())
            .and_then(|c| c.timeout_seconds)
            .unwrap_or(10800);
        let external_local = spec.external_traffic_policy.as_deref() == Some("Local");
        // If the status lists ports, one that was added since waits until the load balancer grants it.
        let granted: Vec<&core::PortStatus> = ingress.iter().flat_map(|i| i.ports.iter().flatten()).collect();
        let ports = spec.ports.as_deref().unwrap_or_default().iter().filter_map(|p| {
            let protocol = p.protocol.as_deref().unwrap_or("TCP");
            Some(ServicePort {
                balanced: granted.is_empty()
                    || granted.iter().any(|g| g.port == p.port && g.protocol == protocol),
                name: p.name.clone().unwrap_or_default(),
                protocol: Protocol::parse(p.protocol.as_deref())?,
                port: p.port.try_into().ok()?,
                node_port: p.node_port.unwrap_or(0).try_into().ok()?,
            })
        });
        let all_ports = spec.ports.iter().flatten().find(|p| p.app_protocol.as_deref() == Some(ALL_PORTS));
        Some(Service {
            all_ports: all_ports.map(|port| port.name.clone().unwrap_or_default()),
            namespace: service.metadata.namespace.clone().unwrap_or_default(),
            name: service.metadata.name.clone().unwrap_or_default(),
            cluster_ips,
            external_ips: parse_ips(spec.external_ips.as_deref().unwrap_or_default()),
            load_balancer_ips: vips.filter_map(|i| parse_ip(i.ip.as_deref()?)).collect(),
            source_ranges: if load_balancer { source_ranges(service, spec) } else { vec![] },
            affinity_s: affinity.then_some(timeout.max(1) as u32),
            internal_local: spec.internal_traffic_policy.as_deref() == Some("Local"),
            external_local,
            health_check_port: match external_local && load_balancer {
                true => spec.health_check_node_port.unwrap_or(0).try_into().unwrap_or(0),
                false => 0,
            },
            ports: ports.collect(),
        })
    }

    pub fn externally_accessible(&self, port: &ServicePort) -> bool {
        port.node_port != 0 || !self.external_ips.is_empty() || !self.load_balancer_ips.is_empty()
    }
}

/// How an Event names a node, whose Node may not exist yet.
pub fn node_reference(name: &str) -> core::ObjectReference {
    core::ObjectReference {
        api_version: Some("v1".into()),
        kind: Some("Node".into()),
        name: Some(name.into()),
        ..core::ObjectReference::default()
    }
}

/// The Service with the key `namespace/name`, as the subject of an Event.
pub fn service_reference(key: &str) -> core::ObjectReference {
    let (namespace, name) = key.split_once('/').unwrap_or(("", key));
    core::ObjectReference {
        api_version: Some("v1".into()),
        kind: Some("Service".into()),
        namespace: Some(namespace.into()),
        name: Some(name.into()),
        ..core::ObjectReference::default()
    }
}

fn source_ranges(service: &core::Service, spec: &core::ServiceSpec) -> Vec<IpNet> {
    let mut texts: Vec<&str> =
        spec.load_balancer_source_ranges.iter().flatten().map(String::as_str).collect();
    if texts.is_empty() {
        let annotation = service.metadata.annotations.as_ref().and_then(|a| a.get(SOURCE_RANGES_ANNOTATION));
        texts.extend(annotation.into_iter().flat_map(|list| list.split(',')));
    }
    texts.into_iter().filter_map(|text| Some(parse_range(text.trim())?.trunc())).collect()
}

fn parse_ips(texts: &[String]) -> Vec<IpAddr> {
    texts.iter().filter_map(|text| parse_ip(text)).collect()
}

/// Parses an address, also in the forms that older API servers stored: `010.0.0.1` and `::ffff:10.0.0.1`.
fn parse_ip(text: &str) -> Option<IpAddr> {
    apimachinery::validation::parse_ip(text).map(|ip| ip.to_canonical())
}

/// One endpoint of one port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoint {
    pub ip: IpAddr,
    pub port: u16,
    pub ready: bool,
    pub serving: bool,
    pub terminating: bool,
    /// Whether it is unready only because its node's heartbeats are late.
    pub unconfirmed: bool,
    pub local: bool,
    /// Whether its node has stopped answering this node's probes.
    pub silent: bool,
    pub zone_hints: Vec<String>,
    pub node_hints: Vec<String>,
}

/// The endpoints of one slice: which ports they have, and the endpoints without them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Slice {
    pub family: IpFamily,
    pub ports: Vec<(String, Protocol, u16)>,
    pub endpoints: Vec<Endpoint>,
    /// When the change happened that has led to this revision.
    pub triggered: Option<jiff::Timestamp>,
}

impl Slice {
    pub fn decode(object: &Encoded, node: &str, silent_nodes: &BTreeSet<String>) -> Option<Slice> {
        let typed: EndpointSlice = object
            .decode()
            .map_err(|error| tracing::warn!(slice = object.key(), %error, "failed to decode an EndpointSlice; ignoring it"))
            .ok()?;
        Slice::of(&typed, node, silent_nodes)
    }

    pub fn of(slice: &EndpointSlice, node: &str, silent_nodes: &BTreeSet<String>) -> Option<Slice> {
        let family = IpFamily::named(&slice.address_type)?;
        let ports = slice.ports.iter().flatten().filter_map(|p| {
            let port = p.port?.try_into().ok()?;
            Some((p.name.clone().unwrap_or_default(), Protocol::parse(p.protocol.as_deref())?, port))
        });
        let manager = slice.metadata.labels.as_ref().and_then(|labels| labels.get(MANAGER_LABEL));
        let is_of_pods = manager.is_some_and(|manager| manager == SLICE_CONTROLLER);
        let endpoints = slice.endpoints.iter().flatten().filter_map(|e| {
            // The first address stands for the endpoint.
            let ip = parse_ip(e.addresses.first()?)?;
            let conditions = e.conditions.as_ref();
            let hints = e.hints.as_ref();
            Some(Endpoint {
                ip,
                port: 0,
                ready: conditions.and_then(|c| c.ready).unwrap_or(true),
                serving: conditions.and_then(|c| c.serving).unwrap_or(true),
                terminating: conditions.and_then(|c| c.terminating).unwrap_or(false),
                unconfirmed: is_of_pods
                    && conditions.is_some_and(|c| {
                        (c.ready, c.serving, c.terminating) == (Some(false), Some(true), Some(false))
                    }),
                local: e.node_name.as_deref() == Some(node),
                silent: e.node_name.as_ref().is_some_and(|name| liveness::is_avoided(silent_nodes, name, ip)),
                zone_hints: hints
                    .and_then(|h| h.for_zones.as_ref())
                    .map_or(vec![], |z| z.iter().map(|z| z.name.clone()).collect()),
                node_hints: hints
                    .and_then(|h| h.for_nodes.as_ref())
                    .map_or(vec![], |n| n.iter().map(|n| n.name.clone()).collect()),
            })
        });
        let ports = ports.collect();
        let endpoints = endpoints.filter(|e| IpFamily::of(e.ip) == family).collect();
        let triggered =
            slice.metadata.annotations.as_ref().and_then(|all| all.get(TRIGGER_TIME)?.parse().ok());
        Some(Slice { family, ports, endpoints, triggered })
    }
}

/// The endpoints of a service port over all slices, each once: while an endpoint moves from one slice to another it is
/// in both for a moment, and the copy that can serve traffic wins. Nodes behind different routers may have the same
/// address, which here leads to this node.
pub fn endpoints_of(slices: &[Slice], family: IpFamily, port: &ServicePort) -> Vec<Endpoint> {
    let mut out: Vec<Endpoint> = vec![];
    for slice in slices.iter().filter(|s| s.family == family) {
        for (name, protocol, number) in &slice.ports {
            if *name != port.name || *protocol != port.protocol {
                continue;
            }
            out.extend(slice.endpoints.iter().map(|e| Endpoint { port: *number, ..e.clone() }));
        }
    }
    out.sort_by_key(|e| (e.ip, e.port, !e.ready, !e.serving, !e.local, e.silent));
    out.dedup_by_key(|e| (e.ip, e.port));
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn of_two_nodes_with_the_same_address_the_local_one_is_the_endpoint() {
        let endpoint = |local| Endpoint {
            ip: IpAddr::from([192, 168, 1, 10]),
            port: 53,
            ready: true,
            serving: true,
            terminating: false,
            unconfirmed: false,
            local,
            silent: false,
            zone_hints: vec![],
            node_hints: vec![],
        };
        let ports = vec![(String::new(), Protocol::Udp, 53)];
        let slice = Slice {
            family: IpFamily::V4,
            ports,
            endpoints: vec![endpoint(false), endpoint(true)],
            triggered: None,
        };
        let port = ServicePort {
            name: String::new(),
            protocol: Protocol::Udp,
            port: 53,
            node_port: 0,
            balanced: false,
        };

        assert_eq!(endpoints_of(&[slice], IpFamily::V4, &port), [endpoint(true)]);
    }
}
