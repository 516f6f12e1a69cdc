//! pod-garbage-collector-controller: deletes pods of deleted nodes, unscheduled terminating pods, the oldest
//! terminated pods, and pods stuck on out-of-service nodes.

use std::sync::Arc;
use std::time::Duration;

use apimachinery::object::Encoded;
use client::{Delta, Informer, WorkQueue};
use erased::Sort;
use k8s_openapi::api::core::v1::{Node, Pod};
use kube::api::{DeleteParams, Preconditions};
use metrics::Family;
use serde::Deserialize;
use serde_json::json;

use crate::Context;
use crate::support::errors::IgnoreNotFound;
use crate::support::pods;
use crate::support::workers::run_workers;

/// How long a node must be missing before its pods are deleted.
const QUARANTINE: Duration = Duration::from_secs(40);
/// Finished pods are counted at most this often.
const COUNT_INTERVAL: Duration = Duration::from_secs(20);
const OUT_OF_SERVICE: &str = "node.kubernetes.io/out-of-service";

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Key {
    Finished,
    /// Queued only with the delay of the quarantine.
    Missing(String),
    OutOfService(String),
    Pod(String),
}

struct Controller {
    ctx: Context,
    pods: Informer<Pod>,
    nodes: Informer<Node>,
    queue: WorkQueue<Key>,
    deletions: Arc<Family>,
    errors: Arc<Family>,
}

/// Why a pod is deleted, in upstream's words for its metrics.
#[derive(Clone, Copy)]
enum Reason {
    Finished,
    NodeGone,
    NodeOutOfService,
    NeverScheduled,
}

impl Reason {
    fn label(self) -> &'static str {
        match self {
            Reason::Finished => "terminated",
            Reason::NodeGone => "orphaned",
            Reason::NodeOutOfService => "out-of-service",
            Reason::NeverScheduled => "unscheduled",
        }
    }

    /// The text of the condition set on a disrupted pod.
    fn disruption(self) -> Option<&'static str> {
        match self {
            Reason::NodeGone => Some("PodGC: node no longer exists"),
            Reason::Finished | Reason::NodeOutOfService | Reason::NeverScheduled => None,
        }
    }
}

pub(crate) async fn run(ctx: Context) -> anyhow::Result<()> {
    let controller = Arc::new(Controller {
        pods: ctx.client.informer(),
        nodes: ctx.client.informer(),
        queue: ctx.queue("orphaned_pods_nodes"),
        deletions: ctx.families().counter(
            "pod_gc_collector_force_delete_pods_total",
            "[ALPHA] Pods that were force-deleted.",
            &["namespace", "reason"],
        ),
        errors: ctx.families().counter(
            "pod_gc_collector_force_delete_pod_errors_total",
            "[ALPHA] Errors while force-deleting pods.",
            &["namespace", "reason"],
        ),
        ctx: ctx.clone(),
    });
    pods::index_by_node(&controller.pods);
    controller.nodes.synced().await;
    let c = controller.clone();
    ctx.subscribe(&controller.nodes, move |delta| {
        let name = delta.object().name().to_owned();
        match delta {
            Delta::Deleted(_) => c.queue.add_after(Key::Missing(name), QUARANTINE),
            _ => {
                if c.nodes.decode_shared(delta.object()).is_some_and(|n| is_out_of_service(&n)) {
                    c.queue.add(Key::OutOfService(name));
                }
            }
        }
    });
    let c = controller.clone();
    ctx.subscribe(&controller.pods, move |delta| c.pod_changed(delta));
    controller.pods.synced().await;
    let queue = controller.queue.clone();
    run_workers(queue, 2, ctx.scope(), move |key| {
        let controller = controller.clone();
        async move {
            match key {
                Key::Finished => controller.collect_finished().await,
                Key::Missing(name) => controller.collect_orphaned(&name).await,
                Key::OutOfService(name) => controller.collect_out_of_service(&name).await,
                Key::Pod(key) => controller.collect_pod(&key).await,
            }
        }
    })
    .await;
    Ok(())
}

fn is_out_of_service(node: &Node) -> bool {
    node.spec.iter().flat_map(|s| s.taints.iter().flatten()).any(|t| t.key == OUT_OF_SERVICE)
}

/// All that is kept of the node of each terminating pod.
#[derive(Deserialize)]
#[serde(from = "Node")]
struct Tainted {
    out_of_service: bool,
}

impl From<Node> for Tainted {
    fn from(node: Node) -> Tainted {
        Tainted { out_of_service: is_out_of_service(&node) }
    }
}

fn node_of(pod: &Encoded) -> &str {
    pod.attributes.field("spec.nodeName").unwrap_or_default()
}

fn is_finished(pod: &Encoded) -> bool {
    matches!(pod.attributes.field("status.phase"), Some("Succeeded" | "Failed"))
}

impl Controller {
    fn pod_changed(&self, delta: &Delta) {
        if matches!(delta, Delta::Deleted(_)) {
            return;
        }
        let pod = delta.object();
        if is_finished(pod) && self.ctx.config.terminated_pod_gc_threshold > 0 {
            self.queue.add_after(Key::Finished, COUNT_INTERVAL);
        }
        let node = node_of(pod);
        if node.is_empty() {
            if pod.attributes.deleting {
                self.queue.add(Key::Pod(pod.key()));
            }
        } else if self.nodes.get("", node).is_none() {
            self.queue.add_after(Key::Missing(node.to_owned()), QUARANTINE);
        } else if pod.attributes.deleting {
            let node = self.nodes.get("", node).and_then(|node| self.nodes.view::<Tainted>(&node));
            if node.is_some_and(|node| node.out_of_service) {
                self.queue.add(Key::OutOfService(node_of(pod).to_owned()));
            }
        }
    }

    async fn collect_finished(&self) -> anyhow::Result<Option<Duration>> {
        let threshold = self.ctx.config.terminated_pod_gc_threshold.max(0) as usize;
        let finished: Vec<Arc<Encoded>> =
            self.pods.list(None).into_iter().filter(|p| is_finished(p) && !p.attributes.deleting).collect();
        if finished.len() <= threshold {
            return Ok(None);
        }
        let surplus = finished.len() - threshold;
        let mut aged: Vec<_> = finished
            .into_iter()
            .map(|p| {
                let pod = self.pods.decode(&p).unwrap_or_default();
                // Evicted pods go first: they hold no result.
                let evicted = pod.status.and_then(|s| s.reason).is_some_and(|reason| reason == "Evicted");
                ((!evicted, pod.metadata.creation_timestamp.map(|t| t.0)), p)
            })
            .collect();
        aged.order_by(|a, b| a.0.cmp(&b.0).then_with(|| a.1.name().cmp(b.1.name())));
        self.delete_all(aged.into_iter().take(surplus).map(|(_, pod)| pod).collect(), Reason::Finished).await
    }

    async fn collect_orphaned(&self, name: &str) -> anyhow::Result<Option<Duration>> {
        let pods = self.pods.by_index(pods::NODE_INDEX, name);
        if pods.is_empty() || self.nodes.get("", name).is_some() {
            return Ok(None);
        }
        match self.ctx.client.all::<Node>().get_opt(name).await? {
            // It may go again before the informer has seen it.
            Some(_) => Ok(Some(QUARANTINE)),
            None => self.delete_all(pods, Reason::NodeGone).await,
        }
    }

    async fn collect_out_of_service(&self, name: &str) -> anyhow::Result<Option<Duration>> {
        let mut pods = self.pods.by_index(pods::NODE_INDEX, name);
        pods.retain(|pod| pod.attributes.deleting);
        if pods.is_empty() {
            return Ok(None);
        }
        let Some(node) = self.ctx.client.all::<Node>().get_opt(name).await? else { return Ok(None) };
        let conditions = node.status.as_ref().and_then(|s| s.conditions.as_deref()).unwrap_or_default();
        let ready = conditions.iter().any(|c| c.type_ == "Ready" && c.status == "True");
        if ready || !is_out_of_service(&node) {
            return Ok(None);
        }
        self.delete_all(pods, Reason::NodeOutOfService).await
    }

    /// A pod that cannot be deleted does not keep the others.
    async fn delete_all(&self, pods: Vec<Arc<Encoded>>, reason: Reason) -> anyhow::Result<Option<Duration>> {
        let mut result = Ok(None);
        for pod in pods {
            result = self.delete(&pod, reason).await.and(result);
        }
        result
    }

    async fn collect_pod(&self, key: &str) -> anyhow::Result<Option<Duration>> {
        match self.pods.get_key(key) {
            Some(pod) if pod.attributes.deleting && node_of(&pod).is_empty() => {
                self.delete(&pod, Reason::NeverScheduled).await?
            }
            _ => {}
        }
        Ok(None)
    }

    async fn delete(&self, pod: &Encoded, reason: Reason) -> anyhow::Result<()> {
        let labels = [pod.namespace(), reason.label()];
        self.deletions.inc(&labels);
        let result = self.delete_at_once(pod, reason).await;
        if result.is_err() {
            self.errors.inc(&labels);
        }
        result
    }

    async fn delete_at_once(&self, pod: &Encoded, reason: Reason) -> anyhow::Result<()> {
        let failed = || json!({"phase": "Failed", "observedGeneration": pods::generation(pod)});
        if let Some(message) = reason.disruption()
            && !is_finished(pod)
        {
            let condition = ("DisruptionTarget", "True", "DeletionByPodGC", message);
            pods::patch_condition(&self.ctx, pod, failed(), condition).await?;
        } else if !is_finished(pod) {
            let patch = json!({"metadata": {"uid": pod.uid()}, "status": failed()});
            let api = self.ctx.client.namespaced::<Pod>(pod.namespace());
            let patch = kube::api::Patch::Strategic(patch);
            api.patch_status(pod.name(), &Default::default(), &patch).await.ignore_not_found()?;
        }
        let delete = DeleteParams {
            grace_period_seconds: Some(0),
            preconditions: Some(Preconditions { uid: Some(pod.uid().to_owned()), resource_version: None }),
            ..DeleteParams::default()
        };
        let api = self.ctx.client.namespaced::<Pod>(pod.namespace());
        api.delete(pod.name(), &delete).await.ignore_not_found()?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::support::fake_api::{FakeApi, encoded};

    #[tokio::test]
    async fn a_refused_deletion_does_not_keep_the_other_pods_of_a_node() {
        let node = json!({"metadata": {"name": "n"}, "spec": {"taints": [{"key": OUT_OF_SERVICE, "effect": "NoExecute"}]}});
        let pod = |name: &str| {
            json!({"metadata": {"namespace": "default", "name": name, "deletionTimestamp": "2026-01-01T00:00:00Z"},
                "spec": {"nodeName": "n", "containers": []}, "status": {"phase": "Failed"}})
        };
        let api = FakeApi::with(vec![("nodes", node.clone()), ("pods", pod("a")), ("pods", pod("b"))]).await;
        tokio::spawn(run(api.ctx.clone()));
        api.next("GET /api/v1/nodes/n").await.answer(200, &node).await;
        api.next("DELETE /api/v1/namespaces/default/pods/a").await.fail(403, "Forbidden").await;
        api.next("DELETE /api/v1/namespaces/default/pods/b").await;
    }

    #[tokio::test]
    async fn a_failed_orphan_and_its_condition_name_the_pods_generation() {
        let api = FakeApi::with(vec![]).await;
        let counter = |name| api.ctx.families().counter(name, "", &["namespace", "reason"]);
        let controller = Controller {
            ctx: api.ctx.clone(),
            pods: api.ctx.client.informer(),
            nodes: api.ctx.client.informer(),
            queue: api.ctx.queue("orphans"),
            deletions: counter("deletions"),
            errors: counter("errors"),
        };
        let pod = encoded(&json!({"metadata": {"namespace": "default", "name": "p", "generation": 3}}));
        tokio::spawn(async move { controller.delete(&pod, Reason::NodeGone).await });
        let patch = api.next("PATCH /api/v1/namespaces/default/pods/p/status").await.body;
        assert_eq!(patch["status"]["observedGeneration"], 3);
        assert_eq!(patch["status"]["conditions"][0]["observedGeneration"], 3);
    }

    #[tokio::test]
    async fn a_node_that_was_out_of_service_has_its_quarantine_too() {
        let node = json!({"metadata": {"name": "n"}, "spec": {"taints": [{"key": OUT_OF_SERVICE, "effect": "NoExecute"}]}});
        let pod = |name: &str, node: &str| {
            json!({"metadata": {"namespace": "default", "name": name, "deletionTimestamp": "2026-01-01T00:00:00Z"},
                "spec": {"nodeName": node, "containers": []}, "status": {"phase": "Failed"}})
        };
        let api = FakeApi::with(vec![("nodes", node), ("pods", pod("bound", "n"))]).await;
        tokio::spawn(run(api.ctx.clone()));
        api.next("GET /api/v1/nodes/n").await.missing().await;
        // Lets the sync go on.
        tokio::time::sleep(Duration::from_millis(50)).await;
        api.apply("pods", &pod("unscheduled", ""));
        let mut request = api.request().await;
        // The events of the node and of its pod may each have caused a sync.
        while request.line == "GET /api/v1/nodes/n" {
            request.missing().await;
            request = api.request().await;
        }
        assert_eq!(request.line, "DELETE /api/v1/namespaces/default/pods/unscheduled");
    }
}
