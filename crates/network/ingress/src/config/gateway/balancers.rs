//! Dedicated Gateway addresses: each has a service of type LoadBalancer, whose endpoints are the nodes' proxies. A
//! proxy identifies the gateway by the address that the client connected to. Without a pool of addresses, a Gateway has
//! such a service only for the listeners that the proxies' own ports cannot serve.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;

use erased::Sort;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use super::api::{GROUP, Gateway, Listener};
use super::attach::Input;
use crate::config::backend::key_of;
use crate::config::objects::Objects;
use crate::{HTTP_PORT, HTTPS_PORT};

/// Set on all objects created for a Gateway.
pub const GATEWAY_LABEL: &str = "gateway.networking.k8s.io/gateway-name";
pub const MANAGER_LABEL: &str = "app.kubernetes.io/managed-by";
pub const MANAGER: &str = "isopod";
/// The maximum length of a name or label value.
const NAME_MAX: usize = 63;
const ENDPOINTS_MAX: usize = 1000;
/// The proxies' ports for UDP listeners, above those that the kernel gives to clients.
const UDP_PORTS: std::ops::Range<u16> = 61000..62000;

/// Converts a name into a valid Service name; valid ones are unchanged.
fn fitting(name: &str) -> String {
    if name.len() <= NAME_MAX && !name.contains('.') && name.starts_with(|c: char| c.is_ascii_lowercase()) {
        return name.to_owned();
    }
    let hash = format!("{:.10}", hex::encode(Sha256::digest(name)));
    let start: String = name.replace('.', "-").chars().take(NAME_MAX - 2 - 1 - hash.len()).collect();
    format!("g-{start}-{hash}")
}

fn name(gateway: &Gateway) -> String {
    fitting(&format!("{}-{}", gateway.metadata.name, gateway.spec.gateway_class_name))
}

fn label(gateway: &Gateway) -> String {
    match gateway.metadata.name.len() <= NAME_MAX {
        true => gateway.metadata.name.clone(),
        false => fitting(&gateway.metadata.name),
    }
}

/// `namespace/name` of a gateway's service.
pub fn key(gateway: &Gateway) -> String {
    format!("{}/{}", gateway.metadata.namespace, name(gateway))
}

/// Where a Gateway's service is reached.
#[derive(Default)]
pub struct Balancer {
    pub addresses: Vec<IpAddr>,
    pub cluster_ips: Vec<IpAddr>,
    /// With their protocols.
    pub ports: Vec<(u16, String)>,
}

impl Balancer {
    pub fn of(gateway: &Gateway, objects: &impl Objects) -> Balancer {
        let service = objects.service(&key(gateway)).unwrap_or_default();
        let labels = service.metadata.labels.unwrap_or_default();
        let is = |name: &str, value: &str| labels.get(name).is_some_and(|v| v == value);
        if !is(MANAGER_LABEL, MANAGER) || !is(GATEWAY_LABEL, &label(gateway)) {
            return Balancer::default();
        }
        let (spec, balancer) =
            (service.spec.unwrap_or_default(), service.status.and_then(|status| status.load_balancer));
        let ingress = balancer.and_then(|balancer| balancer.ingress).unwrap_or_default();
        let ports = spec.ports.into_iter().flatten();
        Balancer {
            addresses: ingress.iter().filter_map(|i| i.ip.as_deref()?.parse().ok()).collect(),
            cluster_ips: spec.cluster_ips.iter().flatten().filter_map(|ip| ip.parse().ok()).collect(),
            ports: ports
                .filter_map(|p| Some((p.port.try_into().ok()?, p.protocol.unwrap_or("TCP".into()))))
                .collect(),
        }
    }

    pub fn serves(&self, listener: &Listener) -> bool {
        !self.addresses.is_empty()
            && self.ports.iter().any(|(port, over)| *port == listener.port && over == listener.transport())
    }
}

/// The proxies' ports for UDP listeners, by the Gateway's key and the listener's port.
pub type UdpPorts = HashMap<(String, u16), u16>;

/// Proxies and the writer of services come to the same ports by themselves, so no edit of a service takes another's.
pub fn udp_ports(input: &Input) -> UdpPorts {
    let mut gateways: Vec<&Gateway> = input.gateways().collect();
    gateways.order_by_key(|gateway| (gateway.metadata.creation_timestamp.clone(), gateway.key()));
    let (mut out, mut taken) = (UdpPorts::new(), BTreeSet::new());
    for gateway in gateways {
        for listener in gateway.spec.listeners.iter().filter(|listener| listener.protocol == "UDP") {
            let start =
                key_of(&format!("{}:{}", gateway.metadata.uid, listener.port)) % UDP_PORTS.len() as u64;
            let mut ports = UDP_PORTS.cycle().skip(start as usize).take(UDP_PORTS.len());
            if let Some(port) = ports.find(|port| taken.insert(*port)) {
                out.entry((gateway.key(), listener.port)).or_insert(port);
            }
        }
    }
    out
}

/// The metadata of objects created for a Gateway, which are deleted with it.
fn metadata(gateway: &Gateway, name: &str) -> Value {
    let infrastructure = gateway.spec.infrastructure.clone().unwrap_or_default();
    let mut labels = infrastructure.labels;
    labels.insert(MANAGER_LABEL.into(), MANAGER.into());
    labels.insert(GATEWAY_LABEL.into(), label(gateway));
    json!({"name": name, "namespace": gateway.metadata.namespace, "labels": labels,
        "annotations": infrastructure.annotations,
        "ownerReferences": [{"apiVersion": format!("{GROUP}/v1"), "kind": "Gateway",
            "name": gateway.metadata.name, "uid": gateway.metadata.uid, "controller": true}]})
}

pub struct Port {
    name: String,
    number: u16,
    protocol: &'static str,
    /// The proxies' port that serves it.
    target: u16,
}

impl Port {
    /// Whether the proxies themselves listen on this port of the nodes.
    pub fn is_of_proxies(&self) -> bool {
        self.protocol == "TCP" && [HTTP_PORT, HTTPS_PORT].contains(&self.number)
    }
}

/// The ports of a gateway's service.
pub fn ports(gateway: &Gateway, own_addresses: bool, udp: &UdpPorts) -> Vec<Port> {
    let mut ports = BTreeMap::new();
    for listener in &gateway.spec.listeners {
        let is_free = own_addresses || ![HTTP_PORT, HTTPS_PORT].contains(&listener.port);
        let target = match listener.protocol.as_str() {
            "HTTP" if own_addresses => Some(HTTP_PORT),
            "HTTPS" if own_addresses => Some(HTTPS_PORT),
            "TCP" if is_free => Some(HTTP_PORT),
            "TLS" if is_free => Some(HTTPS_PORT),
            "UDP" => udp.get(&(gateway.key(), listener.port)).copied(),
            _ => None,
        };
        let Some(target) = target else { continue };
        let (number, protocol) = (listener.port, listener.transport());
        let name = format!("{}-{number}", listener.protocol.to_ascii_lowercase());
        ports.entry((number, protocol)).or_insert(Port { name, number, protocol, target });
    }
    ports.into_values().collect()
}

pub fn service(gateway: &Gateway, ports: &[Port]) -> Value {
    let port =
        |p: &Port| json!({"name": p.name, "port": p.number, "targetPort": p.target, "protocol": p.protocol});
    // Only a proxy on the node that received the connection can see its original destination.
    let mut spec = json!({"type": "LoadBalancer", "externalTrafficPolicy": "Local", "trafficDistribution": "PreferSameNode",
        "allocateLoadBalancerNodePorts": false, "ipFamilyPolicy": "PreferDualStack",
        "ports": ports.iter().map(port).collect::<Vec<_>>()});
    if let Some(wanted) = gateway.spec.wanted_addresses().next().and_then(|ip| ip.parse::<IpAddr>().ok()) {
        spec["loadBalancerIP"] = json!(wanted.to_string());
        spec["ipFamilyPolicy"] = json!("SingleStack");
        spec["ipFamilies"] = json!([if wanted.is_ipv4() { "IPv4" } else { "IPv6" }]);
    }
    json!({"apiVersion": "v1", "kind": "Service", "metadata": metadata(gateway, &name(gateway)), "spec": spec})
}

/// The proxies, given as addresses with their nodes, as endpoints of a gateway's service.
pub fn slices(gateway: &Gateway, ports: &[Port], proxies: &BTreeMap<IpAddr, String>) -> Vec<Value> {
    let ports: Vec<Value> =
        ports.iter().map(|p| json!({"name": p.name, "port": p.target, "protocol": p.protocol})).collect();
    let mut out = vec![];
    for (family, is_ipv4) in [("IPv4", true), ("IPv6", false)] {
        let endpoint = |(address, node): (&IpAddr, &String)| {
            json!({"addresses": [address], "nodeName": node, "hints": {"forNodes": [{"name": node}]},
                "conditions": {"ready": true, "serving": true, "terminating": false}})
        };
        let endpoints = proxies.iter().filter(|(address, _)| address.is_ipv4() == is_ipv4).map(endpoint);
        for (index, endpoints) in endpoints.collect::<Vec<_>>().chunks(ENDPOINTS_MAX).enumerate() {
            let service = name(gateway);
            let mut metadata =
                metadata(gateway, &format!("{service}-{}-{index}", family.to_ascii_lowercase()));
            metadata["labels"]["kubernetes.io/service-name"] = json!(service);
            metadata["labels"]["endpointslice.kubernetes.io/managed-by"] = json!(MANAGER);
            out.push(
                json!({"apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "metadata": metadata,
                "addressType": family, "endpoints": endpoints, "ports": ports}),
            );
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gateway_has_a_service_whose_endpoints_are_the_proxies() {
        let gateway: Gateway = apimachinery::object::typed(&json!({"metadata": {"namespace": "a", "name": "web", "uid": "1"},
            "spec": {"gatewayClassName": "isopod", "addresses": [{"value": "192.0.2.200"}],
                "infrastructure": {"labels": {"team": "x"}},
                "listeners": [{"name": "a", "port": 8080, "protocol": "HTTP"}, {"name": "b", "port": 8080, "protocol": "HTTP"},
                    {"name": "c", "port": 443, "protocol": "HTTPS"}, {"name": "d", "port": 5432, "protocol": "TCP"}]}}))
        .unwrap();
        let names = |ports: Vec<Port>| ports.into_iter().map(|port| port.name).collect::<Vec<_>>();
        assert_eq!(names(ports(&gateway, false, &UdpPorts::new())), ["tcp-5432"]);
        let ports = ports(&gateway, true, &UdpPorts::new());
        let service = service(&gateway, &ports);
        assert_eq!(key(&gateway), "a/web-isopod");
        assert_eq!(
            service["metadata"]["labels"],
            json!({"team": "x", MANAGER_LABEL: MANAGER, GATEWAY_LABEL: "web"})
        );
        assert_eq!(service["spec"]["loadBalancerIP"], "192.0.2.200");
        assert_eq!(
            service["spec"]["ports"],
            json!([{"name": "https-443", "port": 443, "targetPort": 443, "protocol": "TCP"},
                {"name": "tcp-5432", "port": 5432, "targetPort": 80, "protocol": "TCP"},
                {"name": "http-8080", "port": 8080, "targetPort": 80, "protocol": "TCP"}])
        );
        let proxies = BTreeMap::from([
            ("192.0.2.1".parse().unwrap(), "one".to_owned()),
            ("2001:db8::1".parse().unwrap(), "one".to_owned()),
        ]);
        let slices = slices(&gateway, &ports, &proxies);
        let families: Vec<&Value> = slices.iter().map(|slice| &slice["addressType"]).collect();
        assert_eq!(families, ["IPv4", "IPv6"]);
        assert_eq!(slices[0]["endpoints"][0]["addresses"], json!(["192.0.2.1"]));
    }

    #[test]
    fn services_have_names_that_services_may_have() {
        for (name, want) in
            [("web", "web"), ("web.a", "g-web-a-"), ("1", "g-1-"), (&"a".repeat(253), "g-aaaaaaaaaa")]
        {
            let name = fitting(name);
            assert!(name.starts_with(want) && name.len() <= NAME_MAX, "{name}");
        }
    }
}
