//! device-taint-eviction-controller: deletes pods that use a device with a NoExecute taint which their claim does not
//! tolerate, or not any longer. Taints come from drivers, in their slices, and from DeviceTaintRules.

mod rule_status;
mod taints;

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use apimachinery::object::Encoded;
use client::{
    AnyVersion, Delta, EventRecorder, Informer, JsonApi, Selection, WorkQueue, reference, unless_absent,
};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ObjectReference, Pod};
use k8s_openapi::api::resource::v1::{
    DeviceRequestAllocationResult, DeviceTaintRule, ResourceClaim, ResourceClaimConsumerReference,
    ResourceSlice,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use parking_lot::Mutex;
use pod_rules::{claims, device_taints};
use serde_json::json;

use crate::Context;
use crate::support::errors::IgnoreNotFound;
use crate::support::evictions::Evictions;
use crate::support::workers::run_workers;
use crate::support::{deletion, pods};
use rule_status::Counts;
use taints::{Eviction, results};

/// Slices, and claims with devices, by driver and pool.
const POOL_INDEX: &str = "device-pools";

const NAME: &str = "device-taint-eviction-controller";

/// The shortest time between two reports on the same rule.
const REPORT_EVERY: Duration = Duration::from_secs(10);
/// How often a claim whose eviction is due is checked for pods that have been bound since.
const RECHECK_EVERY: Duration = Duration::from_secs(5);

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Work {
    /// Evict from the devices of a claim.
    Claim(String),
    /// Update a rule's status.
    Rule(String),
}

struct Controller {
    ctx: Context,
    queue: WorkQueue<Work>,
    slices: Informer<ResourceSlice>,
    claims: Informer<ResourceClaim>,
    pods: Informer<Pod>,
    /// `None` if the API server does not serve them.
    rules: Option<Informer<AnyVersion<DeviceTaintRule>>>,
    /// The pods that were evicted because of each rule; both by uid.
    evicted: Mutex<HashMap<String, HashSet<String>>>,
    /// The pods that will be evicted from the devices of each claim unless something changes, by uid.
    scheduled: Mutex<HashMap<String, HashMap<String, ObjectReference>>>,
    recorder: EventRecorder,
    evictions: Evictions,
}

fn pool(driver: &str, name: &str) -> String {
    format!("{driver}/{name}")
}

fn pool_of_slice(slice: &Encoded) -> Vec<String> {
    let slice = slice.decode::<ResourceSlice>().ok();
    slice.map(|s| pool(&s.spec.driver, &s.spec.pool.name)).into_iter().collect()
}

fn pools_of_claim(claim: &Encoded) -> Vec<String> {
    let Ok(claim) = claim.decode::<ResourceClaim>() else { return Vec::new() };
    let mut pools: Vec<String> = results(&claim).iter().map(|r| pool(&r.driver, &r.pool)).collect();
    pools.dedup();
    pools
}

pub(crate) async fn run(ctx: Context) -> anyhow::Result<()> {
    let workers = ctx.workers("concurrent-device-taint-eviction-syncs");
    let served = ctx.client.stable_or::<DeviceTaintRule>("v1beta2").await;
    let controller = Arc::new(Controller {
        queue: ctx.queue("device_taint_eviction"),
        slices: ctx.client.informer(),
        claims: ctx.client.informer(),
        pods: ctx.client.informer(),
        rules: served.map(|rules| Informer::new(ctx.client.raw_informer(rules, Selection::all()))),
        evicted: Mutex::default(),
        scheduled: Mutex::default(),
        recorder: ctx.client.recorder(NAME, ""),
        evictions: Evictions::by_device_taints(ctx.families()),
        ctx: ctx.clone(),
    });
    controller.slices.add_index(POOL_INDEX, pool_of_slice);
    controller.claims.add_index(POOL_INDEX, pools_of_claim);
    controller.pods.synced().await;
    if let Some(rules) = &controller.rules {
        let c = controller.clone();
        ctx.subscribe(rules, move |delta| c.rule_changed(delta));
        rules.synced().await;
    }
    let queue = controller.queue.clone();
    let q = queue.clone();
    ctx.subscribe(&controller.claims, move |delta| q.add(Work::Claim(delta.key())));
    controller.claims.synced().await;
    let (q, claims) = (queue.clone(), controller.claims.clone());
    ctx.subscribe(&controller.slices, move |delta| {
        for pool in pool_of_slice(delta.object()) {
            claims.by_index(POOL_INDEX, &pool).iter().for_each(|claim| q.add(Work::Claim(claim.key())));
        }
    });
    controller.slices.synced().await;
    run_workers(queue, workers, controller.ctx.scope(), move |work| {
        let controller = controller.clone();
        async move {
            match work {
                Work::Claim(key) => controller.sync_claim(&key).await,
                Work::Rule(name) => controller.sync_rule(&name).await,
            }
        }
    })
    .await;
    Ok(())
}

/// Whether a pod uses the claim for which this is an entry in `reservedFor`.
fn uses(pod: &Pod, claim: &ResourceClaim, consumer: &ResourceClaimConsumerReference) -> bool {
    let name = claim.metadata.name.as_deref().unwrap_or_default();
    match claims::is_group(consumer) {
        true => claims::group_of(pod) == Some(&consumer.name) && claims::names(pod).contains(&name),
        false => pods::uid(pod) == consumer.uid,
    }
}

impl Controller {
    fn rule_changed(&self, delta: &Delta) {
        let rule = delta.object();
        if let Delta::Deleted(_) = delta {
            self.evicted.lock().remove(rule.uid());
        } else {
            let generation = |rule: &Arc<Encoded>| {
                rule.decode::<AnyVersion<DeviceTaintRule>>().ok()?.0.metadata.generation
            };
            if delta.old().is_some_and(|old| old.uid() == rule.uid() && generation(old) == generation(rule)) {
                // Only the status changed, and this controller writes it.
                return;
            }
            self.queue.add(Work::Rule(rule.name().to_owned()));
        }
        self.claims.raw().list(None).iter().for_each(|claim| self.queue.add(Work::Claim(claim.key())));
    }

    fn rules(&self) -> Vec<Arc<DeviceTaintRule>> {
        let rules = self.rules.iter().flat_map(|rules| rules.list_typed(None));
        rules.map(|rule| Arc::new(rule.0)).collect()
    }

    fn eviction(&self, claim: &ResourceClaim, rules: &[Arc<DeviceTaintRule>]) -> Option<Eviction> {
        let slices = |driver: &str, name: &str| self.slices.by_index_typed(POOL_INDEX, &pool(driver, name));
        taints::eviction(claim, |result| slices(&result.driver, &result.pool), rules)
    }

    /// The pods on nodes that use a claim.
    fn users(&self, claim: &ResourceClaim) -> Vec<(Arc<Encoded>, Pod)> {
        let namespace = claim.metadata.namespace.as_deref().unwrap_or_default();
        let mut users = Vec::new();
        for consumer in claims::reserved_for(claim) {
            let objects = match claims::is_group(consumer) {
                true => self.pods.list(Some(namespace)),
                false => self.pods.get(namespace, &consumer.name).into_iter().collect(),
            };
            users.extend(objects.into_iter().filter_map(|object| {
                let pod = self.pods.decode(&object).filter(|pod| uses(pod, claim, consumer))?;
                (pods::is_active(&pod) && !pods::node_name(&pod).is_empty()).then_some((object, pod))
            }));
        }
        users
    }

    async fn sync_claim(&self, key: &str) -> anyhow::Result<Option<Duration>> {
        let rules = self.rules();
        let claim = self.claims.get_key_typed(key);
        let Some((claim, eviction)) = claim.and_then(|claim| {
            let eviction = self.eviction(&claim, &rules)?;
            Some((claim, eviction))
        }) else {
            self.cancel(key);
            return Ok(None);
        };
        let users = self.users(&claim);
        let causes = rules.iter().filter(|rule| {
            !users.is_empty() && rule.metadata.uid.as_ref().is_some_and(|uid| eviction.rules.contains(uid))
        });
        for rule in causes {
            self.queue.add_after(Work::Rule(rule.metadata.name.clone().unwrap_or_default()), REPORT_EVERY);
        }
        let left = Duration::try_from(eviction.at.duration_since(self.ctx.clock.now())).unwrap_or_default();
        if !left.is_zero() {
            let pods = users.iter().map(|(object, pod)| (object.uid().to_owned(), reference(pod)));
            self.scheduled.lock().insert(key.to_owned(), pods.collect());
            return Ok(Some(left));
        }
        self.scheduled.lock().remove(key);
        let mut result = Ok(());
        for (object, pod) in &users {
            // A pod that cannot be deleted does not keep the others.
            if let Err(error) = self.evict(object, pod, eviction.at).await {
                result = Err(error);
                continue;
            }
            let mut evicted = self.evicted.lock();
            for rule in &eviction.rules {
                evicted.entry(rule.clone()).or_default().insert(object.uid().to_owned());
            }
        }
        result?;
        // A claim is reserved before its pod is bound, and the binding causes no sync.
        Ok((!claims::reserved_for(&claim).is_empty()).then_some(RECHECK_EVERY))
    }

    /// Cancels scheduled evictions for a claim.
    fn cancel(&self, claim: &str) {
        let mut scheduled = self.scheduled.lock();
        for (uid, pod) in scheduled.remove(claim).into_iter().flatten() {
            let (namespace, name) =
                (pod.namespace.as_deref().unwrap_or_default(), pod.name.as_deref().unwrap_or_default());
            let stays =
                self.pods.get(namespace, name).is_some_and(|p| p.uid() == uid && !p.attributes.deleting);
            if stays && !scheduled.values().any(|pods| pods.contains_key(&uid)) {
                self.recorder.normal(&pod, "DeviceTaintManagerEviction", "Cancelling deletion");
            }
        }
    }

    /// Deletes a pod whose eviction is due.
    async fn evict(&self, object: &Encoded, pod: &Pod, at: Timestamp) -> anyhow::Result<()> {
        self.recorder.normal(&reference(pod), "DeviceTaintManagerEviction", "Marking for deletion");
        let condition = (
            "DisruptionTarget",
            "True",
            "DeletionByDeviceTaintManager",
            "Device Taint manager: deleting due to NoExecute taint",
        );
        pods::patch_condition(&self.ctx, object, json!({}), condition).await?;
        let delete = deletion::of_uid(Some(object.uid()));
        let api = self.ctx.client.namespaced::<Pod>(object.namespace());
        if api.delete(object.name(), &delete).await.ignore_not_found()?.is_some() {
            let delay = self.ctx.clock.now().duration_since(at);
            self.evictions.deleted(Duration::try_from(delay).unwrap_or_default());
        }
        Ok(())
    }

    async fn sync_rule(&self, name: &str) -> anyhow::Result<Option<Duration>> {
        let Some(rules) = &self.rules else { return Ok(None) };
        let Some(AnyVersion(rule)) = rules.get_typed("", name) else {
            return Ok(None);
        };
        let now = self.ctx.clock.now();
        let conditions = rule.status.as_ref().and_then(|status| status.conditions.as_deref());
        let before = conditions.unwrap_or_default().iter().find(|c| c.type_ == rule_status::CONDITION);
        if let Some(before) = before.filter(|c| c.observed_generation == rule.metadata.generation) {
            let since =
                Duration::try_from(now.duration_since(before.last_transition_time.0)).unwrap_or_default();
            if since < REPORT_EVERY {
                return Ok(Some(REPORT_EVERY - since));
            }
        }
        let condition = rule_status::condition(&rule, self.count(&rule), now);
        let same = |before: &Condition| {
            Condition { last_transition_time: before.last_transition_time.clone(), ..condition.clone() }
                == *before
        };
        if before.is_some_and(same) {
            return Ok(None);
        }
        let patch = json!({
            "apiVersion": rules.resource().api_version(),
            "kind": "DeviceTaintRule",
            "metadata": {"name": name, "uid": rule.metadata.uid},
            "status": {"conditions": [condition]},
        });
        let path =
            format!("{}/status?fieldManager={NAME}&force=true", rules.resource().object_path(None, name)?);
        unless_absent(JsonApi::new(self.ctx.client.kube()).apply(&path, &patch).await)?;
        Ok(None)
    }

    /// Counts the evictions that a rule causes, or would cause with NoExecute.
    fn count(&self, rule: &DeviceTaintRule) -> Counts {
        let uid = rule.metadata.uid.clone().unwrap_or_default();
        let evicted = self.evicted.lock().get(&uid).map_or(0, HashSet::len);
        let mut counts = Counts { evicted, ..Counts::default() };
        let trial = rule.spec.taint.effect == "None";
        if !trial && rule.spec.taint.effect != "NoExecute" {
            return counts;
        }
        let mut evicting = rule.clone();
        evicting.spec.taint.effect = "NoExecute".into();
        let evicting = [Arc::new(evicting)];
        let (mut pods, mut namespaces) = (BTreeSet::new(), BTreeSet::new());
        for claim in self.claims.list_typed(None) {
            let is_selected = |r: &&DeviceRequestAllocationResult| {
                device_taints::selects(rule, &r.driver, &r.pool, &r.device)
            };
            counts.allocated += results(&claim).iter().filter(is_selected).count();
            if taints::eviction(&claim, |_| Vec::new(), &evicting).is_some() {
                for (pod, _) in self.users(&claim) {
                    namespaces.insert(pod.namespace().to_owned());
                    pods.insert(pod.uid().to_owned());
                }
            }
        }
        (counts.pods, counts.namespaces) = (pods.len(), namespaces.len());
        if trial {
            counts.published = self.published(rule);
        }
        counts
    }

    /// How many devices a rule selects among those that drivers offer.
    fn published(&self, rule: &DeviceTaintRule) -> usize {
        let mut pools: HashMap<String, Vec<ResourceSlice>> = HashMap::new();
        for slice in self.slices.list_typed(None) {
            pools.entry(pool(&slice.spec.driver, &slice.spec.pool.name)).or_default().push(slice);
        }
        let slices = pools.into_values().flat_map(taints::newest);
        let selected = slices.map(|slice| {
            let (spec, pool) = (&slice.spec, &slice.spec.pool.name);
            let devices = spec.devices.iter().flatten();
            devices.filter(|device| device_taints::selects(rule, &spec.driver, pool, &device.name)).count()
        });
        selected.sum()
    }
}
