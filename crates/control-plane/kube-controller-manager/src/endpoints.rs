//! endpoints-controller: the Endpoints object of every service with a selector.

use std::borrow::Cow;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use client::{Delta, EventRecorder, Informer, Selection, WorkQueue, reference};
use k8s_openapi::api::core::v1::{
    EndpointAddress, EndpointPort, EndpointSubset, Endpoints, Node, Pod, Service,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use parking_lot::Mutex;

use crate::Context;
use crate::support::errors::{ApiError, IgnoreNotFound, message};
use crate::support::expectations::{OwnWrites, revision};
use crate::support::pacing;
use crate::support::pod_view::{PodView, Ports, views};
use crate::support::services::{ServiceSelectors, find_service, has_address, selector};
use crate::support::workers::run_workers;
use crate::support::{built_in, decoding, deletion};

const MANAGED_BY: (&str, &str) = ("endpoints.kubernetes.io/managed-by", "endpoint-controller");
const HEADLESS: &str = "service.kubernetes.io/headless";
const OVER_CAPACITY: &str = "endpoints.kubernetes.io/over-capacity";
const MAX_ADDRESSES: usize = 1000;
const CACHE_LAG: Duration = Duration::from_millis(50);
/// Endpoints that serve as leases of old leader elections are left alone.
const LEADER: &str = "control-plane.alpha.kubernetes.io/leader";

struct Controller {
    ctx: Context,
    services: Informer<Service>,
    pods: Informer<Pod>,
    nodes: Informer<Node>,
    endpoints: Informer<Endpoints>,
    /// Keys whose last write failed. It may have taken effect, and then the informer is yet to show it.
    in_doubt: Mutex<HashSet<String>>,
    /// The revision at which each Service was deleted, until its Endpoints are.
    deleted: Mutex<HashMap<String, u64>>,
    selectors: ServiceSelectors,
    written: OwnWrites,
    queue: WorkQueue<String>,
    recorder: EventRecorder,
}

pub(crate) async fn run(ctx: Context) -> anyhow::Result<()> {
    let controller = Arc::new(Controller {
        services: ctx.client.informer(),
        pods: ctx.client.informer(),
        nodes: ctx.client.informer(),
        endpoints: ctx.client.informer_selected(Selection::all()),
        in_doubt: Mutex::default(),
        deleted: Mutex::default(),
        selectors: ServiceSelectors::default(),
        written: OwnWrites::default(),
        queue: ctx.queue("endpoint"),
        recorder: ctx.client.recorder("endpoint-controller", ""),
        ctx: ctx.clone(),
    });
    let queue = controller.queue.clone();
    let (c, q) = (controller.clone(), queue.clone());
    ctx.subscribe(&controller.services, move |delta| {
        c.selectors.observe(&c.services, delta);
        match delta {
            Delta::Deleted(service) => c.deleted.lock().insert(delta.key(), service.resource_version),
            _ => c.deleted.lock().remove(&delta.key()),
        };
        q.add(delta.key());
    });
    controller.services.synced().await;
    let (c, q) = (controller.clone(), queue.clone());
    let delay = ctx.config.endpoints.endpoint_updates_batch_period;
    ctx.subscribe(&controller.pods, move |delta| c.selectors.enqueue(&c.pods, delta, &q, delay));
    controller.pods.synced().await;
    built_in::follow(&ctx, queue.clone());
    controller.nodes.synced().await;
    let (c, q) = (controller.clone(), queue.clone());
    ctx.subscribe(&controller.endpoints, move |delta| {
        // Recreate Endpoints that this controller did not delete, and delete those left over from deleted services.
        if c.in_doubt.lock().remove(&delta.key()) || !matches!(delta, Delta::Updated { .. }) {
            q.add(delta.key());
        }
    });
    controller.endpoints.synced().await;
    run_workers(
        queue,
        ctx.workers("concurrent-endpoint-syncs"),
        ctx.scope_of(&controller.services),
        move |key| {
            let controller = controller.clone();
            async move { controller.sync(&key).await }
        },
    )
    .await;
    Ok(())
}

impl Controller {
    async fn sync(&self, key: &str) -> anyhow::Result<Option<Duration>> {
        let (namespace, name) = key.split_once('/').unwrap_or_default();
        let api = self.ctx.client.namespaced::<Endpoints>(namespace);
        let present = self.endpoints.get_key(key);
        // The pods may be back in the state that an old copy shows, and then nothing would undo the last write.
        if present.as_ref().is_some_and(|present| self.written.is_after(key, present.resource_version)) {
            return Ok(Some(CACHE_LAG));
        }

        let present = present.and_then(|present| self.endpoints.decode_without_managed_fields(&present));
        let Some(service) = find_service(&self.services, key) else {
            self.written.forget(key);
            // Users' Endpoints go with their Service too. Newer ones may be meant for the next of that name.
            let deleted_at = self.deleted.lock().get(key).copied();
            if let Some(present) = present
                && (is_ours(&present) || deleted_at.is_some_and(|at| revision(&present.metadata) < at))
            {
                api.delete(name, &deletion::if_unchanged(&present.metadata)).await.ignore_not_found()?;
            }
            if deleted_at.is_some() {
                self.deleted.lock().remove(key);
            }
            return Ok(None);
        };
        let Some(selector) = service.spec.as_ref().and_then(selector) else { return Ok(None) };
        let mut pods = views(&self.pods, &self.pods.select(namespace, &selector));
        pods.extend(built_in::stand_ins(&self.nodes, &service));
        self.queue.throttle(key.to_owned(), pacing::pause(pods.len()));
        let Some(wanted) = plan(&service, &pods, present.as_ref()) else { return Ok(None) };
        match decoding::save(&self.ctx.client.kube(), &wanted).await {
            Err(error) if error.is_namespace_terminating() => Ok(None),
            Err(error) => {
                if present.is_some() {
                    self.in_doubt.lock().insert(key.to_owned());
                }
                if !error.is_conflict() {
                    let (reason, what) = match present {
                        Some(_) => ("FailedToUpdateEndpoint", "update endpoint"),
                        None => ("FailedToCreateEndpoint", "create endpoint for service"),
                    };
                    let text = format!("Failed to {what} {key}: {}", message(&error));
                    self.recorder.warning(&reference(&wanted), reason, text);
                }
                Err(error.into())
            }
            Ok(written) => {
                self.written.record(key, &written.metadata);
                Ok(None)
            }
        }
    }
}

fn is_ours(endpoints: &Endpoints) -> bool {
    let leads = endpoints.metadata.annotations.as_ref().is_some_and(|a| a.contains_key(LEADER));
    let ours = endpoints.metadata.labels.as_ref().and_then(|l| l.get(MANAGED_BY.0)).map(String::as_str);
    !leads && ours == Some(MANAGED_BY.1)
}

/// The desired object; `None` if it is up to date.
fn plan(service: &Service, pods: &[Arc<PodView>], present: Option<&Endpoints>) -> Option<Endpoints> {
    let spec = service.spec.as_ref().map(Cow::Borrowed).unwrap_or_default();
    let mut labels = service.metadata.labels.clone().unwrap_or_default();
    labels.remove(HEADLESS);
    if !has_address(&spec) {
        labels.insert(HEADLESS.to_owned(), String::new());
    }
    labels.insert(MANAGED_BY.0.to_owned(), MANAGED_BY.1.to_owned());
    let mut subsets = subsets(service, pods);
    let truncated = truncate(&mut subsets);
    let metadata = present.map(|present| present.metadata.clone()).unwrap_or_else(|| ObjectMeta {
        name: service.metadata.name.clone(),
        namespace: service.metadata.namespace.clone(),
        ..ObjectMeta::default()
    });
    let mut wanted = Endpoints { metadata, subsets: Some(subsets).filter(|s| !s.is_empty()) };
    wanted.metadata.labels = Some(labels);
    let annotations = wanted.metadata.annotations.get_or_insert_default();
    match truncated {
        true => annotations.insert(OVER_CAPACITY.to_owned(), "truncated".to_owned()),
        false => annotations.remove(OVER_CAPACITY),
    };
    if annotations.is_empty() {
        wanted.metadata.annotations = None;
    }
    if let Some(present) = present {
        let subsets = present.subsets.as_ref().filter(|subsets| !subsets.is_empty());
        let annotations = present.metadata.annotations.as_ref().filter(|annotations| !annotations.is_empty());
        if subsets == wanted.subsets.as_ref()
            && annotations == wanted.metadata.annotations.as_ref()
            && present.metadata.labels == wanted.metadata.labels
        {
            return None;
        }
    }
    Some(wanted)
}

/// Pods with the same ports make one subset.
fn subsets(service: &Service, pods: &[Arc<PodView>]) -> Vec<EndpointSubset> {
    let spec = service.spec.as_ref().map(Cow::Borrowed).unwrap_or_default();
    let publish_unready = spec.publish_not_ready_addresses.unwrap_or(false);
    let ipv6 = spec.ip_families.as_ref().and_then(|f| f.first()).is_some_and(|f| f == "IPv6");
    let service_ports = spec.ports.as_deref().unwrap_or_default();
    let mut by_ports: BTreeMap<Ports, (Vec<EndpointAddress>, Vec<EndpointAddress>)> = BTreeMap::new();
    for pod in pods.iter().filter(|p| p.is_endpoint(publish_unready)) {
        let Some(ip) = pod.addresses().find(|ip| ip.contains(':') == ipv6) else { continue };
        let mut ports = pod.ports(service_ports);
        if ports.is_empty() && (!service_ports.is_empty() || has_address(&spec)) {
            continue;
        }
        ports.dedup();
        let name = service.metadata.name.as_deref().unwrap_or_default();
        let address = EndpointAddress {
            ip: ip.to_owned(),
            hostname: pod.hostname_for(name).map(str::to_owned),
            node_name: Some(pod.spec.node_name.clone()).filter(|n| !n.is_empty()),
            target_ref: pod.reference(),
        };
        let subset = by_ports.entry(ports).or_default();
        match publish_unready || pod.is_ready() {
            true => subset.0.push(address),
            false => subset.1.push(address),
        }
    }
    by_ports
        .into_iter()
        .map(|(ports, (mut ready, mut unready))| {
            let order = |a: &EndpointAddress, b: &EndpointAddress| a.ip.cmp(&b.ip);
            ready.sort_by(order);
            unready.sort_by(order);
            let ports: Vec<EndpointPort> = ports
                .into_iter()
                .map(|(name, protocol, port, app_protocol)| EndpointPort {
                    name: Some(name).filter(|n| !n.is_empty()),
                    protocol: Some(protocol),
                    port,
                    app_protocol,
                })
                .collect();
            EndpointSubset {
                addresses: Some(ready).filter(|a| !a.is_empty()),
                not_ready_addresses: Some(unready).filter(|a| !a.is_empty()),
                ports: Some(ports).filter(|p| !p.is_empty()),
            }
        })
        .collect()
}

/// Keeps the object within bounds, ready addresses first. Returns whether anything was dropped.
fn truncate(subsets: &mut Vec<EndpointSubset>) -> bool {
    let (mut left, mut dropped) = (MAX_ADDRESSES, false);
    let mut take = |list: &mut Option<Vec<EndpointAddress>>| {
        if let Some(addresses) = list {
            dropped |= addresses.len() > left;
            addresses.truncate(left);
            left -= addresses.len();
        }
    };
    subsets.iter_mut().for_each(|s| take(&mut s.addresses));
    subsets.iter_mut().for_each(|s| take(&mut s.not_ready_addresses));
    let any = |l: &Option<Vec<EndpointAddress>>| l.as_ref().is_some_and(|l| !l.is_empty());
    subsets.retain(|s| any(&s.addresses) || any(&s.not_ready_addresses));
    dropped
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn pod(name: &str, ip: &str, ready: bool, port: i32) -> Arc<PodView> {
        apimachinery::object::typed(&json!({"metadata": {"name": name, "namespace": "n", "uid": name},
            "spec": {"containers": [{"ports": [{"name": "http", "containerPort": port, "protocol": "TCP"}]}]},
            "status": {"phase": "Running", "podIP": ip, "podIPs": [{"ip": ip}],
                "conditions": [{"type": "Ready", "status": if ready {"True"} else {"False"}}]}}))
        .unwrap()
    }

    fn service(spec: serde_json::Value) -> Service {
        apimachinery::object::typed(
            &json!({"metadata": {"name": "s", "namespace": "n", "labels": {"a": "b"}}, "spec": spec}),
        )
        .unwrap()
    }

    #[test]
    fn groups_pods_by_their_ports() {
        let s = service(
            json!({"clusterIP": "10.0.0.1", "ports": [{"name": "w", "port": 80, "targetPort": "http"}]}),
        );
        let pods = [
            pod("a", "1.1.1.1", true, 8080),
            pod("b", "1.1.1.2", false, 8080),
            pod("c", "1.1.1.3", true, 9090),
        ];
        let endpoints = plan(&s, &pods, None).unwrap();
        let got: Vec<_> = endpoints
            .subsets
            .iter()
            .flatten()
            .map(|s| {
                let n = |l: &Option<Vec<EndpointAddress>>| l.as_ref().map_or(0, Vec::len);
                (s.ports.as_ref().unwrap()[0].port, n(&s.addresses), n(&s.not_ready_addresses))
            })
            .collect();
        assert_eq!(got, [(8080, 1, 1), (9090, 1, 0)]);
        assert_eq!(plan(&s, &pods, Some(&endpoints)), None);
        assert!(plan(&s, &pods[1..], Some(&endpoints)).is_some());
    }

    #[test]
    fn headless_services_need_no_ports() {
        let pods = [pod("a", "1.1.1.1", true, 1)];
        let headless = plan(&service(json!({"clusterIP": "None"})), &pods, None).unwrap();
        assert_eq!(headless.subsets.unwrap()[0].ports, None);
        assert!(headless.metadata.labels.unwrap().contains_key(HEADLESS));
        assert_eq!(plan(&service(json!({"clusterIP": "10.0.0.1"})), &pods, None).unwrap().subsets, None);
    }

    #[test]
    fn truncates_unready_first() {
        let s = service(json!({"clusterIP": "10.0.0.1", "ports": [{"port": 80}]}));
        let pods: Vec<_> = (0..1200)
            .map(|i| pod(&i.to_string(), &format!("1.1.{}.{}", i / 250, i % 250), i % 2 == 0, 1))
            .collect();
        let endpoints = plan(&s, &pods, None).unwrap();
        let subset = &endpoints.subsets.as_ref().unwrap()[0];
        assert_eq!(subset.addresses.as_ref().unwrap().len(), 600);
        assert_eq!(subset.not_ready_addresses.as_ref().unwrap().len(), 400);
        assert_eq!(endpoints.metadata.annotations.unwrap()[OVER_CAPACITY], "truncated");
    }

    #[tokio::test]
    async fn a_pod_that_is_ready_again_before_the_cache_has_the_last_write_is_listed_again() {
        flip_readiness_during_a_write_answered_with(200).await;
    }

    #[tokio::test]
    async fn a_pod_that_is_ready_again_after_a_write_whose_answer_was_lost_is_listed_again() {
        flip_readiness_during_a_write_answered_with(500).await;
    }

    async fn flip_readiness_during_a_write_answered_with(code: u16) {
        const WRITE: &str = "PUT /api/v1/namespaces/n/endpoints/s";
        let pod = |ready: &str| {
            json!({"metadata": {"namespace": "n", "name": "p", "labels": {"a": "b"}},
                "status": {"podIP": "10.0.0.2", "conditions": [{"type": "Ready", "status": ready}]}})
        };
        let service = service(json!({"clusterIP": "None", "selector": {"a": "b"}}));
        let listed = plan(&service, &[apimachinery::object::typed(&pod("True")).unwrap()], None);
        let objects =
            vec![("services", json!(service)), ("endpoints", json!(listed)), ("pods", pod("False"))];
        let api = crate::support::fake_api::FakeApi::with(objects).await;
        tokio::spawn(run(api.ctx.clone()));
        let write = api.next(WRITE).await;
        let mut written = write.body.clone();
        written["metadata"]["resourceVersion"] = json!("2");
        api.apply("pods", &pod("True"));
        write.answer(code, &written).await;
        // Lets the sync run on the old copy.
        tokio::time::sleep(CACHE_LAG).await;
        api.apply("endpoints", &written);
        assert_eq!(api.next(WRITE).await.body["subsets"][0]["addresses"][0]["ip"], "10.0.0.2");
    }

    #[tokio::test]
    async fn a_users_endpoints_go_with_their_service_unless_they_are_newer_than_its_deletion() {
        let object = |name: &str, version: &str| json!({"metadata": {"namespace": "n", "name": name, "resourceVersion": version}});
        let mut selecting = object("first", "1");
        selecting["spec"] = json!({"selector": {"a": "b"}});
        let api = crate::support::fake_api::FakeApi::with(vec![
            ("services", selecting),
            ("services", object("newer", "1")),
            ("services", object("older", "1")),
            ("endpoints", object("newer", "9")),
            ("endpoints", object("older", "2")),
        ])
        .await;
        tokio::spawn(run(api.ctx.clone()));
        // Shows that the controller is running.
        api.next("POST /api/v1/namespaces/n/endpoints").await.accept().await;
        api.delete("services", &object("newer", "5"));
        api.delete("services", &object("older", "6"));
        api.next("DELETE /api/v1/namespaces/n/endpoints/older").await;
    }
}
