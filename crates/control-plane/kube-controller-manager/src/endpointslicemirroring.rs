//! endpointslice-mirroring-controller: mirrors user-managed Endpoints to EndpointSlices.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use client::Informer;
use k8s_openapi::api::core::v1::{EndpointAddress, Endpoints, Service};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointConditions, EndpointPort, EndpointSlice};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use kube::api::{DeleteParams, PostParams};

use serde::Deserialize;
use serde::de::IgnoredAny;

use crate::Context;
use crate::endpointslice::trigger_time::TRIGGER_TIME;
use crate::endpointslice::{MANAGED_BY, SERVICE_NAME};
use crate::support::errors::{ApiError, IgnoreNotFound};
use crate::support::workers::run_workers;

const MANAGER: &str = "endpointslicemirroring-controller.k8s.io";
const SKIP: &str = "endpointslice.kubernetes.io/skip-mirror";
const LEADER: &str = "control-plane.alpha.kubernetes.io/leader";
const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";
const SERVICE_INDEX: &str = "endpointslice-mirrored";

pub(crate) async fn run(ctx: Context) -> anyhow::Result<()> {
    let endpoints: Informer<Endpoints> = ctx.client.informer();
    let services: Informer<Service> = ctx.client.informer();
    let slices: Informer<EndpointSlice> = ctx.client.informer();
    slices.add_index(SERVICE_INDEX, |slice| {
        let a = &slice.attributes;
        match (a.label(MANAGED_BY), a.label(SERVICE_NAME)) {
            (Some(MANAGER), Some(service)) => vec![format!("{}/{service}", a.namespace)],
            _ => vec![],
        }
    });
    let queue = ctx.queue("endpoint_slice_mirroring");
    let q = queue.clone();
    let delay = ctx.config.endpoints.mirroring_endpointslice_updates_batch_period;
    ctx.subscribe(&endpoints, move |delta| q.add_after(delta.key(), delay));
    let q = queue.clone();
    ctx.subscribe(&services, move |delta| q.add(delta.key()));
    endpoints.synced().await;
    services.synced().await;
    let q = queue.clone();
    ctx.subscribe(&slices, move |delta| {
        for slice in [Some(delta.object()), delta.old()].into_iter().flatten() {
            let a = &slice.attributes;
            if let (Some(MANAGER), Some(service)) = (a.label(MANAGED_BY), a.label(SERVICE_NAME)) {
                q.add(format!("{}/{service}", a.namespace));
            }
        }
    });
    slices.synced().await;
    let all = Arc::new((endpoints, services, slices));
    run_workers(queue, ctx.workers("mirroring-concurrent-service-endpoint-syncs"), ctx.scope(), move |key| {
        let (ctx, all) = (ctx.clone(), all.clone());
        async move {
            let (endpoints, services, slices) = &*all;
            // Most Services have a selector, and their Endpoints change with every pod.
            let service = services.get_key(&key).and_then(|service| services.view::<Selected>(&service));
            let manual = service.is_some_and(|service| service.spec.selector.is_none());
            let mirrored = manual.then(|| endpoints.get_key_typed(&key)).flatten().filter(should_mirror);
            let present: Vec<EndpointSlice> = slices.by_index_typed(SERVICE_INDEX, &key);
            let max = usize::from(ctx.config.endpoints.mirroring_max_endpoints_per_subset);
            let is_deleted = mirrored.as_ref().is_some_and(|e| e.metadata.deletion_timestamp.is_some());
            let wanted = mirrored.map(|endpoints| wanted(&endpoints, max)).unwrap_or_default();
            let (namespace, _) = key.split_once('/').unwrap_or_default();
            let mut plan = plan(wanted, present);
            // The garbage collector may be waiting for the last slice to go.
            if is_deleted {
                plan.create.clear();
            }
            carry_out(&ctx, namespace, plan).await
        }
    })
    .await;
    Ok(())
}

/// Whether a Service has a selector.
#[derive(Deserialize)]
struct Selected {
    #[serde(default)]
    spec: SelectedSpec,
}

#[derive(Default, Deserialize)]
struct SelectedSpec {
    selector: Option<IgnoredAny>,
}

/// The Endpoints of a Service without a selector are mirrored unless they have opted out.
fn should_mirror(endpoints: &Endpoints) -> bool {
    let meta = &endpoints.metadata;
    let skip = meta.labels.as_ref().and_then(|l| l.get(SKIP)).is_some_and(|v| v == "true");
    let leads = meta.annotations.as_ref().is_some_and(|a| a.contains_key(LEADER));
    !skip && !leads
}

/// One slice per subset and address family, with at most `max` endpoints of each subset.
fn wanted(endpoints: &Endpoints, max: usize) -> Vec<EndpointSlice> {
    let meta = &endpoints.metadata;
    let name = meta.name.clone().unwrap_or_default();
    let mut labels = meta.labels.clone().unwrap_or_default();
    labels.insert(SERVICE_NAME.to_owned(), name.clone());
    labels.insert(MANAGED_BY.to_owned(), MANAGER.to_owned());
    let mut annotations = meta.annotations.clone().unwrap_or_default();
    annotations.remove(LAST_APPLIED);
    annotations.remove(TRIGGER_TIME);
    let owner = OwnerReference {
        api_version: "v1".to_owned(),
        kind: "Endpoints".to_owned(),
        name: name.clone(),
        uid: meta.uid.clone().unwrap_or_default(),
        controller: Some(true),
        block_owner_deletion: Some(true),
    };
    let mut slices = Vec::new();
    for subset in endpoints.subsets.iter().flatten() {
        let ports: Vec<EndpointPort> = subset
            .ports
            .iter()
            .flatten()
            .map(|p| EndpointPort {
                name: Some(p.name.clone().unwrap_or_default()),
                protocol: Some(p.protocol.clone().unwrap_or_else(|| "TCP".to_owned())),
                port: Some(p.port),
                app_protocol: p.app_protocol.clone(),
            })
            .collect();
        let ready = subset.addresses.iter().flatten().map(|a| (a, true));
        let unready = subset.not_ready_addresses.iter().flatten().map(|a| (a, false));
        let mut families: BTreeMap<&str, Vec<Endpoint>> = BTreeMap::new();
        for (address, ready) in ready.chain(unready).take(max) {
            // Endpoints take any spelling of an IPv6 address; those of slices must be canonical.
            let ip = address
                .ip
                .parse::<IpAddr>()
                .map_or_else(|_| address.ip.clone(), |ip| ip.to_canonical().to_string());
            let family = if ip.contains(':') { "IPv6" } else { "IPv4" };
            families.entry(family).or_default().push(endpoint(address, ip, ready));
        }
        for (family, list) in families {
            slices.push(EndpointSlice {
                metadata: ObjectMeta {
                    generate_name: Some(format!("{name}-")),
                    namespace: meta.namespace.clone(),
                    labels: Some(labels.clone()),
                    annotations: Some(annotations.clone()).filter(|a| !a.is_empty()),
                    owner_references: Some(vec![owner.clone()]),
                    ..ObjectMeta::default()
                },
                address_type: family.to_owned(),
                endpoints: Some(list),
                ports: Some(ports.clone()),
            });
        }
    }
    slices
}

fn endpoint(address: &EndpointAddress, ip: String, ready: bool) -> Endpoint {
    Endpoint {
        addresses: vec![ip],
        conditions: Some(EndpointConditions { ready: Some(ready), serving: None, terminating: None }),
        hostname: address.hostname.clone().filter(|h| !h.is_empty()),
        node_name: address.node_name.clone(),
        target_ref: address.target_ref.clone(),
        ..Endpoint::default()
    }
}

#[derive(Debug, Default, PartialEq)]
struct Plan {
    create: Vec<EndpointSlice>,
    update: Vec<EndpointSlice>,
    delete: Vec<String>,
}

/// Keeps up-to-date slices, updates those with the same ports and family, and creates the rest.
fn plan(wanted: Vec<EndpointSlice>, mut present: Vec<EndpointSlice>) -> Plan {
    let mut plan = Plan::default();
    for slice in wanted {
        // An API server may return an empty list as none.
        let ports = slice.ports.as_deref().unwrap_or_default();
        let like = |p: &EndpointSlice| {
            p.address_type == slice.address_type && p.ports.as_deref().unwrap_or_default() == ports
        };
        let Some(at) = present.iter().position(like) else {
            plan.create.push(slice);
            continue;
        };
        let mut kept = present.swap_remove(at);
        let same = kept.endpoints == slice.endpoints
            // With the owner of earlier Endpoints, the slice would be collected.
            && kept.metadata.owner_references == slice.metadata.owner_references
            && kept.metadata.labels == slice.metadata.labels
            && kept.metadata.annotations.as_ref().filter(|a| !a.is_empty())
                == slice.metadata.annotations.as_ref();
        if !same {
            kept.endpoints = slice.endpoints;
            kept.metadata.owner_references = slice.metadata.owner_references;
            kept.metadata.labels = slice.metadata.labels;
            kept.metadata.annotations = slice.metadata.annotations;
            plan.update.push(kept);
        }
    }
    plan.delete = present.into_iter().filter_map(|p| p.metadata.name).collect();
    plan
}

async fn carry_out(ctx: &Context, namespace: &str, plan: Plan) -> kube::Result<Option<Duration>> {
    let api = ctx.client.namespaced::<EndpointSlice>(namespace);
    for slice in &plan.create {
        match api.create(&PostParams::default(), slice).await {
            Err(error) if error.is_namespace_terminating() => return Ok(None),
            result => result?,
        };
    }
    for slice in &plan.update {
        let name = slice.metadata.name.as_deref().unwrap_or_default();
        api.replace(name, &PostParams::default(), slice).await.ignore_not_found()?;
    }
    for name in &plan.delete {
        api.delete(name, &DeleteParams::default()).await.ignore_not_found()?;
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn mirrors_each_subset() {
        let endpoints = |ips: &[&str]| -> Endpoints {
            let addresses: Vec<_> = ips.iter().map(|ip| json!({"ip": ip})).collect();
            apimachinery::object::typed(
                &json!({"metadata": {"name": "e", "namespace": "n", "uid": "u"}, "subsets": [
                {"addresses": addresses, "ports": [{"port": 80, "name": "w"}]}]}),
            )
            .unwrap()
        };
        let mut slices = plan(wanted(&endpoints(&["1.1.1.1", "fd00::1"]), 1000), vec![]).create;
        assert_eq!(slices.iter().map(|s| s.address_type.as_str()).collect::<Vec<_>>(), ["IPv4", "IPv6"]);
        for (i, slice) in slices.iter_mut().enumerate() {
            slice.metadata.name = Some(format!("e-{i}"));
        }
        assert_eq!(plan(wanted(&endpoints(&["1.1.1.1", "fd00::1"]), 1000), slices.clone()), Plan::default());
        let next = plan(wanted(&endpoints(&["1.1.1.2"]), 1000), slices);
        assert_eq!((next.create.len(), next.update.len(), next.delete), (0, 1, vec!["e-1".to_owned()]));
    }

    fn without_ports(uid: &str, ip: &str) -> Endpoints {
        let metadata = json!({"name": "e", "namespace": "n", "uid": uid});
        apimachinery::object::typed(&json!({"metadata": metadata, "subsets": [{"addresses": [{"ip": ip}]}]}))
            .unwrap()
    }

    #[test]
    fn a_slice_without_ports_is_kept() {
        let slices = wanted(&without_ports("u", "1.1.1.1"), 1000);
        let stored = EndpointSlice { ports: None, ..slices[0].clone() };
        assert_eq!(plan(slices, vec![stored]), Plan::default());
    }

    #[test]
    fn recreated_endpoints_take_over_the_slice() {
        let [old, new] = ["old", "new"].map(|uid| wanted(&without_ports(uid, "1.1.1.1"), 1000));
        assert_eq!(plan(new.clone(), old).update, new);
    }

    #[tokio::test]
    async fn endpoints_that_a_finalizer_keeps_are_still_mirrored() {
        let mut slice = json!(wanted(&without_ports("u", "1.1.1.1"), 1000)[0]);
        slice["metadata"]["name"] = json!("s");
        let mut endpoints = json!(without_ports("u", "1.1.1.2"));
        endpoints["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
        let service = json!({"metadata": {"name": "e", "namespace": "n"}});
        let objects = vec![("services", service), ("endpoints", endpoints), ("endpointslices", slice)];
        let api = crate::support::fake_api::FakeApi::with(objects).await;
        tokio::spawn(run(api.ctx.clone()));
        let write = api.next("PUT /apis/discovery.k8s.io/v1/namespaces/n/endpointslices/s").await;
        assert_eq!(write.body["endpoints"][0]["addresses"], json!(["1.1.1.2"]));
    }

    #[test]
    fn addresses_are_mirrored_in_their_canonical_form() {
        for (ip, family, want) in
            [("2001:0DB8:0:0::1", "IPv6", "2001:db8::1"), ("::ffff:1.2.3.4", "IPv4", "1.2.3.4")]
        {
            let slice = json!(wanted(&without_ports("u", ip), 1000)[0]);
            assert_eq!([&slice["addressType"], &slice["endpoints"][0]["addresses"][0]], [family, want]);
        }
    }

    #[test]
    fn the_headless_label_is_mirrored() {
        const HEADLESS: &str = "service.kubernetes.io/headless";
        let mut endpoints = without_ports("u", "1.1.1.1");
        endpoints.metadata.labels = Some(BTreeMap::from([(HEADLESS.to_owned(), String::new())]));
        assert_eq!(json!(wanted(&endpoints, 1000)[0])["metadata"]["labels"][HEADLESS], "");
    }

    #[tokio::test]
    async fn a_slice_that_loses_its_labels_is_replaced() {
        const SLICES: &str = "/apis/discovery.k8s.io/v1/namespaces/n/endpointslices";
        let mut slice = json!(wanted(&without_ports("u", "1.1.1.1"), 1000)[0]);
        slice["metadata"]["name"] = json!("s");
        let service = json!({"metadata": {"name": "e", "namespace": "n"}});
        let endpoints = json!(without_ports("u", "1.1.1.2"));
        let objects =
            vec![("services", service), ("endpoints", endpoints), ("endpointslices", slice.clone())];
        let api = crate::support::fake_api::FakeApi::with(objects).await;
        tokio::spawn(run(api.ctx.clone()));
        api.next(&format!("PUT {SLICES}/s")).await.accept().await;
        slice["metadata"]["labels"] = json!({});
        api.apply("endpointslices", &slice);
        let mut request = api.request().await;
        // The first events may have caused another sync.
        while request.line.starts_with("PUT ") {
            request.accept().await;
            request = api.request().await;
        }
        assert_eq!(request.line, format!("POST {SLICES}"));
    }
}
