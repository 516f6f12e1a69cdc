//! node-lifecycle-controller: detects nodes whose heartbeats have stopped and taints nodes by condition.

mod metrics;
mod plan;
mod zones;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use client::{Delta, EventRecorder, Informer, Selection, WorkQueue, run_workers};
use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{Node, ObjectReference, Pod};
use kube::api::{Patch, PostParams};
use parking_lot::Mutex;
use serde_json::json;
use tokio::time::Instant;

use self::metrics::Metrics;
use crate::Context;
use crate::support::errors::{ApiError, IgnoreNotFound};
use crate::support::nodes::patch_node;
use crate::support::pods;
use zones::{Change, Standing, Turn, Zones, zone_of};

/// Enough to keep up when many nodes register at once. Evictions have their own rate limit.
const WORKERS: usize = 64;

struct Health {
    /// The time of the last heartbeat, by the local clock.
    last_heartbeat: Instant,
    heartbeat: Option<Timestamp>,
    /// The Ready status that the pods were last updated with.
    marked: Option<String>,
}

struct Controller {
    ctx: Context,
    nodes: Informer<Node>,
    pods: Informer<Pod>,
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
        queue: ctx.queue("node_lifecycle_controller"),
        health: Mutex::default(),
        zones: Mutex::new(Zones::new(ctx.config.node_eviction_rate, ctx.config.unhealthy_zones.clone())),
        metrics: Metrics::new(ctx.families()),
        recorder: ctx.client.recorder("node-controller", ""),
        ctx: ctx.clone(),
    });
    pods::index_by_node(&controller.pods);
    let leases = ctx.client.informer_selected::<Lease>(Selection::namespace("kube-node-lease"));
    let c = controller.clone();
    ctx.subscribe(&leases, move |delta| {
        // Only record the heartbeat: the node's timer checks it.
        if let Delta::Added(new) | Delta::Updated { new, .. } = delta
            && let Some(health) = c.health.lock().get_mut(new.name())
        {
            health.last_heartbeat = Instant::now();
        }
    });
    controller.pods.synced().await;
    let c = controller.clone();
    ctx.subscribe(&controller.nodes, move |delta| c.node_changed(delta));
    controller.nodes.synced().await;
    leases.synced().await;
    let queue = controller.queue.clone();
    run_workers(queue, WORKERS, ctx.shutdown.clone(), move |name| {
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
                        Health { last_heartbeat: Instant::now(), heartbeat, marked: None },
                    );
                    let text = format!("Node {name} event: Registered Node {name} in Controller");
                    self.recorder.normal(&reference(&name), "RegisteredNode", text);
                }
            }
        }
        self.record_zone(&name, Some((zone_of(&node), Standing::of(&node))));
        self.queue.add(name);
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
        let Some((silent_for, marked)) =
            self.health.lock().get(name).map(|h| (h.last_heartbeat.elapsed(), h.marked.clone()))
        else {
            return Ok(None);
        };
        let grace = match plan::condition(&node, "Ready") {
            Some(_) => self.ctx.config.node_monitor_grace_period,
            None => self.ctx.config.node_startup_grace_period,
        };
        let silent = silent_for >= grace;
        if silent && let Some(conditions) = plan::silence(&node, now) {
            node.status.get_or_insert_default().conditions = Some(conditions);
            let api = self.ctx.client.all::<Node>();
            match api.replace_status(name, &PostParams::default(), &node).await.ignore_not_found()? {
                Some(updated) => node = updated,
                None => return Ok(None),
            }
        }
        let status = plan::ready(&node).to_owned();
        let again = match self.taint(name, &node, now).await {
            // The change that caused the conflict queues the node again. Retries are rate-limited over all nodes.
            Err(error) if error.is_conflict() => return Ok(None),
            result => result?,
        };
        if marked.as_deref() != Some(&status) {
            if status != "True" && plan::condition(&node, "Ready").is_some() {
                if marked.is_some() {
                    let text = format!("Node {name} status is now: NodeNotReady");
                    self.recorder.normal(&reference(name), "NodeNotReady", text);
                }
                self.mark_pods(name).await?;
            }
            if let Some(health) = self.health.lock().get_mut(name) {
                health.marked = Some(status);
            }
        }
        // An unresponsive node's next heartbeat triggers a sync by itself.
        let next_check = (!silent).then(|| grace - silent_for + Duration::from_millis(10));
        Ok([again, next_check].into_iter().flatten().min())
    }

    /// Returns when to retry if the node is rate-limited.
    async fn taint(&self, name: &str, node: &Node, now: Timestamp) -> kube::Result<Option<Duration>> {
        let (mut evict, mut again) = (self.zones.lock().any_ready(), None);
        let begins = evict && plan::begins_eviction(node);
        if begins {
            match self.zones.lock().take_turn(name, Instant::now()) {
                Turn::Now => {}
                Turn::After(left) => (evict, again) = (false, Some(left)),
                Turn::Halted => evict = false,
            }
        }
        if let Some(taints) = plan::taints(node, evict, now) {
            let patch = json!({"metadata": {"resourceVersion": node.metadata.resource_version}, "spec": {"taints": taints}});
            patch_node(&self.ctx, name, &Patch::Merge(patch)).await?;
            if begins && evict {
                self.metrics.evicted(&zone_of(node));
            }
        }
        Ok(again)
    }

    /// Pods on a node that is not ready are not ready either.
    async fn mark_pods(&self, node: &str) -> anyhow::Result<()> {
        for object in self.pods.by_index(pods::NODE_INDEX, node) {
            if !self.pods.decode(&object).is_some_and(|p| pods::is_ready(&p)) {
                continue;
            }
            let condition = ("Ready", "False", "NodeNotReady", "");
            pods::patch_condition(&self.ctx, &object, json!({}), condition).await?;
        }
        Ok(())
    }
}
