//! Writes the Services and EndpointSlices that give Gateways their addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use client::{Client, Informer, RawInformer};
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::api::{DeleteParams, PartialObjectMeta, Patch, PatchParams};
use serde_json::Value;

use crate::config::gateway::attach::Input;
use crate::config::gateway::balancers::{
    GATEWAY_LABEL, MANAGER, MANAGER_LABEL, key, ports, service, slices, udp_ports,
};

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
    let udp = udp_ports(input);
    for gateway in input.gateways() {
        let mut ports = ports(gateway, input.own_addresses, &udp);
        // Asking for the proxies' own ports at the nodes' addresses would cost the Service these addresses.
        if services.get_key_typed(&key(gateway)).is_some_and(|service| shares_nodes(&service)) {
            ports.retain(|port| !port.is_of_proxies());
        }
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

/// Whether the load balancer keeps the Service on the nodes' addresses, as it does if the Service is older than the pool.
fn shares_nodes(service: &Service) -> bool {
    let mut conditions = service.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|condition| condition.type_ == "isopod.io/HoldsNodePorts")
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
    use serde_json::json;

    use super::*;

    #[test]
    fn defaulted_fields_cause_no_update() {
        let now = json!({"ports": [{"port": 80, "nodePort": 30000}], "type": "LoadBalancer", "n": 1});
        assert!(has(&now, &json!({"ports": [{"port": 80}], "annotations": {}})));
        assert!(!has(&now, &json!({"ports": [{"port": 81}]})));
        assert!(!has(&now, &json!({"ports": []})));
        assert!(!has(&now, &json!({"selector": "x"})));
    }
}
