//! Dedicated Gateway addresses: each has a service of type LoadBalancer, whose endpoints are the nodes' proxies. A
//! proxy identifies the gateway by the address that the client connected to.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use client::{Client, Informer, RawInformer};
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::api::{DeleteParams, PartialObjectMeta, Patch, PatchParams};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use super::api::{GROUP, Gateway};
use super::attach::Input;
use super::status::{HTTP_PORT, HTTPS_PORT};
use crate::table::Objects;

/// Set on all objects created for a Gateway.
pub const GATEWAY_LABEL: &str = "gateway.networking.k8s.io/gateway-name";
const MANAGER_LABEL: &str = "app.kubernetes.io/managed-by";
const MANAGER: &str = "isopod";
/// The maximum length of a name or label value.
const NAME_MAX: usize = 63;
const ENDPOINTS_MAX: usize = 1000;

/// Converts a name into a valid Service name; valid ones are unchanged.
fn fitting(name: &str) -> String {
    if name.len() <= NAME_MAX && !name.contains('.') && name.starts_with(|c: char| c.is_ascii_lowercase()) {
        return name.to_owned();
    }
    let hash: String = Sha256::digest(name).iter().take(5).map(|byte| format!("{byte:02x}")).collect();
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

/// A Gateway's dedicated addresses.
pub fn addresses(gateway: &Gateway, objects: &impl Objects) -> Vec<IpAddr> {
    let Some(service) = objects.service(&key(gateway)) else { return vec![] };
    let labels = service.metadata.labels.unwrap_or_default();
    let is = |name: &str, value: &str| labels.get(name).is_some_and(|v| v == value);
    if !is(MANAGER_LABEL, MANAGER) || !is(GATEWAY_LABEL, &label(gateway)) {
        return vec![];
    }
    let balancer = service.status.and_then(|status| status.load_balancer);
    let ingress = balancer.and_then(|balancer| balancer.ingress).unwrap_or_default();
    ingress.iter().filter_map(|i| i.ip.as_deref()?.parse().ok()).collect()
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

/// The ports of a gateway's service: name, number, and the proxies' port that serves it.
fn ports(gateway: &Gateway) -> Vec<(String, u16, u16)> {
    let mut ports: BTreeMap<u16, (String, u16, u16)> = BTreeMap::new();
    for listener in &gateway.spec.listeners {
        let target = match listener.protocol.as_str() {
            "HTTP" => HTTP_PORT,
            "HTTPS" => HTTPS_PORT,
            _ => continue,
        };
        let name = format!("{}-{}", listener.protocol.to_ascii_lowercase(), listener.port);
        ports.entry(listener.port).or_insert((name, listener.port, target));
    }
    ports.into_values().collect()
}

fn service(gateway: &Gateway, ports: &[(String, u16, u16)]) -> Value {
    let port = |(name, port, target): &(String, u16, u16)| json!({"name": name, "port": port, "targetPort": target, "protocol": "TCP"});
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
fn slices(gateway: &Gateway, ports: &[(String, u16, u16)], proxies: &BTreeMap<IpAddr, String>) -> Vec<Value> {
    let ports: Vec<Value> = ports
        .iter()
        .map(|(name, _, target)| json!({"name": name, "port": target, "protocol": "TCP"}))
        .collect();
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

/// Whether `object` contains all the fields in `wanted`.
fn has(object: &Value, wanted: &Value) -> bool {
    match (object, wanted) {
        (Value::Object(object), Value::Object(wanted)) => {
            wanted.iter().all(|(name, wanted)| match object.get(name) {
                Some(value) => has(value, wanted),
                // An empty map is not stored.
                None => wanted.as_object().is_some_and(serde_json::Map::is_empty),
            })
        }
        (Value::Array(object), Value::Array(wanted)) => {
            object.len() == wanted.len()
                && object.iter().zip(wanted).all(|(object, wanted)| has(object, wanted))
        }
        _ => object == wanted,
    }
}

/// An object by its resource and `namespace/name`.
type Id = (&'static str, String);

/// Reconciles the Gateways' Services, and deletes those whose Gateway is gone or needs none.
pub async fn sync(
    client: &Client,
    input: &Input,
    services: &Informer<Service>,
    endpoints: &Informer<EndpointSlice>,
    proxies: &BTreeMap<IpAddr, String>,
) -> Vec<kube::Result<()>> {
    let mut wanted: BTreeMap<Id, Value> = BTreeMap::new();
    for gateway in input.gateways().filter(|_| input.own_addresses) {
        let ports = ports(gateway);
        // An unrelated Service of this name is left alone; the Gateway's status then reports no address.
        let is_free = services
            .raw()
            .get_key(&key(gateway))
            .is_none_or(|service| is_made_for_gateway(&service.attributes));
        if ports.is_empty() || !is_free {
            continue;
        }
        for slice in slices(gateway, &ports, proxies) {
            let name = slice["metadata"]["name"].as_str().unwrap_or_default();
            wanted.insert(("endpointslices", format!("{}/{name}", gateway.metadata.namespace)), slice);
        }
        wanted.insert(("services", key(gateway)), service(gateway, &ports));
    }
    let mut outcomes = vec![];
    for (id, object) in &wanted {
        let informer = if id.0 == "services" { services.raw() } else { endpoints.raw() };
        let now =
            informer.get_key(&id.1).and_then(|object| object.decode::<Value>().ok()).unwrap_or_default();
        let differs = ["metadata", "spec", "endpoints", "ports"]
            .iter()
            .any(|member| object.get(*member).is_some_and(|wanted| !has(&now[*member], wanted)));
        if differs {
            outcomes.push(apply(client, id, object).await);
        }
    }
    let made = made(services.raw(), "services").chain(made(endpoints.raw(), "endpointslices"));
    for id in made.collect::<BTreeSet<Id>>() {
        if !wanted.contains_key(&id) {
            outcomes.push(delete(client, &id).await);
        }
    }
    outcomes
}

fn is_made_for_gateway(attributes: &apimachinery::object::Attributes) -> bool {
    attributes.label(MANAGER_LABEL) == Some(MANAGER) && attributes.label(GATEWAY_LABEL).is_some()
}

fn made(informer: &RawInformer, resource: &'static str) -> impl Iterator<Item = Id> + use<> {
    let objects = informer.list(None).into_iter().filter(|object| is_made_for_gateway(&object.attributes));
    objects.map(move |object| (resource, object.key()))
}

async fn apply(client: &Client, (resource, key): &Id, object: &Value) -> kube::Result<()> {
    let (namespace, name) = key.split_once('/').unwrap_or_default();
    let parameters = PatchParams::apply("isopod").force();
    match *resource {
        "services" => client
            .namespaced::<PartialObjectMeta<Service>>(namespace)
            .patch(name, &parameters, &Patch::Apply(object))
            .await
            .map(drop),
        _ => {
            let slices = client.namespaced::<PartialObjectMeta<EndpointSlice>>(namespace);
            slices.patch(name, &parameters, &Patch::Apply(object)).await.map(drop)
        }
    }
}

async fn delete(client: &Client, (resource, key): &Id) -> kube::Result<()> {
    let (namespace, name) = key.split_once('/').unwrap_or_default();
    let parameters = DeleteParams::default();
    let outcome = match *resource {
        "services" => client
            .namespaced::<PartialObjectMeta<Service>>(namespace)
            .delete(name, &parameters)
            .await
            .map(drop),
        _ => client
            .namespaced::<PartialObjectMeta<EndpointSlice>>(namespace)
            .delete(name, &parameters)
            .await
            .map(drop),
    };
    match outcome {
        Err(kube::Error::Api(status)) if status.is_not_found() => Ok(()),
        outcome => outcome,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gateway_has_a_service_whose_endpoints_are_the_proxies() {
        let gateway: Gateway = serde_json::from_value(json!({"metadata": {"namespace": "a", "name": "web", "uid": "1"},
            "spec": {"gatewayClassName": "isopod", "addresses": [{"value": "192.0.2.200"}],
                "infrastructure": {"labels": {"team": "x"}},
                "listeners": [{"name": "a", "port": 8080, "protocol": "HTTP"}, {"name": "b", "port": 8080, "protocol": "HTTP"},
                    {"name": "c", "port": 443, "protocol": "HTTPS"}, {"name": "d", "port": 5432, "protocol": "TCP"}]}}))
        .unwrap();
        let ports = ports(&gateway);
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

    #[test]
    fn defaulted_fields_cause_no_update() {
        let now = json!({"ports": [{"port": 80, "nodePort": 30000}], "type": "LoadBalancer", "n": 1});
        assert!(has(&now, &json!({"ports": [{"port": 80}], "annotations": {}})));
        assert!(!has(&now, &json!({"ports": [{"port": 81}]})));
        assert!(!has(&now, &json!({"ports": []})));
        assert!(!has(&now, &json!({"selector": "x"})));
    }
}
