//! persistentvolume-binder-controller: binds claims to volumes and reclaims released volumes.
//!
//! Every write carries the resource version that its decision was based on, so a stale cache causes a conflict and a
//! retry.

mod claims;
mod collector;
mod fields;
pub(crate) mod plan;
mod recycler;
mod recycler_pod;
#[cfg(test)]
mod tests;
mod volumes;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use client::{Delta, EventRecorder, Informer, WorkQueue};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::api::storage::v1::StorageClass;
use parking_lot::Mutex;

use crate::Context;
use crate::support::pods;
use crate::support::workers::run_workers;
use crate::volume_metrics::{self, Operations};
pub(crate) use fields::claim_class;
use fields::{claim_key, claim_phase, volume_name};
pub(crate) use recycler_pod::Templates;

/// Indexes volumes by their claim's key, and claims by their volume's name, which is empty for unbound ones.
const BINDING_INDEX: &str = "volume-binding";
const MAX_RECYCLER_PODS: usize = 64;
/// Events expire, by default after an hour, and only they say what a pending claim waits for.
const EVENT_RENEWAL: Duration = Duration::from_secs(15 * 60);

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Key {
    Claim(String),
    Volume(String),
}

struct Controller {
    ctx: Context,
    claims: Informer<PersistentVolumeClaim>,
    volumes: Informer<PersistentVolume>,
    classes: Informer<StorageClass>,
    pods: Informer<Pod>,
    queue: WorkQueue<Key>,
    /// Names of volumes to recycle.
    recycle_queue: WorkQueue<String>,
    /// Volumes without a claim, by name. Kept decoded, as every unbound claim is compared with them.
    free: Mutex<BTreeMap<String, Arc<PersistentVolume>>>,
    templates: Templates,
    operations: Operations,
    recorder: EventRecorder,
}

pub(crate) async fn run(ctx: Context) -> anyhow::Result<()> {
    run_with(ctx, EVENT_RENEWAL).await
}

async fn run_with(ctx: Context, event_renewal: Duration) -> anyhow::Result<()> {
    let controller = Arc::new(Controller {
        claims: ctx.client.informer(),
        volumes: ctx.client.informer(),
        classes: ctx.client.informer(),
        pods: ctx.client.informer(),
        queue: ctx.queue("claims"),
        recorder: ctx.client.recorder("persistentvolume-controller", ""),
        recycle_queue: WorkQueue::new(),
        free: Mutex::default(),
        operations: Operations::new(ctx.families()),
        templates: Templates::load(&ctx.config.volumes)?,
        ctx: ctx.clone(),
    });

    // Exported from the start, so that the first increase is visible.
    volume_metrics::count_default_class_assignments(ctx.families(), 0, 0);
    controller.volumes.add_index(BINDING_INDEX, |volume| {
        volume.decode::<PersistentVolume>().iter().filter_map(claim_key).collect()
    });
    controller.claims.add_index(BINDING_INDEX, |claim| {
        claim.decode::<PersistentVolumeClaim>().iter().map(|claim| volume_name(claim).to_owned()).collect()
    });
    let c = controller.clone();
    ctx.subscribe(&controller.volumes, move |delta| c.volume_changed(delta));
    controller.volumes.synced().await;
    let c = controller.clone();
    // An unbound claim may wait for its class, or for a default one.
    ctx.subscribe(&controller.classes, move |_| c.enqueue_claims_of(""));
    controller.classes.synced().await;
    let c = controller.clone();
    ctx.subscribe(&controller.claims, move |delta| c.claim_changed(delta));
    controller.claims.synced().await;
    let c = controller.clone();
    ctx.subscribe(&controller.pods, move |delta| c.pod_changed(delta));
    controller.pods.synced().await;
    let c = controller.clone();
    let renewing = ctx.shutdown.run_until_cancelled(async move {
        loop {
            tokio::time::sleep(event_renewal).await;
            for claim in c.claims.list(None) {
                c.enqueue_if_pending(claim.key());
            }
        }
    });
    let c = controller.clone();
    let recycling =
        run_workers(controller.recycle_queue.clone(), MAX_RECYCLER_PODS, ctx.scope(), move |name: String| {
            let controller = c.clone();
            async move { controller.recycle(&name).await }
        });
    // One worker: concurrent claims would compete for the same volume.
    let binding = run_workers(controller.queue.clone(), 1, ctx.scope(), move |key| {
        let controller = controller.clone();
        async move {
            let result = match key {
                Key::Claim(key) => {
                    controller.sync_claim(&key).await.inspect_err(|_| controller.operations.failed(&key))
                }
                Key::Volume(name) => controller.sync_volume(&name).await,
            };
            result.map(|()| None)
        }
    });
    tokio::join!(binding, recycling, renewing);
    Ok(())
}

impl Controller {
    fn enqueue_claims_of(&self, volume: &str) {
        for claim in self.claims.by_index(BINDING_INDEX, volume) {
            self.queue.add(Key::Claim(claim.key()));
        }
    }

    fn enqueue_if_pending(&self, key: String) {
        if self.claims.get_key_typed(&key).is_some_and(|claim| claim_phase(&claim) == "Pending") {
            self.queue.add(Key::Claim(key));
        }
    }

    /// A claim that waits for its first consumer reports which pod that is.
    fn pod_changed(&self, delta: &Delta) {
        let Delta::Added(pod) = delta else { return };
        if pod.attributes.field("spec.nodeName").is_none_or(str::is_empty) && pods::has_claims(pod) {
            for claim in self.pods.decode(pod).iter().flat_map(pods::claims_of) {
                self.enqueue_if_pending(format!("{}/{claim}", pod.namespace()));
            }
        }
    }

    fn volume_changed(&self, delta: &Delta) {
        let (name, deleted) = (delta.object().name(), matches!(delta, Delta::Deleted(_)));
        let Some(volume) = self.volumes.decode(delta.object()) else { return };
        collector::count_volume(self.ctx.families(), &volume, if deleted { -1.0 } else { 1.0 });
        if let Some(old) = delta.old().and_then(|old| self.volumes.decode(old)) {
            collector::count_volume(self.ctx.families(), &old, -1.0);
        }
        let claim = claim_key(&volume);
        if deleted || claim.is_some() {
            self.free.lock().remove(name);
        } else {
            self.free.lock().insert(name.to_owned(), Arc::new(volume));
            self.enqueue_claims_of("");
        }
        if let Some(claim) = claim {
            self.queue.add(Key::Claim(claim));
        }
        self.enqueue_claims_of(name);
        self.queue.add(Key::Volume(name.to_owned()));
    }

    fn claim_changed(&self, delta: &Delta) {
        let change = if matches!(delta, Delta::Deleted(_)) { -1.0 } else { 1.0 };
        for (claim, change) in [(Some(delta.object()), change), (delta.old(), -1.0)] {
            if let Some(claim) = claim.and_then(|claim| self.claims.decode(claim)) {
                collector::count_claim(self.ctx.families(), &claim, change);
            }
        }
        self.queue.add(Key::Claim(delta.key()));
        for volume in self.volumes.by_index(BINDING_INDEX, &delta.key()) {
            self.queue.add(Key::Volume(volume.name().to_owned()));
        }
    }

    /// The unfinished pods that use a claim.
    fn pods_using(&self, namespace: &str, claim: &str) -> Vec<Pod> {
        let uses = |pod: &Pod| pods::claims_of(pod).iter().any(|name| name == claim);
        let decoded = pods::that_may_claim(&self.pods, namespace, claim).into_iter();
        decoded.filter(|pod| uses(pod) && !pods::is_terminal(pod)).collect()
    }
}
