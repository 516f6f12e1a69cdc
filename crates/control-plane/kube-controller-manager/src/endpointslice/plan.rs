//! Which slices a service should have. Pure.

use std::borrow::Cow;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Service, ServiceSpec};
use k8s_openapi::api::discovery::v1::{
    Endpoint, EndpointConditions, EndpointHints, EndpointPort, EndpointSlice, ForNode, ForZone,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};

use super::topology::{self, Shares, Unbalanced};
use super::{MANAGED_BY, MANAGER, SERVICE_NAME};
use crate::support::pod_view::{PodView, Ports};
use crate::support::services::has_address;

const HEADLESS: &str = "service.kubernetes.io/headless";

#[derive(Debug, Default, PartialEq)]
pub(super) struct Plan {
    pub(super) create: Vec<EndpointSlice>,
    pub(super) update: Vec<EndpointSlice>,
    /// Names.
    pub(super) delete: Vec<String>,
    /// Why the hints that the service asks for are missing.
    pub(super) unbalanced: Vec<String>,
}

fn key_of(ports: Option<&Vec<EndpointPort>>) -> Ports {
    let mut key: Ports = ports
        .into_iter()
        .flatten()
        .map(|p| {
            let text = |t: &Option<String>| t.clone().unwrap_or_default();
            (text(&p.name), text(&p.protocol), p.port.unwrap_or(0), p.app_protocol.clone())
        })
        .collect();
    key.sort();
    key
}

fn slice_ports(key: &Ports) -> Vec<EndpointPort> {
    key.iter()
        .map(|(name, protocol, port, app_protocol)| EndpointPort {
            name: Some(name.clone()),
            protocol: Some(protocol.clone()),
            port: Some(*port),
            app_protocol: app_protocol.clone(),
        })
        .collect()
}

/// Decides which of a Service's slices to create, update and delete. `max` is how many endpoints a slice may have.
pub(super) fn plan(
    service: &Service,
    pods: &[Arc<PodView>],
    present: &[EndpointSlice],
    max: usize,
    shares: &Shares,
    zone: impl Fn(&str) -> Option<String>,
) -> Plan {
    let spec = service.spec.as_ref().map(Cow::Borrowed).unwrap_or_default();
    let families = families(&spec);
    let mut plan = Plan::default();

    // A slice of an earlier service of this name is about to be collected.
    let (present, useless): (Vec<&EndpointSlice>, Vec<_>) = present.iter().partition(|slice| {
        let mut owners = slice.metadata.owner_references.iter().flatten();
        families.contains(&slice.address_type.as_str())
            && owners.any(|o| Some(&o.uid) == service.metadata.uid.as_ref())
    });
    plan.delete.extend(useless.iter().filter_map(|slice| slice.metadata.name.clone()));

    for family in families {
        let mut wanted: BTreeMap<Ports, Vec<Endpoint>> = BTreeMap::new();
        for pod in pods.iter().filter(|p| p.is_endpoint(true)) {
            let Some(ports) = ports(&spec, pod) else { continue };
            if let Some(endpoint) = endpoint(service, &spec, pod, family, &zone) {
                wanted.entry(ports).or_default().push(endpoint);
            }
        }

        if topology::is_requested(service)
            && let Err(Unbalanced(why)) = topology::hint(wanted.values_mut().flatten(), shares)
        {
            plan.unbalanced.push(format!("{why}, addressType: {family}"));
        }

        let here: Vec<&EndpointSlice> =
            present.iter().copied().filter(|s| s.address_type == family).collect();
        plan_family(service, &spec, family, wanted, &here, max, &mut plan);
    }

    reuse(&mut plan, &present);

    // The garbage collector may be waiting for the last slice to go.
    if service.metadata.deletion_timestamp.is_some() {
        plan.create.clear();
    }
    plan
}

/// Updates a slice instead of deleting it and creating another.
fn reuse(plan: &mut Plan, present: &[&EndpointSlice]) {
    for old in present {
        if let Some(deleted) = plan.delete.iter().position(|name| Some(name) == old.metadata.name.as_ref())
            && let Some(created) = plan.create.iter().position(|new| new.address_type == old.address_type)
        {
            plan.delete.remove(deleted);
            let new = plan.create.remove(created);
            let metadata = ObjectMeta { labels: new.metadata.labels, ..old.metadata.clone() };
            plan.update.push(EndpointSlice { metadata, ..new });
        }
    }
}

fn families(spec: &ServiceSpec) -> Vec<&'static str> {
    let requested: Vec<&'static str> = spec
        .ip_families
        .iter()
        .flatten()
        .filter_map(|f| match f.as_str() {
            "IPv4" => Some("IPv4"),
            "IPv6" => Some("IPv6"),
            _ => None,
        })
        .collect();
    match &spec.cluster_ip {
        _ if !requested.is_empty() => requested,
        Some(ip) if has_address(spec) => vec![if ip.contains(':') { "IPv6" } else { "IPv4" }],
        _ => vec!["IPv4", "IPv6"],
    }
}

/// The pod's ports for the Service; `None` if it has none of them and is therefore not an endpoint.
fn ports(spec: &ServiceSpec, pod: &PodView) -> Option<Ports> {
    let service_ports = spec.ports.as_deref().unwrap_or_default();
    let ports = pod.ports(service_ports);
    // Headless services need no ports.
    (!ports.is_empty() || service_ports.is_empty() || !has_address(spec)).then_some(ports)
}

fn endpoint(
    service: &Service,
    spec: &ServiceSpec,
    pod: &PodView,
    family: &str,
    zone: &impl Fn(&str) -> Option<String>,
) -> Option<Endpoint> {
    let addresses: Vec<String> =
        pod.addresses().filter(|ip| ip.contains(':') == (family == "IPv6")).map(str::to_owned).collect();
    if addresses.is_empty() {
        return None;
    }
    let (serving, terminating) = (pod.is_serving(), pod.is_deleting());
    let ready = spec.publish_not_ready_addresses.unwrap_or(false) || (pod.is_ready() && !terminating);
    let node = Some(pod.spec.node_name.clone()).filter(|n| !n.is_empty());
    let zone = node.as_deref().and_then(zone);
    let for_zone = || zone.clone().map(|name| vec![ForZone { name }]);
    let hints = match spec.traffic_distribution.as_deref() {
        _ if topology::is_requested(service) => None,
        Some("PreferClose" | "PreferSameZone") if zone.is_some() && ready => {
            Some(EndpointHints { for_zones: for_zone(), for_nodes: None })
        }
        Some("PreferSameNode") if ready => Some(EndpointHints {
            for_zones: for_zone(),
            for_nodes: node.clone().map(|name| vec![ForNode { name }]),
        }),
        _ => None,
    };
    Some(Endpoint {
        addresses,
        conditions: Some(EndpointConditions {
            ready: Some(ready),
            serving: Some(serving),
            terminating: Some(terminating),
        }),
        hostname: pod.hostname_for(service.metadata.name.as_deref().unwrap_or_default()).map(str::to_owned),
        node_name: node,
        zone,
        hints,
        target_ref: pod.reference(),
        deprecated_topology: None,
    })
}

/// Which pod an endpoint stands for.
fn identity(endpoint: &Endpoint) -> (Option<&str>, &[String]) {
    (endpoint.target_ref.as_ref().and_then(|r| r.uid.as_deref()), &endpoint.addresses)
}

fn plan_family(
    service: &Service,
    spec: &ServiceSpec,
    family: &str,
    wanted: BTreeMap<Ports, Vec<Endpoint>>,
    present: &[&EndpointSlice],
    max: usize,
    plan: &mut Plan,
) {
    let labels = labels(service, spec);
    let mut by_ports: BTreeMap<Ports, Vec<&EndpointSlice>> = BTreeMap::new();
    for slice in present {
        by_ports.entry(key_of(slice.ports.as_ref())).or_default().push(slice);
    }
    let (created, deleted) = (plan.create.len(), plan.delete.len());
    let mut spare: Vec<&EndpointSlice> = Vec::new();
    for (ports, slices) in &by_ports {
        if !wanted.contains_key(ports) {
            spare.extend(slices);
        }
    }
    for (ports, endpoints) in wanted {
        let slices = by_ports.remove(&ports).unwrap_or_default();
        fill(service, family, &labels, &ports, endpoints, slices, max, plan);
    }
    // A service without endpoints keeps one empty slice, so that consumers can distinguish it from one whose slices do not exist yet.
    let created = plan.create.len() - created;
    let kept = present.len() - spare.len() - (plan.delete.len() - deleted);
    if created + kept == 0 {
        match spare.iter().position(|s| is_placeholder(s)) {
            Some(at) => {
                let slice = spare.remove(at);
                if slice.metadata.labels.as_ref() != Some(&labels) {
                    let mut updated = slice.clone();
                    updated.metadata.labels = Some(labels);
                    plan.update.push(updated);
                }
            }
            None => plan.create.push(new_slice(service, family, &labels, &Vec::new(), Vec::new())),
        }
    }
    plan.delete.extend(spare.iter().map(|s| s.metadata.name.clone().unwrap_or_default()));
}

fn is_placeholder(slice: &EndpointSlice) -> bool {
    slice.endpoints.as_ref().is_none_or(Vec::is_empty) && slice.ports.as_ref().is_none_or(Vec::is_empty)
}

/// Distributes the endpoints of one set of ports: existing ones stay in their slice, new ones go into slices that
/// change anyway, then into those with room, then into new ones.
fn fill(
    service: &Service,
    family: &str,
    labels: &BTreeMap<String, String>,
    ports: &Ports,
    wanted: Vec<Endpoint>,
    slices: Vec<&EndpointSlice>,
    max: usize,
    plan: &mut Plan,
) {
    let mut touched: Vec<(EndpointSlice, bool)> = Vec::new();
    let mut places: HashMap<_, usize> = wanted.iter().map(identity).zip(0..).collect();
    let olds = slices.iter().flat_map(|slice| slice.endpoints.iter().flatten());
    let places: Vec<Option<usize>> = olds.map(|old| places.remove(&identity(old))).collect();
    let mut places = places.into_iter();
    let mut left: Vec<Option<Endpoint>> = wanted.into_iter().map(Some).collect();
    for slice in slices {
        let mut kept = Vec::new();
        let mut changed = slice.metadata.labels.as_ref() != Some(labels);
        for old in slice.endpoints.iter().flatten() {
            match places.next().flatten().and_then(|at| left[at].take()) {
                Some(new) => {
                    changed |= new != *old;
                    kept.push(new);
                }
                None => changed = true,
            }
        }
        if kept.is_empty() {
            // May be refilled below; deleted otherwise.
            changed = true;
        }
        let updated = EndpointSlice {
            metadata: ObjectMeta { labels: Some(labels.clone()), ..slice.metadata.clone() },
            address_type: slice.address_type.clone(),
            endpoints: Some(kept),
            ports: slice.ports.clone(),
        };
        touched.push((updated, changed));
    }
    let mut left: Vec<Endpoint> = left.into_iter().flatten().collect();
    left.sort_by(|a, b| a.addresses.cmp(&b.addresses));
    // Changing slices first, fullest first.
    touched
        .sort_by_key(|(s, changed)| (!changed, std::cmp::Reverse(s.endpoints.as_ref().map_or(0, Vec::len))));
    for (slice, changed) in &mut touched {
        let endpoints = slice.endpoints.get_or_insert_default();
        let room = max.saturating_sub(endpoints.len()).min(left.len());
        if room > 0 {
            endpoints.extend(left.drain(..room));
            *changed = true;
        }
    }
    for (slice, changed) in touched {
        if slice.endpoints.as_ref().is_none_or(Vec::is_empty) {
            plan.delete.push(slice.metadata.name.unwrap_or_default());
        } else if changed {
            plan.update.push(slice);
        }
    }
    while !left.is_empty() {
        let part = left.drain(..left.len().min(max)).collect();
        plan.create.push(new_slice(service, family, labels, ports, part));
    }
}

fn labels(service: &Service, spec: &ServiceSpec) -> BTreeMap<String, String> {
    let mut labels = service.metadata.labels.clone().unwrap_or_default();
    labels.remove(HEADLESS);
    if !has_address(spec) {
        labels.insert(HEADLESS.to_owned(), String::new());
    }
    labels.insert(SERVICE_NAME.to_owned(), service.metadata.name.clone().unwrap_or_default());
    labels.insert(MANAGED_BY.to_owned(), MANAGER.to_owned());
    labels
}

fn new_slice(
    service: &Service,
    family: &str,
    labels: &BTreeMap<String, String>,
    ports: &Ports,
    endpoints: Vec<Endpoint>,
) -> EndpointSlice {
    let name = service.metadata.name.clone().unwrap_or_default();
    EndpointSlice {
        metadata: ObjectMeta {
            generate_name: Some(format!("{name}-")),
            namespace: service.metadata.namespace.clone(),
            labels: Some(labels.clone()),
            owner_references: Some(vec![OwnerReference {
                api_version: "v1".to_owned(),
                kind: "Service".to_owned(),
                name,
                uid: service.metadata.uid.clone().unwrap_or_default(),
                controller: Some(true),
                block_owner_deletion: Some(true),
            }]),
            ..ObjectMeta::default()
        },
        address_type: family.to_owned(),
        endpoints: Some(endpoints),
        ports: Some(slice_ports(ports)),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn pod(i: usize, ready: bool, deleting: bool) -> Arc<PodView> {
        let ip = format!("10.0.{}.{}", i / 250, i % 250);
        let mut value = json!({"metadata": {"name": format!("p{i}"), "namespace": "n", "uid": format!("u{i}")},
            "spec": {"nodeName": "node", "containers": []},
            "status": {"phase": "Running", "podIP": ip, "podIPs": [{"ip": ip}],
                "conditions": [{"type": "Ready", "status": if ready {"True"} else {"False"}}]}});
        if deleting {
            value["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
        }
        apimachinery::object::typed(&value).unwrap()
    }

    fn service(extra: serde_json::Value) -> Service {
        let mut spec = json!({"clusterIP": "10.96.0.1", "ipFamilies": ["IPv4"], "ports": [{"port": 80}]});
        for (k, v) in extra.as_object().unwrap() {
            spec[k] = v.clone();
        }
        apimachinery::object::typed(
            &json!({"metadata": {"name": "s", "namespace": "n", "uid": "s"}, "spec": spec}),
        )
        .unwrap()
    }

    fn no_zone(_: &str) -> Option<String> {
        None
    }

    /// The slices after carrying out a plan.
    fn apply(mut present: Vec<EndpointSlice>, plan: Plan) -> Vec<EndpointSlice> {
        present.retain(|s| !plan.delete.contains(s.metadata.name.as_ref().unwrap()));
        for updated in plan.update {
            let slot = present.iter_mut().find(|s| s.metadata.name == updated.metadata.name);
            *slot.unwrap() = updated;
        }
        for (i, mut made) in plan.create.into_iter().enumerate() {
            made.metadata.name = Some(format!("s-{}-{i}", present.len()));
            present.push(made);
        }
        present
    }

    fn sizes(slices: &[EndpointSlice]) -> Vec<usize> {
        slices.iter().map(|s| s.endpoints.as_ref().map_or(0, Vec::len)).collect()
    }

    #[test]
    fn derives_ready_serving_and_terminating_conditions() {
        for (ready, deleting, publish, want) in [
            (true, false, false, (true, true, false)),
            (false, false, false, (false, false, false)),
            (true, true, false, (false, true, true)),
            (false, false, true, (true, false, false)),
        ] {
            let s = service(json!({"publishNotReadyAddresses": publish}));
            let plan = plan(&s, &[pod(0, ready, deleting)], &[], 100, &Shares::new(), no_zone);
            let c = plan.create[0].endpoints.as_ref().unwrap()[0].conditions.clone().unwrap();
            assert_eq!((c.ready.unwrap(), c.serving.unwrap(), c.terminating.unwrap()), want);
        }
    }

    #[test]
    fn a_placeholder_until_there_are_endpoints() {
        let s = service(json!({}));
        let empty = apply(vec![], plan(&s, &[], &[], 100, &Shares::new(), no_zone));
        assert_eq!(sizes(&empty), [0]);
        assert_eq!(plan(&s, &[], &empty, 100, &Shares::new(), no_zone), Plan::default());
        let one =
            apply(empty.clone(), plan(&s, &[pod(0, true, false)], &empty, 100, &Shares::new(), no_zone));
        assert_eq!(sizes(&one), [1]);
        assert_eq!(plan(&s, &[pod(0, true, false)], &one, 100, &Shares::new(), no_zone), Plan::default());
        let none = apply(one.clone(), plan(&s, &[], &one, 100, &Shares::new(), no_zone));
        assert_eq!(sizes(&none), [0]);
    }

    #[test]
    fn slices_are_bounded_and_stable() {
        let s = service(json!({}));
        let pods: Vec<_> = (0..250).map(|i| pod(i, true, false)).collect();
        let slices = apply(vec![], plan(&s, &pods, &[], 100, &Shares::new(), no_zone));
        assert_eq!(sizes(&slices), [100, 100, 50]);
        assert_eq!(plan(&s, &pods, &slices, 100, &Shares::new(), no_zone), Plan::default());
        // One pod more changes one slice only.
        let more: Vec<_> = (0..251).map(|i| pod(i, true, false)).collect();
        let step = plan(&s, &more, &slices, 100, &Shares::new(), no_zone);
        assert_eq!((step.create.len(), step.update.len(), step.delete.len()), (0, 1, 0));
        assert_eq!(sizes(&apply(slices.clone(), step)), [100, 100, 51]);
        // Removing pods empties slices; endpoints are not rebalanced.
        let fewer = plan(&s, &pods[..10], &slices, 100, &Shares::new(), no_zone);
        assert_eq!(sizes(&apply(slices, fewer)).iter().sum::<usize>(), 10);
    }

    #[test]
    fn dual_stack_services_get_a_slice_per_family() {
        let s = service(json!({"ipFamilies": ["IPv4", "IPv6"]}));
        let mut p = pod(0, true, false);
        Arc::make_mut(&mut p).status.pod_ips.push(crate::support::pod_view::Ip { ip: "fd00::1".into() });
        let slices = apply(vec![], plan(&s, &[p.clone()], &[], 100, &Shares::new(), no_zone));
        let families: Vec<_> = slices.iter().map(|s| s.address_type.as_str()).collect();
        assert_eq!(families, ["IPv4", "IPv6"]);
        let single = plan(&service(json!({})), &[p], &slices, 100, &Shares::new(), no_zone);
        assert_eq!((single.create.len(), single.update.len(), single.delete.len()), (0, 0, 1));
    }

    #[test]
    fn the_slices_of_an_earlier_service_are_replaced() {
        let mut s = service(json!({}));
        let earlier = apply(vec![], plan(&s, &[], &[], 100, &Shares::new(), no_zone));
        s.metadata.uid = Some("new".to_owned());
        let step = plan(&s, &[], &earlier, 100, &Shares::new(), no_zone);
        assert_eq!((step.create.len(), step.delete.len()), (1, 1));
    }

    #[test]
    fn a_service_that_is_being_deleted_follows_its_pods_in_the_slices_that_it_has() {
        let mut s = service(json!({}));
        let empty = apply(vec![], plan(&s, &[], &[], 100, &Shares::new(), no_zone));
        s.metadata.deletion_timestamp = apimachinery::object::typed(&json!("2026-01-01T00:00:00Z")).unwrap();
        let pods = [pod(0, true, false)];
        let step = plan(&s, &pods, &empty, 100, &Shares::new(), no_zone);
        assert_eq!((step.create.len(), step.update.len(), step.delete.len()), (0, 1, 0));
        assert_eq!(sizes(&apply(empty, step)), [1]);
        assert_eq!(plan(&s, &pods, &[], 100, &Shares::new(), no_zone), Plan::default());
    }
}
