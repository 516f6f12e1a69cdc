//! The hosts that Gateways claim at the nodes' addresses. Pure.

use std::collections::HashMap;

use erased::Sort;

use super::api::{Gateway, Listener};
use super::attach::{Input, allows};
use crate::config::claims::{Claims, YOUNGEST};

fn host(listener: &Listener) -> &str {
    listener.hostname.as_deref().unwrap_or_default()
}

/// How firmly a listener has its host, best first: accepted as it is, accepted before an edit, or not. This orders
/// the listeners whose claims are not recorded yet, as after an upgrade.
fn standing(gateway: &Gateway, listener: &Listener) -> u8 {
    let mut statuses = gateway.status["listeners"].as_array().into_iter().flatten();
    let conditions = statuses.find(|s| s["name"] == listener.name).and_then(|s| s["conditions"].as_array());
    match conditions.into_iter().flatten().find(|c| c["type"] == "Accepted" && c["status"] == "True") {
        Some(accepted) if accepted["observedGeneration"] == gateway.metadata.generation => 0,
        Some(_) => 1,
        None => 2,
    }
}

/// The claims of the Ingresses, with those of the listeners and, where these name no host, of their routes.
pub fn claims(input: &Input) -> Claims {
    let is_shared = |listener: &Listener| match listener.protocol.as_str() {
        "HTTP" => listener.port == input.http_port,
        "HTTPS" | "TLS" => listener.port == input.https_port,
        _ => false,
    };
    let listeners = input.gateways().flat_map(|g| g.spec.listeners.iter().map(move |listener| (g, listener)));
    let mut listeners: Vec<_> = listeners.filter(|(_, listener)| is_shared(listener)).collect();
    listeners.order_by_key(|(g, listener)| (standing(g, listener), &g.metadata.creation_timestamp, g.key()));
    let mut claims = input.ingress_claims.clone();
    let mut holders: HashMap<&str, &str> = HashMap::new();
    for (gateway, listener) in listeners {
        let (namespace, since) = (&gateway.metadata.namespace, &gateway.metadata.creation_timestamp);
        if !host(listener).is_empty() {
            let is_first = *holders.entry(host(listener)).or_insert(namespace) == namespace;
            claims.add(host(listener), namespace, if is_first { since } else { YOUNGEST });
            continue;
        }
        for route in &input.routes {
            let mut parents = route.spec.parent_refs.iter();
            let is_child = parents.any(|parent| parent.is(gateway, route) && parent.selects(listener));
            if !is_child
                || !listener.kinds().contains(&route.spec.kind)
                || !allows(input, gateway, listener, &route.metadata.namespace)
            {
                continue;
            }
            let since = since.max(&route.metadata.creation_timestamp);
            route.spec.hostnames.iter().for_each(|host| claims.add(host, namespace, since));
            if route.spec.hostnames.is_empty() && listener.protocol != "TLS" {
                claims.add("", namespace, since);
            }
        }
    }
    claims
}
