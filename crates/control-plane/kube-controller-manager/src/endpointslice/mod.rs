//! The EndpointSlice controller: maintains the EndpointSlices of every Service that has a selector.

mod gathering;
mod plan;
mod topology;
pub(crate) mod trigger_time;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use apimachinery::object::Encoded;
use client::{Api, Delta, EventRecorder, Informer, WorkQueue, reference};
use k8s_openapi::api::core::v1::{Node, Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::DeleteParams;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::Context;
use crate::support::errors::{ApiError, IgnoreNotFound, message};
use crate::support::expectations::revision;
use crate::support::pacing;
use crate::support::pod_view::views;
use crate::support::pods;
use crate::support::services::{ServiceSelectors, find_service, selector};
use crate::support::workers::run_workers;
use crate::support::{built_in, decoding};
use topology::Capacities;

/// The value of the [`MANAGED_BY`] label on the slices that this controller manages.
pub(crate) const MANAGER: &str = "endpointslice-controller.k8s.io";
pub(crate) const MANAGED_BY: &str = "endpointslice.kubernetes.io/managed-by";
pub(crate) const SERVICE_NAME: &str = "kubernetes.io/service-name";
const ZONE: &str = "topology.kubernetes.io/zone";
/// The name of the informer index that finds this controller's slices by the `namespace/name` of their Service.
const SERVICE_INDEX: &str = "endpointslice-service";

struct Controller {
    ctx: Context,
    services: Informer<Service>,
    pods: Informer<Pod>,
    nodes: Informer<Node>,
    slices: Informer<EndpointSlice>,
    selectors: ServiceSelectors,
    written: Written,
    queue: WorkQueue<String>,
    capacities: Mutex<Capacities>,
    /// The keys of the Services that use topology aware routing. Their hints depend on `capacities`, so they are synced
    /// again when that changes.
    balanced: Mutex<HashSet<String>>,
    recorder: EventRecorder,
}

/// Runs the EndpointSlice controller until the controller manager stops.
pub(crate) async fn run(ctx: Context) -> anyhow::Result<()> {
    let controller = Arc::new(Controller {
        services: ctx.client.informer(),
        pods: ctx.client.informer(),
        nodes: ctx.client.informer(),
        slices: ctx.client.informer(),
        selectors: ServiceSelectors::default(),
        written: Written::default(),
        queue: ctx.queue("endpoint_slice"),
        capacities: Mutex::default(),
        balanced: Mutex::default(),
        recorder: ctx.client.recorder("endpoint-slice-controller", ""),
        ctx: ctx.clone(),
    });

    controller.slices.add_index(SERVICE_INDEX, |slice| {
        let a = &slice.attributes;
        match (a.label(MANAGED_BY), a.label(SERVICE_NAME)) {
            (Some(MANAGER), Some(service)) => vec![format!("{}/{service}", a.namespace)],
            _ => vec![],
        }
    });

    let queue = controller.queue.clone();
    let (c, q) = (controller.clone(), queue.clone());
    ctx.subscribe(&controller.services, move |delta| {
        c.selectors.observe(&c.services, delta);
        if matches!(delta, Delta::Deleted(_)) {
            c.written.forget(&delta.key());
            c.balanced.lock().remove(&delta.key());
        }
        q.add(delta.key());
    });
    controller.services.synced().await;

    let (c, q) = (controller.clone(), queue.clone());
    let delay = ctx.config.endpoints.endpointslice_updates_batch_period;
    ctx.subscribe(&controller.pods, move |delta| c.selectors.enqueue(&c.pods, delta, &q, delay));
    controller.pods.synced().await;

    let (c, q) = (controller.clone(), queue.clone());
    pods::index_by_node(&controller.pods);
    ctx.subscribe(&controller.nodes, move |delta| {
        if let Delta::Added(node) = delta {
            for pod in c.pods.by_index(pods::NODE_INDEX, node.name()) {
                c.selectors.enqueue(&c.pods, &Delta::Added(pod), &q, delay);
            }
        }
        let node = c.nodes.decode_shared(delta.object()).filter(|_| !matches!(delta, Delta::Deleted(_)));
        if c.capacities.lock().set(delta.object().name(), node.as_deref()) {
            c.balanced.lock().iter().for_each(|service| q.add(service.clone()));
        }
    });
    built_in::follow(&ctx, queue.clone());
    controller.nodes.synced().await;

    let q = queue.clone();
    ctx.subscribe(&controller.slices, move |delta| {
        for slice in [Some(delta.object()), delta.old()].into_iter().flatten() {
            let a = &slice.attributes;
            if let (Some(MANAGER), Some(service)) = (a.label(MANAGED_BY), a.label(SERVICE_NAME)) {
                q.add(format!("{}/{service}", a.namespace));
            }
        }
    });
    controller.slices.synced().await;

    run_workers(
        queue,
        ctx.workers("concurrent-service-endpoint-syncs"),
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
    /// Makes the EndpointSlices of one Service list the pods that it selects, with their addresses and readiness. Skips
    /// a Service without a selector. Returns a delay for another sync if the cache does not show this controller's last
    /// writes yet, or if the changes are being gathered.
    async fn sync(&self, key: &str) -> anyhow::Result<Option<Duration>> {
        let Some(service) = find_service(&self.services, key) else { return Ok(None) };
        let Some(selector) = service.spec.as_ref().and_then(selector) else { return Ok(None) };

        let (namespace, _) = key.split_once('/').unwrap_or_default();
        let mut slices = self.slices.by_index(SERVICE_INDEX, key);
        if !self.written.observed(key, &mut slices) {
            // Informer events requeue the key; the timer only covers writes whose events never arrive.
            return Ok(Some(Duration::from_secs(5)));
        }

        let mut pods = views(&self.pods, &self.pods.select(namespace, &selector));
        // Leave out the pods of a deleted node, which stay ready until they are garbage collected.
        if service.spec.as_ref().and_then(|spec| spec.publish_not_ready_addresses) != Some(true) {
            pods.retain(|pod| !pod.is_scheduled() || self.nodes.get("", &pod.spec.node_name).is_some());
        }
        pods.extend(built_in::stand_ins(&self.nodes, &service));
        self.queue.throttle(key.to_owned(), pacing::pause(pods.len()));

        let zone = |node: &str| {
            let node = self.nodes.get("", node)?;
            node.attributes.label(ZONE).filter(|z| !z.is_empty()).map(str::to_owned)
        };
        let max = usize::from(self.ctx.config.endpoints.max_endpoints_per_slice);
        let mut shares = topology::Shares::new();
        if topology::is_requested(&service) {
            self.balanced.lock().insert(key.to_owned());
            shares = self.capacities.lock().shares();
        } else {
            self.balanced.lock().remove(key);
        }

        // A slice that a finalizer keeps can be neither reused nor deleted again.
        slices.retain(|slice| !slice.attributes.deleting);
        let slices: Vec<EndpointSlice> =
            slices.iter().filter_map(|slice| self.slices.decode_without_managed_fields(slice)).collect();
        let mut plan = plan::plan(&service, &pods, &slices, max, &shares, zone);
        let pause = gathering::pause(self.nodes.len());
        let left = self.written.last(key).map(|last| pause.saturating_sub(last.elapsed()));
        if left.is_some_and(|left| !left.is_zero()) && gathering::can_wait(&plan, &service, &pods, &slices) {
            return Ok(left);
        }

        trigger_time::annotate(plan.create.iter_mut().chain(&mut plan.update), &service, &pods, &slices);
        tracing::debug!(
            selected_pods = pods.len(),
            ready_pods = pods.iter().filter(|pod| pod.is_ready()).count(),
            slices = slices.len(),
            create = plan.create.len(),
            update = plan.update.len(),
            delete = plan.delete.len(),
            "planned the Service's EndpointSlices"
        );

        for why in &plan.unbalanced {
            self.recorder.warning(&reference(&*service), "TopologyAwareHintsDisabled", why);
        }

        // New slices are written before old ones are deleted, so that the Service keeps its endpoints meanwhile.
        let api: Api<EndpointSlice> = self.ctx.client.namespaced(namespace);
        for slice in &plan.create {
            match decoding::save(&self.ctx.client.kube(), slice).await {
                Ok(made) => self.written.wrote(key, &made.metadata),
                Err(error) if error.is_namespace_terminating() => return Ok(None),
                Err(error) => return Err(self.failed(&service, "FailedToUpdateEndpointSlices", error)),
            }
        }
        for slice in &plan.update {
            match decoding::save(&self.ctx.client.kube(), slice).await {
                Ok(made) => self.written.wrote(key, &made.metadata),
                Err(error) if error.is_not_found() => {}
                Err(error) => return Err(self.failed(&service, "FailedToUpdateEndpointSlices", error)),
            }
        }
        for name in &plan.delete {
            match api.delete(name, &DeleteParams::default()).await.ignore_not_found() {
                Ok(_) => self.written.deleted(key, name),
                Err(error) => return Err(self.failed(&service, "FailedToUpdateEndpointSlices", error)),
            }
        }
        Ok(None)
    }

    /// Records a warning event for a failed write of the Service's slices, unless it was a conflict. Returns the error.
    fn failed(&self, service: &Service, reason: &str, error: kube::Error) -> anyhow::Error {
        if !error.is_conflict() {
            let (ns, name) = (&service.metadata.namespace, &service.metadata.name);
            let (ns, name) = (ns.as_deref().unwrap_or_default(), name.as_deref().unwrap_or_default());
            let text = format!("Error updating Endpoint Slices for Service {ns}/{name}: {}", message(&error));
            self.recorder.warning(&reference(service), reason, text);
        }
        error.into()
    }
}

/// This controller's writes of slices that the informer may not have observed yet, by Service key. Planning from a
/// stale cache would create duplicate slices.
#[derive(Default)]
struct Written {
    by_service: Mutex<HashMap<String, Writes>>,
}

/// This controller's writes to the slices of one Service that the informer's cache may not show yet.
#[derive(Default)]
struct Writes {
    /// The resource version and time of the last write to each slice, by slice name.
    revisions: HashMap<String, (u64, Instant)>,
    /// The names of the slices that were deleted, but may still be in the cache.
    deleted: HashSet<String>,
    /// When a slice was last created or updated.
    last: Option<Instant>,
}

impl Written {
    fn wrote(&self, service: &str, slice: &ObjectMeta) {
        let name = slice.name.clone().unwrap_or_default();
        let mut all = self.by_service.lock();
        let writes = all.entry(service.to_owned()).or_default();
        writes.revisions.insert(name, (revision(slice), Instant::now()));
        writes.last = Some(Instant::now());
    }

    fn last(&self, service: &str) -> Option<Instant> {
        self.by_service.lock().get(service)?.last
    }

    fn deleted(&self, service: &str, slice: &str) {
        let mut all = self.by_service.lock();
        all.entry(service.to_owned()).or_default().deleted.insert(slice.to_owned());
    }

    fn forget(&self, service: &str) {
        self.by_service.lock().remove(service);
    }

    /// Whether the Service's cached `slices` reflect all of this controller's creations and updates of the last 5
    /// seconds. Also removes from `slices` the ones that this controller has deleted.
    fn observed(&self, service: &str, slices: &mut Vec<Arc<Encoded>>) -> bool {
        let mut all = self.by_service.lock();
        let Some(writes) = all.get_mut(service) else { return true };
        let present: HashMap<String, u64> =
            slices.iter().map(|s| (s.name().to_owned(), s.resource_version)).collect();
        writes.deleted.retain(|name| present.contains_key(name));
        slices.retain(|s| !writes.deleted.contains(s.name()));
        writes.revisions.retain(|name, (wrote, at)| {
            let fresh = present.get(name).is_some_and(|observed| observed >= wrote);
            // A write expires, because its slice may have been deleted again before the cache showed it.
            !fresh && at.elapsed() < Duration::from_secs(5)
        });
        writes.revisions.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::support::fake_api::FakeApi;

    #[tokio::test]
    async fn a_failed_deletion_is_tried_again() {
        const SLICES: &str = "/apis/discovery.k8s.io/v1/namespaces/n/endpointslices";
        let service = json!({"metadata": {"namespace": "n", "name": "s", "uid": "s"},
            "spec": {"selector": {"a": "b"}, "ipFamilies": ["IPv4"]}});
        let placeholder = |name: &str| {
            let labels =
                json!({MANAGED_BY: MANAGER, SERVICE_NAME: "s", "service.kubernetes.io/headless": ""});
            let owner = json!({"apiVersion": "v1", "kind": "Service", "name": "s", "uid": "s"});
            let metadata =
                json!({"namespace": "n", "name": name, "labels": labels, "ownerReferences": [owner]});
            ("endpointslices", json!({"metadata": metadata, "addressType": "IPv4"}))
        };
        let api = FakeApi::with(vec![("services", service), placeholder("a"), placeholder("b")]).await;
        tokio::spawn(run(api.ctx.clone()));
        for _ in 0..2 {
            api.next(&format!("DELETE {SLICES}/b")).await.fail(500, "InternalError").await;
        }
    }

    #[tokio::test]
    async fn a_pod_is_an_endpoint_only_while_its_node_exists() {
        const CREATE: &str = "POST /apis/discovery.k8s.io/v1/namespaces/n/endpointslices";
        let service = json!({"metadata": {"namespace": "n", "name": "s", "uid": "s"},
            "spec": {"selector": {"a": "b"}, "ipFamilies": ["IPv4"]}});
        let pod = json!({"metadata": {"namespace": "n", "name": "p", "labels": {"a": "b"}},
            "spec": {"nodeName": "a"}, "status": {"podIP": "10.0.0.1"}});
        let api = FakeApi::with(vec![("services", service), ("pods", pod)]).await;
        tokio::spawn(run(api.ctx.clone()));
        let create = api.next(CREATE).await;
        assert_eq!(create.body["endpoints"], json!([]));
        api.apply("nodes", &json!({"metadata": {"name": "a"}}));
        // Not an error, so only the node's event can cause another sync.
        let causes = json!([{"reason": "NamespaceTerminating"}]);
        create
            .answer(
                403,
                &json!({"kind": "Status", "status": "Failure", "code": 403, "details": {"causes": causes}}),
            )
            .await;
        assert_eq!(api.next(CREATE).await.body["endpoints"][0]["addresses"], json!(["10.0.0.1"]));
    }
}
