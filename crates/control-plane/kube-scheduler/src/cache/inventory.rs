//! The cache of devices, classes and claims, including assumed allocations that the API does not show yet.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use apimachinery::object::{Encoded, object_key};
use apimachinery::pod_resources::{
    CLASS_RESOURCE_PREFIX as CLASS_PREFIX, EXTENDED_CLAIM_ANNOTATION as ANNOTATION,
};
use apimachinery::quantity::Quantity;
use expression::devices::{InvalidSelector, Selector};
use k8s_openapi::api::resource::v1::{
    AllocationResult, DeviceClass, DeviceTaint, DeviceTaintRule, ResourceClaim, ResourceSlice,
};
use parking_lot::Mutex;
use pod_rules::device_taints;

/// The size of the compiled selector cache; more are not expected to be in use at once.
const SELECTORS_MAX: usize = 1024;

/// Driver and name of a pool.
pub type PoolId = (Arc<str>, Arc<str>);
/// Driver, pool and name of a device.
pub type DeviceId = (Arc<str>, Arc<str>, Arc<str>);
pub type Amounts = BTreeMap<String, Quantity>;

/// A class with its selectors.
#[derive(Debug)]
pub struct Class {
    pub object: DeviceClass,
}

impl Class {
    pub fn name(&self) -> &str {
        self.object.metadata.name.as_deref().unwrap_or_default()
    }
}

/// The allocated devices, updated on every allocation and deallocation.
#[derive(Debug, Default, PartialEq)]
pub struct InUse {
    /// Exclusively allocated devices, with a reference count: an old allocation may briefly be cached together with its successor.
    taken: HashMap<DeviceId, usize>,
    /// For each shared device: the number of shares, and their consumed capacity.
    shared: HashMap<DeviceId, (usize, Amounts)>,
}

impl InUse {
    pub fn contains(&self, device: &DeviceId) -> bool {
        self.is_taken(device) || self.shared.contains_key(device)
    }

    /// Whether the device is allocated exclusively.
    pub fn is_taken(&self, device: &DeviceId) -> bool {
        self.taken.contains_key(device)
    }

    /// The consumed capacity of a shared device.
    pub fn shares(&self, device: &DeviceId) -> Option<&Amounts> {
        self.shared.get(device).map(|(_, amounts)| amounts)
    }

    fn count(&mut self, allocation: &AllocationResult, made: bool) {
        for result in allocation.devices.iter().flat_map(|d| d.results.iter().flatten()) {
            // Admin access does not consume the device.
            if result.admin_access == Some(true) {
                continue;
            }
            let id = (&*result.driver, &*result.pool, &*result.device);
            let id: DeviceId = (id.0.into(), id.1.into(), id.2.into());
            let change = |claims: &mut usize| {
                *claims = if made { *claims + 1 } else { claims.saturating_sub(1) };
                *claims == 0
            };
            if result.share_id.is_none() {
                if change(self.taken.entry(id.clone()).or_default()) {
                    self.taken.remove(&id);
                }
                continue;
            }
            let (claims, held) = self.shared.entry(id.clone()).or_default();
            for (name, amount) in result.consumed_capacity.iter().flatten() {
                let amount = Quantity::parse(&amount.0).unwrap_or_default();
                let sum = held.entry(name.clone()).or_default();
                *sum = if made { *sum + amount } else { *sum - amount };
            }
            if change(claims) {
                self.shared.remove(&id);
            }
        }
    }
}

/// The UID of the pod that owns an extended resource claim.
fn pod_of_extended(claim: &ResourceClaim) -> Option<&str> {
    let meta = &claim.metadata;
    meta.annotations.as_ref()?.get(ANNOTATION).filter(|value| *value == "true")?;
    let owner = meta.owner_references.iter().flatten().find(|owner| owner.controller == Some(true))?;
    Some(&owner.uid)
}

fn version(claim: &ResourceClaim) -> u64 {
    claim.metadata.resource_version.as_deref().and_then(|version| version.parse().ok()).unwrap_or(0)
}

/// An allocation that is being written.
#[derive(Debug)]
struct Pending {
    allocation: Arc<AllocationResult>,
    /// The group whose pods may use it already, by namespace and name.
    group: Option<String>,
    /// The number of pods that use it.
    users: usize,
}

type Selectors = HashMap<String, Arc<Result<Selector, InvalidSelector>>>;

#[derive(Debug, Default)]
pub struct Inventory {
    classes: HashMap<String, Arc<Class>>,
    /// Slices by name, in their pool.
    pools: BTreeMap<PoolId, BTreeMap<String, Arc<ResourceSlice>>>,
    pool_of: HashMap<String, PoolId>,
    /// Pools with a node-local slice, by node.
    on_node: HashMap<String, BTreeSet<PoolId>>,
    /// Pools with a slice that several nodes can reach.
    reachable: BTreeSet<PoolId>,
    /// By name.
    taint_rules: BTreeMap<String, DeviceTaintRule>,
    claims: HashMap<String, Arc<ResourceClaim>>,
    /// Keys of extended resource claims, by pod UID.
    extended: HashMap<String, String>,
    /// By the claim's uid.
    pending: HashMap<String, Pending>,
    in_use: InUse,
    selectors: Mutex<Selectors>,
    /// The newest resource version of a claim that the informer has delivered.
    informed_version: u64,
    /// The time of the current scheduling attempt, by which binding conditions time out.
    pub(crate) now: jiff::Timestamp,
}

impl Inventory {
    pub fn class(&self, name: &str) -> Option<&Arc<Class>> {
        self.classes.get(name)
    }

    /// The class that offers an extended resource; the newest where several name the same one.
    pub fn class_offering(&self, resource: &str) -> Option<&Arc<Class>> {
        if let Some(name) = resource.strip_prefix(CLASS_PREFIX) {
            return self.classes.get(name);
        }
        let offering = self.classes.values().filter(|class| {
            class.object.spec.as_ref().and_then(|spec| spec.extended_resource_name.as_deref())
                == Some(resource)
        });
        let created = |class: &Class| class.object.metadata.creation_timestamp.as_ref().map(|time| time.0);
        offering.max_by(|a, b| created(a).cmp(&created(b)).then_with(|| b.name().cmp(a.name())))
    }

    /// A pod's extended resource claim.
    pub fn extended_claim(&self, pod: &str) -> Option<&Arc<ResourceClaim>> {
        self.claims.get(self.extended.get(pod)?)
    }

    pub fn claim(&self, namespace: &str, name: &str) -> Option<&Arc<ResourceClaim>> {
        self.claims.get(&object_key(namespace, name))
    }

    pub fn is_pending(&self, claim: &ResourceClaim) -> bool {
        claim.metadata.uid.as_ref().is_some_and(|uid| self.pending.contains_key(uid))
    }

    /// The claim's in-flight allocation, if it is for a pod of this group.
    pub fn pending_in_group(&self, claim: &ResourceClaim, group: &str) -> Option<&Arc<AllocationResult>> {
        let pending = self.pending.get(claim.metadata.uid.as_ref()?)?;
        (pending.group.as_deref() == Some(group)).then_some(&pending.allocation)
    }

    /// The pools that may have devices for a node.
    pub fn pools_for(&self, node: &str) -> BTreeSet<&PoolId> {
        self.on_node.get(node).into_iter().flatten().chain(&self.reachable).collect()
    }

    pub fn slices(&self, pool: &PoolId) -> impl Iterator<Item = &Arc<ResourceSlice>> {
        self.pools.get(pool).into_iter().flat_map(BTreeMap::values)
    }

    /// The taints that DeviceTaintRules apply to a device.
    pub fn taints_from_rules<'a>(&'a self, device: &'a DeviceId) -> impl Iterator<Item = &'a DeviceTaint> {
        let (driver, pool, name) = device;
        let selecting =
            self.taint_rules.values().filter(|rule| device_taints::selects(rule, driver, pool, name));
        selecting.map(|rule| &rule.spec.taint)
    }

    pub fn in_use(&self) -> &InUse {
        &self.in_use
    }

    /// Accounts for the allocation in a claim's status, unless another one is in flight.
    fn count(&mut self, claim: &ResourceClaim, made: bool) {
        if self.is_pending(claim) {
            return;
        }
        if let Some(allocation) = claim.status.as_ref().and_then(|s| s.allocation.as_ref()) {
            self.in_use.count(allocation, made);
        }
    }

    /// The cached claim, unless it has been replaced.
    pub(crate) fn known(&self, claim: &ResourceClaim) -> Option<Arc<ResourceClaim>> {
        let meta = &claim.metadata;
        let known = self.claim(meta.namespace.as_deref()?, meta.name.as_deref()?)?;
        (known.metadata.uid == meta.uid).then(|| known.clone())
    }

    /// A selector, compiled the first time it is needed.
    pub fn selector(&self, source: &str) -> Arc<Result<Selector, InvalidSelector>> {
        let mut known = self.selectors.lock();
        if let Some(selector) = known.get(source) {
            return selector.clone();
        }
        if known.len() >= SELECTORS_MAX {
            known.clear();
        }
        let selector = Arc::new(Selector::compile(source));
        known.insert(source.to_owned(), selector.clone());
        selector
    }

    /// Assumes an allocation until it is written or abandoned.
    pub fn assume(&mut self, claim: &ResourceClaim, allocation: &AllocationResult) {
        self.assume_in_group(claim, allocation, None);
    }

    /// As [`Inventory::assume`], for a pod whose group may use the claim meanwhile.
    pub fn assume_in_group(
        &mut self,
        claim: &ResourceClaim,
        allocation: &AllocationResult,
        group: Option<String>,
    ) {
        let uid = claim.metadata.uid.clone().unwrap_or_default();
        if let Some(pending) = self.pending.get_mut(&uid).filter(|p| group.is_some() && p.group == group) {
            pending.users += 1;
            return;
        }
        self.settle(claim);
        if let Some(known) = self.known(claim) {
            self.count(&known, false);
        }
        self.in_use.count(allocation, true);
        self.pending.insert(uid, Pending { allocation: Arc::new(allocation.clone()), group, users: 1 });
    }

    /// Called when one user of an assumed allocation has written or abandoned it.
    pub fn settle(&mut self, claim: &ResourceClaim) {
        let uid = claim.metadata.uid.as_deref().unwrap_or_default();
        if let Some(pending) = self.pending.get_mut(uid).filter(|pending| pending.users > 1) {
            pending.users -= 1;
            return;
        }
        let Some(written) = self.pending.remove(uid) else { return };
        self.in_use.count(&written.allocation, false);
        if let Some(known) = self.known(claim) {
            self.count(&known, true);
        }
    }

    pub fn set_class(&mut self, object: &Encoded) -> Result<(), serde_json::Error> {
        self.put_class(apimachinery::object::read(&object.body)?);
        Ok(())
    }

    pub fn put_class(&mut self, class: DeviceClass) {
        let name = class.metadata.name.clone().unwrap_or_default();
        self.classes.insert(name, Arc::new(Class { object: class }));
    }

    pub fn remove_class(&mut self, name: &str) {
        self.classes.remove(name);
    }

    pub fn set_claim(&mut self, object: &Encoded) -> Result<(), serde_json::Error> {
        let mut claim: ResourceClaim = apimachinery::object::read(&object.body)?;
        claim.metadata.resource_version = Some(object.resource_version.to_string());
        self.informed_version = self.informed_version.max(object.resource_version);
        self.keep(claim);
        Ok(())
    }

    /// Caches the response to a write, unless the informer has already shown the claim's deletion.
    pub(crate) fn keep_written(&mut self, claim: ResourceClaim) {
        if self.known(&claim).is_some() || version(&claim) > self.informed_version {
            self.keep(claim);
        }
    }

    /// Caches a claim unless a newer version is already cached.
    pub fn keep(&mut self, claim: ResourceClaim) {
        let meta = &claim.metadata;
        let key = object_key(
            meta.namespace.as_deref().unwrap_or_default(),
            meta.name.as_deref().unwrap_or_default(),
        );
        let known = self.claims.get(&key);
        if known.is_none_or(|known| known.metadata.uid != meta.uid || version(known) <= version(&claim)) {
            if let Some(pod) = pod_of_extended(&claim) {
                self.extended.insert(pod.to_owned(), key.clone());
            }
            self.count(&claim, true);
            if let Some(old) = self.claims.insert(key, Arc::new(claim)) {
                self.count(&old, false);
            }
        }
    }

    pub fn remove_claim(&mut self, key: &str) {
        let removed = self.claims.remove(key);
        if let Some(claim) = &removed {
            self.count(claim, false);
        }
        if let Some(pod) = removed.as_deref().and_then(pod_of_extended)
            && self.extended.get(pod).is_some_and(|other| other == key)
        {
            self.extended.remove(pod);
        }
    }

    pub fn set_taint_rule(&mut self, object: &Encoded) -> Result<(), serde_json::Error> {
        let client::AnyVersion::<DeviceTaintRule>(rule) = apimachinery::object::read(&object.body)?;
        self.taint_rules.insert(object.name().to_owned(), rule);
        Ok(())
    }

    pub fn remove_taint_rule(&mut self, name: &str) {
        self.taint_rules.remove(name);
    }

    pub fn set_slice(&mut self, object: &Encoded) -> Result<(), serde_json::Error> {
        let slice: ResourceSlice = apimachinery::object::read(&object.body)?;
        self.remove_slice(object.name());
        self.put_slice(object.name(), slice);
        Ok(())
    }

    pub fn put_slice(&mut self, name: &str, slice: ResourceSlice) {
        let pool: PoolId = (slice.spec.driver.as_str().into(), slice.spec.pool.name.as_str().into());
        self.pool_of.insert(name.to_owned(), pool.clone());
        self.pools.entry(pool.clone()).or_default().insert(name.to_owned(), Arc::new(slice));
        self.index(&pool);
    }

    pub fn remove_slice(&mut self, name: &str) {
        let Some(pool) = self.pool_of.remove(name) else { return };
        let slices = self.pools.get_mut(&pool);
        let removed = slices.and_then(|slices| slices.remove(name));
        if let Some(node) = removed.as_ref().and_then(|slice| slice.spec.node_name.as_ref())
            && let Some(pools) = self.on_node.get_mut(node)
        {
            pools.remove(&pool);
        }
        if self.pools.get(&pool).is_some_and(BTreeMap::is_empty) {
            self.pools.remove(&pool);
        }
        self.index(&pool);
    }

    /// Indexes a pool by the nodes of its slices.
    fn index(&mut self, pool: &PoolId) {
        self.reachable.remove(pool);
        for slice in self.pools.get(pool).into_iter().flat_map(BTreeMap::values) {
            match slice.spec.node_name.as_deref().filter(|name| !name.is_empty()) {
                Some(node) => drop(self.on_node.entry(node.to_owned()).or_default().insert(pool.clone())),
                None => drop(self.reachable.insert(pool.clone())),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn allocation(devices: &[(&str, Option<&str>)]) -> AllocationResult {
        let results = devices.iter().map(|(device, share)| {
            serde_json::json!({"driver": "d", "pool": "p", "device": device, "request": "r", "shareID": share,
                "consumedCapacity": share.map(|_| serde_json::json!({"memory": "2Gi"}))})
        });
        apimachinery::object::typed(&serde_json::json!({"devices": {"results": results.collect::<Vec<_>>()}}))
            .unwrap()
    }

    fn allocated(name: &str, version: u32, allocation: Option<&AllocationResult>) -> ResourceClaim {
        apimachinery::object::typed(&serde_json::json!({
            "metadata": {"name": name, "namespace": "a", "uid": name, "resourceVersion": version.to_string()},
            "spec": {}, "status": {"allocation": allocation},
        }))
        .unwrap()
    }

    /// Recomputes the whole inventory.
    fn counted(inventory: &Inventory) -> InUse {
        let mut all = InUse::default();
        for claim in inventory.claims.values().filter(|claim| !inventory.is_pending(claim)) {
            if let Some(allocation) = claim.status.as_ref().and_then(|s| s.allocation.as_ref()) {
                all.count(allocation, true);
            }
        }
        inventory.pending.values().for_each(|pending| all.count(&pending.allocation, true));
        all
    }

    #[test]
    fn what_is_in_use_follows_every_change() {
        let (one, two) =
            (allocation(&[("x", None), ("y", Some("s1"))]), allocation(&[("x", None), ("y", Some("s2"))]));
        let mut inventory = Inventory::default();
        let steps: [(&str, &dyn Fn(&mut Inventory)); 9] = [
            ("a claim appears", &|i| i.keep(allocated("c", 1, None))),
            ("it is being allocated", &|i| i.assume(&allocated("c", 1, None), &one)),
            ("again", &|i| i.assume(&allocated("c", 1, None), &two)),
            ("the API shows it", &|i| i.keep(allocated("c", 2, Some(&two)))),
            ("it is written", &|i| i.settle(&allocated("c", 1, None))),
            ("another shares a device", &|i| {
                i.keep(allocated("e", 3, Some(&allocation(&[("y", Some("s3"))]))))
            }),
            ("an older state comes late", &|i| i.keep(allocated("c", 1, None))),
            ("the first is given up", &|i| i.keep(allocated("c", 4, None))),
            ("the other is deleted", &|i| i.remove_claim("a/e")),
        ];
        let id = |device: &str| -> DeviceId { ("d".into(), "p".into(), device.into()) };
        for (n, (step, change)) in steps.iter().enumerate() {
            change(&mut inventory);
            assert_eq!(*inventory.in_use(), counted(&inventory), "{step}");
            assert_eq!(inventory.in_use().is_taken(&id("x")), (1..7).contains(&n), "{step}");
            assert_eq!(inventory.in_use().contains(&id("y")), (1..8).contains(&n), "{step}");
        }
        assert_eq!(*inventory.in_use(), InUse::default());
    }

    #[test]
    fn a_pod_finds_the_claim_of_its_extended_resources() {
        let claim = |name: &str, pod: &str, made_here: bool| -> ResourceClaim {
            apimachinery::object::typed(&serde_json::json!({
                "metadata": {"name": name, "namespace": "a", "uid": name, "resourceVersion": "1",
                    "annotations": {ANNOTATION: made_here.to_string()},
                    "ownerReferences": [{"apiVersion": "v1", "kind": "Pod", "name": pod, "uid": pod, "controller": true}]},
                "spec": {},
            }))
            .unwrap()
        };
        let mut inventory = Inventory::default();
        for claim in [claim("x", "p", true), claim("y", "q", false), claim("z", "p", true)] {
            inventory.keep(claim);
        }
        let found = |inventory: &Inventory, pod: &str| {
            inventory.extended_claim(pod).and_then(|claim| claim.metadata.name.clone())
        };
        assert_eq!((found(&inventory, "p").as_deref(), found(&inventory, "q")), (Some("z"), None));
        // The new claim has replaced the old one.
        inventory.remove_claim("a/x");
        assert_eq!(found(&inventory, "p").as_deref(), Some("z"));
        inventory.remove_claim("a/z");
        assert_eq!(found(&inventory, "p"), None);
    }
}
