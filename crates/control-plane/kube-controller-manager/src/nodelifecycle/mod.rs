//! node-lifecycle-controller: detects nodes whose heartbeats have stopped and taints nodes by condition.

mod metrics;
mod plan;
mod zones;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use apimachinery::object::Encoded;
use client::{Delta, EventRecorder, Informer, Selection, WorkQueue};
use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{Node, ObjectReference, Pod};
use kube::api::{Patch, PostParams};
use parking_lot::Mutex;
use serde_json::json;
use tokio::time::Instant;

use self::metrics::Metrics;
pub(crate) use self::plan::evicting_taints;
use crate::Context;
use crate::support::errors::{ApiError, IgnoreNotFound};
use crate::support::nodes::patch_node;
use crate::support::pods;
use crate::support::workers::run_workers;
use zones::{Change, Standing, Turn, Zones, zone_of};

/// Enough to keep up when many nodes register at once. Evictions have their own rate limit.
const WORKERS: usize = 64;
const LEASE_NAMESPACE: &str = "kube-node-lease";

struct Health {
    /// The time of the last heartbeat, by the local clock.
    last_heartbeat: Instant,
    heartbeat: Option<Timestamp>,
    /// The renewal time that the last live read of the Lease showed.
    read_renewal: Option<Timestamp>,
    /// The Ready status that the pods were last updated with.
    marked: Option<String>,
    /// Whether that update has missed pods.
    has_unmarked_pods: bool,
}

struct Controller {
    ctx: Context,
    nodes: Informer<Node>,
    pods: Informer<Pod>,
    leases: Informer<Lease>,
    queue: WorkQueue<String>,
    health: Mutex<HashMap<String, Health>>,
    zones: Mutex<Zones>,
    metrics: Metrics,
    recorder: EventRecorder,
}

pub(crate) async fn run(ctx: Context) -> anyhow::Result<()> {
    let controller = Arc::new(Controller {
        nodes: ctx.client.informer(),
        pods: ctx.client.informer(),
        leases: ctx.client.informer_selected(Selection::namespace(LEASE_NAMESPACE)),
        queue: ctx.queue("node_lifecycle_controller"),
        health: Mutex::default(),
        zones: Mutex::new(Zones::new(ctx.config.eviction_rates())),
        metrics: Metrics::new(ctx.families()),
        recorder: ctx.client.recorder("node-controller", ""),
        ctx: ctx.clone(),
    });
    pods::index_by_node(&controller.pods);
    let c = controller.clone();
    ctx.subscribe(&controller.leases, move |delta| {
        // Only record the heartbeat: the node's timer checks it.
        if is_renewal(delta)
            && let Some(health) = c.health.lock().get_mut(delta.object().name())
        {
            health.last_heartbeat = Instant::now();
        }
    });
    let c = controller.clone();
    ctx.subscribe(&controller.pods, move |delta| c.pod_changed(delta));
    controller.pods.synced().await;
    let c = controller.clone();
    ctx.subscribe(&controller.nodes, move |delta| c.node_changed(delta));
    controller.nodes.synced().await;
    controller.leases.synced().await;
    let queue = controller.queue.clone();
    run_workers(queue, WORKERS, ctx.scope(), move |name| {
        let controller = controller.clone();
        async move {
            let start = Instant::now();
            let result = controller.sync(&name).await;
            controller.metrics.synced(start.elapsed());
            result
        }
    })
    .await;
    Ok(())
}

/// Others write leases too, as when they label them or store them anew. An earlier time counts: clocks are set back.
fn is_renewal(delta: &Delta) -> bool {
    let renewed = |lease: &Encoded| lease.decode_without_managed_fields::<Lease>().ok()?.spec?.renew_time;
    match delta {
        Delta::Added(_) => true,
        Delta::Updated { old, new } => renewed(old) != renewed(new),
        Delta::Deleted(_) => false,
    }
}

/// The reference that events about nodes carry: the name stands in for the UID, as kubelets do it.
fn reference(node: &str) -> ObjectReference {
    ObjectReference {
        kind: Some("Node".to_owned()),
        name: Some(node.to_owned()),
        uid: Some(node.to_owned()),
        ..ObjectReference::default()
    }
}

impl Controller {
    fn node_changed(&self, delta: &Delta) {
        let object = delta.object();
        let name = object.name().to_owned();
        if let Delta::Deleted(_) = delta {
            self.health.lock().remove(&name);
            self.record_zone(&name, None);
            let text = format!("Node {name} event: Removing Node {name} from Controller");
            self.recorder.normal(&reference(&name), "RemovingNode", text);
            return;
        }
        let Some(node) = self.nodes.decode_shared(object) else { return };
        let heartbeat =
            plan::condition(&node, "Ready").and_then(|c| c.last_heartbeat_time.as_ref()).map(|t| t.0);
        {
            let mut health = self.health.lock();
            match health.get_mut(&name) {
                Some(health) => {
                    if health.heartbeat != heartbeat {
                        health.last_heartbeat = Instant::now();
                        health.heartbeat = heartbeat;
                    }
                }
                None => {
                    health.insert(
                        name.clone(),
                        Health {
                            last_heartbeat: Instant::now(),
                            heartbeat,
                            read_renewal: None,
                            marked: None,
                            has_unmarked_pods: false,
                        },
                    );
                    let text = format!("Node {name} event: Registered Node {name} in Controller");
                    self.recorder.normal(&reference(&name), "RegisteredNode", text);
                }
            }
        }
        self.record_zone(&name, Some((zone_of(&node), Standing::of(&node))));
        self.queue.add(name);
    }

    /// The informer of pods may be behind that of nodes.
    fn pod_changed(&self, delta: &Delta) {
        let node = delta.object().attributes.field("spec.nodeName").unwrap_or_default();
        let arrived = delta.old().is_none_or(|old| old.attributes.field("spec.nodeName") != Some(node));
        if arrived
            && !matches!(delta, Delta::Deleted(_))
            && let Some(health) = self.health.lock().get_mut(node)
            && health.marked.as_deref().is_some_and(|status| status != "True")
        {
            health.has_unmarked_pods = true;
            self.queue.add(node.to_owned());
        }
    }

    /// Notes a node's zone and whether it is ready; `None` for a node that is gone.
    fn record_zone(&self, node: &str, state: Option<(String, Standing)>) {
        let mut zones = self.zones.lock();
        let change = zones.set(node, state);
        if change != Change::Nothing {
            self.metrics.show(&zones);
        }
        drop(zones);
        if change == Change::Rates {
            // Rate-limited nodes may be due now, and evictions stop if no node is ready.
            self.nodes.list(None).iter().for_each(|n| self.queue.add(n.name().to_owned()));
        }
    }

    async fn sync(&self, name: &str) -> anyhow::Result<Option<Duration>> {
        let Some(mut node) = self.nodes.get_typed("", name) else { return Ok(None) };
        let now = self.ctx.clock.now();
        let Some(silent_for) = self.health.lock().get(name).map(|h| h.last_heartbeat.elapsed()) else {
            return Ok(None);
        };
        let grace = match plan::condition(&node, "Ready") {
            Some(_) => self.grace_period(name),
            None => self.ctx.config.node_startup_grace_period,
        };
        if silent_for < grace {
            // Set first, so that the back-off of a refused write does not postpone it.
            self.queue.add_after(name.to_owned(), grace - silent_for + Duration::from_millis(10));
        } else if let Some(conditions) = plan::silence(&node, now) {
            if self.finds_missed_renewal(name).await? {
                tracing::debug!("the node has renewed its Lease, but the cache is behind");
                return Ok(Some(Duration::ZERO));
            }

            tracing::debug!(
                ?silent_for,
                ?grace,
                "no heartbeat within the grace period; setting the node's conditions to Unknown"
            );

            node.status.get_or_insert_default().conditions = Some(conditions);
            let api = self.ctx.client.all::<Node>();
            api.replace_status(name, &PostParams::default(), &node).await.ignore_not_found()?;
            // The change queues the node again once its zone counts it as not ready: it may have been the last.
            return Ok(None);
        }

        let again = match self.taint(name, &node, now).await {
            // The change that caused the conflict queues the node again. Retries are rate-limited over all nodes.
            Err(error) if error.is_conflict() => return Ok(None),
            result => result,
        };
        // Also if the taint was refused: Services must stop sending traffic to the node.
        let marked = self.mark_pods(name, &node).await;
        let again = again?;
        marked?;
        Ok(again)
    }

    /// How long a node that has reported before may be silent.
    fn grace_period(&self, name: &str) -> Duration {
        let configured = self.ctx.config.node_monitor_grace_period;
        if self.ctx.config.own_node.as_deref() != Some(name) {
            return configured;
        }

        let lease = self.leases.get_typed(LEASE_NAMESPACE, name);
        let seconds = lease.and_then(|lease| u64::try_from(lease.spec?.lease_duration_seconds?).ok());
        configured.max(Duration::from_secs(seconds.unwrap_or(0)))
    }

    /// Reads the node's Lease live, and counts a renewal that the cache lacks as a heartbeat, once.
    async fn finds_missed_renewal(&self, name: &str) -> kube::Result<bool> {
        if !self.ctx.config.feature_gates.is_on("NodeControllerLeaseCircuitBreaker") {
            return Ok(false);
        }

        let renewal = |lease: Lease| Some(lease.spec?.renew_time?.0);
        let cached = self.leases.get_typed(LEASE_NAMESPACE, name).and_then(renewal);
        let live =
            self.ctx.client.namespaced::<Lease>(LEASE_NAMESPACE).get_opt(name).await?.and_then(renewal);

        let mut health = self.health.lock();
        let Some(health) = health.get_mut(name) else { return Ok(false) };
        let is_new = live.is_some() && live != cached && live != health.read_renewal;
        if is_new {
            health.read_renewal = live;
            health.last_heartbeat = Instant::now();
        }
        Ok(is_new)
    }

    /// Returns when to retry if the node is rate-limited.
    async fn taint(&self, name: &str, node: &Node, now: Timestamp) -> kube::Result<Option<Duration>> {
        let (mut evict, mut again) = (self.zones.lock().may_evict(), None);
        let begins = evict && plan::begins_eviction(node);
        if begins {
            match self.zones.lock().take_turn(name, Instant::now()) {
                Turn::Now => {}
                Turn::After(left) => (evict, again) = (false, Some(left)),
                Turn::Halted => evict = false,
            }
            tracing::debug!(
                zone = zone_of(node),
                allowed = evict,
                seconds_to_recheck = again.map(|delay| delay.as_secs()),
                "checked the zone's rate limit for evicting pods from the unhealthy node"
            );
        }
        if let Some(taints) = plan::taints(node, evict, now) {
            tracing::debug!(
                ready = plan::ready(node),
                eviction_allowed = evict,
                taints = ?taints.iter().map(|taint| (&taint.key, &taint.effect)).collect::<Vec<_>>(),
                "updating the node's taints to match its conditions"
            );

            let patch = json!({"metadata": {"resourceVersion": node.metadata.resource_version}, "spec": {"taints": taints}});
            patch_node(&self.ctx, name, &Patch::Merge(patch)).await?;
            if begins && evict {
                self.metrics.evicted(&zone_of(node));
            }
        }
        Ok(again)
    }

    /// Pods on a node that is not ready are not ready either.
    async fn mark_pods(&self, name: &str, node: &Node) -> kube::Result<()> {
        let status = plan::ready(node);
        let note = |health: &mut Health| {
            (health.marked.replace(status.to_owned()), std::mem::take(&mut health.has_unmarked_pods))
        };
        let Some((before, missed)) = self.health.lock().get_mut(name).map(note) else { return Ok(()) };
        let changed = before.as_deref() != Some(status);
        if status == "True" || plan::condition(node, "Ready").is_none() || !(changed || missed) {
            return Ok(());
        }
        if changed && before.is_some() {
            let text = format!("Node {name} status is now: NodeNotReady");
            self.recorder.normal(&reference(name), "NodeNotReady", text);
        }

        // This includes a silent node, so that its pods get traffic as soon as it answers, before its kubelet reports.
        let may_serve = self.ctx.config.keeps_unconfirmed_endpoints && status == "Unknown";
        let reason = if may_serve { pods::UNCONFIRMED } else { "NodeNotReady" };
        let mut result = Ok(());
        for pod in self.pods.by_index(pods::NODE_INDEX, name) {
            if self.pods.decode(&pod).is_some_and(|p| pods::is_ready(&p)) {
                let condition = ("Ready", "False", reason, "");
                result = pods::patch_condition(&self.ctx, &pod, json!({}), condition).await.and(result);
            }
        }
        if result.is_err()
            && let Some(health) = self.health.lock().get_mut(name)
        {
            health.has_unmarked_pods = true;
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;
    use crate::support::fake_api::{FakeApi, encoded};

    const READ_LEASE: &str = "GET /apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases/a";

    fn node(taints: Value) -> (&'static str, Value) {
        let status = json!({"conditions": [{"type": "Ready", "status": "False"}]});
        ("nodes", json!({"metadata": {"name": "a"}, "spec": {"taints": taints}, "status": status}))
    }

    fn ready_pod(name: &str) -> Value {
        json!({"metadata": {"namespace": "n", "name": name}, "spec": {"nodeName": "a", "containers": []},
            "status": {"conditions": [{"type": "Ready", "status": "True"}]}})
    }

    #[tokio::test]
    async fn no_refusal_keeps_the_other_pods_of_a_failed_node_ready() {
        let api =
            FakeApi::with(vec![node(json!([])), ("pods", ready_pod("p")), ("pods", ready_pod("q"))]).await;
        tokio::spawn(run(api.ctx.clone()));
        for _ in 0..2 {
            for path in ["nodes/a", "namespaces/n/pods/p/status", "namespaces/n/pods/q/status"] {
                api.next(&format!("PATCH /api/v1/{path}")).await.fail(403, "Forbidden").await;
            }
        }
    }

    #[tokio::test]
    async fn a_pod_that_is_seen_only_after_its_node_has_failed_is_not_ready_either() {
        let taint = json!({"key": "node.kubernetes.io/not-ready", "effect": "NoSchedule"});
        let api = FakeApi::with(vec![node(json!([taint])), ("pods", ready_pod("p"))]).await;
        tokio::spawn(run(api.ctx.clone()));
        let first = api.next("PATCH /api/v1/namespaces/n/pods/p/status").await;
        api.delete("pods", &ready_pod("p"));
        api.apply("pods", &ready_pod("late"));
        first.accept().await;
        api.next("PATCH /api/v1/namespaces/n/pods/late/status").await;
    }

    #[tokio::test]
    async fn only_the_own_node_may_be_silent_for_as_long_as_its_lease_lasts() {
        let mut objects = Vec::new();
        for name in ["a", "own"] {
            let status = json!({"conditions": [{"type": "Ready", "status": "True"}]});
            objects.push(("nodes", json!({"metadata": {"name": name}, "status": status})));
            let metadata = json!({"namespace": LEASE_NAMESPACE, "name": name});
            objects.push(("leases", json!({"metadata": metadata, "spec": {"leaseDurationSeconds": 240}})));
        }
        let mut api = FakeApi::with(objects).await;
        let config = Arc::get_mut(&mut api.ctx.config).unwrap();
        config.node_monitor_grace_period = Duration::ZERO;
        config.own_node = Some("own".into());
        tokio::spawn(run(api.ctx.clone()));

        api.next(READ_LEASE).await.missing().await;
        api.next("PUT /api/v1/nodes/a/status").await.accept().await;
        let further = tokio::time::timeout(Duration::from_millis(100), api.next("no further request"));
        assert!(further.await.is_err());
    }

    #[tokio::test]
    async fn no_eviction_begins_on_the_last_node_that_falls_silent() {
        let node = json!({"metadata": {"name": "a"}, "status": {"conditions": [{"type": "Ready", "status": "True"}]}});
        let mut api = FakeApi::with(vec![("nodes", node)]).await;
        Arc::get_mut(&mut api.ctx.config).unwrap().node_monitor_grace_period = Duration::ZERO;
        tokio::spawn(run(api.ctx.clone()));
        api.next(READ_LEASE).await.missing().await;
        let written = api.next("PUT /api/v1/nodes/a/status").await.accept().await;
        // Lets the sync go on while the zone still counts the node as ready.
        tokio::time::sleep(Duration::from_millis(50)).await;
        api.apply("nodes", &written);
        let patch = loop {
            let request = api.request().await;
            if request.line == "PATCH /api/v1/nodes/a" {
                break request.body;
            }
            request.accept().await;
        };
        let taints = patch["spec"]["taints"].as_array().unwrap();
        assert_eq!(taints.iter().map(|t| t["effect"].as_str().unwrap()).collect::<Vec<_>>(), ["NoSchedule"]);
    }

    #[test]
    fn only_a_new_renewal_time_is_a_heartbeat() {
        let lease = |second: &str, label: &str| {
            encoded(&json!({"metadata": {"name": "a", "labels": {"l": label}},
                "spec": {"renewTime": format!("2026-01-01T00:00:{second}.000000Z")}}))
        };
        for (second, label, want) in [("20", "old", true), ("00", "old", true), ("10", "new", false)] {
            let delta = Delta::Updated { old: lease("10", "old"), new: lease(second, label) };
            assert_eq!(is_renewal(&delta), want, "{second} {label}");
        }
    }

    #[tokio::test]
    async fn a_node_is_silent_only_when_its_live_lease_stands_still() {
        let lease =
            |second: &str| json!({"spec": {"renewTime": format!("2026-01-01T00:00:{second}.000000Z")}});
        let mut api = FakeApi::with(vec![node(json!([]))]).await;
        Arc::get_mut(&mut api.ctx.config).unwrap().node_monitor_grace_period = Duration::ZERO;
        tokio::spawn(run(api.ctx.clone()));

        api.next(READ_LEASE).await.answer(200, &lease("10")).await;
        api.next(READ_LEASE).await.fail(500, "InternalError").await;
        api.next(READ_LEASE).await.answer(200, &lease("20")).await;
        api.next(READ_LEASE).await.answer(200, &lease("20")).await;
        api.next("PUT /api/v1/nodes/a/status").await;
    }
}
