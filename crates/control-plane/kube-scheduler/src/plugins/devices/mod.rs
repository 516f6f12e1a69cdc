//! DynamicResources: selects nodes on which a pod's ResourceClaims are, or can be, allocated. Pure; the results are
//! written by `scheduler::device_binding`.

pub mod allocator;
mod capacity;
pub mod extended;
mod pools;
mod result;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::{ContainerExtendedResourceRequest, NodeSelector};
use k8s_openapi::api::resource::v1::{AllocationResult, ResourceClaim};
use pod_rules::claims::{self, ClaimOf};
use pod_rules::placement::{NodeView, term_matches};

pub use crate::cache::inventory;
use crate::cache::inventory::Inventory;
use crate::cache::node::Node;
use crate::groups;
use crate::plugins::Rejection;
use crate::pod::Pod;
use crate::profile::{Plugin, Profile};
use allocator::AllocationError;
use extended::Extended;

pub(crate) const NAME: &str = "DynamicResources";
/// The maximum number of subrequests; also the score of the first one.
const ALTERNATIVES_MAX: usize = 8;
/// Once an attempt has outlasted the timeout, each further node gets this fraction of it, because all other pods wait.
const AFTER_TIMEOUT_DIVISOR: u32 = 100;

/// The claims of a pod, resolved once per scheduling attempt.
#[derive(Clone, Debug)]
pub struct PodDevices {
    pub claims: Vec<Arc<ResourceClaim>>,
    /// In-flight allocations of these claims for other pods of the group, by claim UID.
    pending: HashMap<String, Arc<AllocationResult>>,
    extended: Option<Extended>,
    /// A claim whose devices have failed, or have not become ready in time.
    failed: Option<Arc<ResourceClaim>>,
    search_timeout: Duration,
    /// When the attempt began.
    began: Instant,
}

/// A pod's device allocations on a node.
#[derive(Clone, Debug, Default)]
pub struct Allocations {
    /// The pod's claims in order, each with its new allocation, if any. A claim without a name has yet to be created.
    pub claims: Vec<(Arc<ResourceClaim>, Option<AllocationResult>)>,
    /// Maps containers to the requests of the extended resource claim.
    pub extended: Vec<ContainerExtendedResourceRequest>,
}

impl Allocations {
    pub fn is_empty(&self) -> bool {
        self.claims.is_empty()
    }

    /// Subrequests score higher the earlier they are in their prioritized list.
    pub fn score(&self) -> i64 {
        let mut score = 0;
        for (claim, allocation) in &self.claims {
            let allocation =
                allocation.as_ref().or(claim.status.as_ref().and_then(|s| s.allocation.as_ref()));
            let results = || {
                let devices = allocation.and_then(|a| a.devices.as_ref());
                devices.into_iter().flat_map(|d| d.results.iter().flatten())
            };
            for request in allocator::spec(claim).iter().flat_map(|s| s.requests.iter().flatten()) {
                for (n, alternative) in request.first_available.iter().flatten().enumerate() {
                    let name = format!("{}/{}", request.name, alternative.name);
                    if results().any(|r| r.request == name) {
                        score += ALTERNATIVES_MAX.saturating_sub(n) as i64;
                    }
                }
            }
        }
        score
    }
}

fn refuse(reason: impl Into<std::borrow::Cow<'static, str>>) -> Rejection {
    Rejection::new(NAME, reason, false)
}

/// PreEnqueue: whether one of the pod's claims has yet to be created from its template.
pub(crate) fn awaits_generated_claim(profile: &Profile, pod: &Pod) -> bool {
    let is_awaited = |entry| claims::claim_of(entry, &pod.device_claim_statuses) == ClaimOf::NotThereYet;
    profile.filters(Plugin::DynamicResources) && pod.device_claims.iter().any(is_awaited)
}

/// PreFilter: resolves the pod's claims, and rejects the pod for problems that apply to every node.
pub fn of_pod(profile: &Profile, pod: &Pod, inventory: &Inventory) -> Result<Option<PodDevices>, Rejection> {
    let asks = !pod.device_claims.is_empty() || !pod.offered_by_classes.is_empty();
    if !asks || !profile.filters(Plugin::DynamicResources) {
        return Ok(None);
    }
    let (mut all, mut pending) = (Vec::new(), HashMap::new());
    let group = groups::key(pod).filter(|_| pod.member.is_some());
    let mut names = HashSet::new();
    for entry in &pod.device_claims {
        let (name, made_for_pod) = match claims::claim_of(entry, &pod.device_claim_statuses) {
            ClaimOf::Named { name, made_for_pod } => (name, made_for_pod),
            ClaimOf::NotNeeded => continue,
            ClaimOf::NotThereYet => {
                return Err(refuse(format!("pod {:?}: ResourceClaim not created yet", pod.key())));
            }
        };
        let Some(claim) = inventory.claim(&pod.namespace, name) else {
            return Err(refuse(format!("resourceclaim {name:?} not found")));
        };
        if claim.metadata.deletion_timestamp.is_some() {
            return Err(refuse(format!("resourceclaim {name:?} is being deleted")));
        }
        let mut owners = claim.metadata.owner_references.iter().flatten();
        if made_for_pod && !owners.any(|owner| claims::is_owner(owner, &pod.uid, pod.group.as_deref())) {
            return Err(refuse(format!(
                "ResourceClaim {}/{name} was not created for Pod {} (Pod is not owner)",
                pod.namespace,
                pod.key()
            )));
        }
        if !names.insert(name) {
            continue;
        }
        let shared = group.as_ref().and_then(|group| inventory.pending_in_group(claim, group));
        if let Some(allocation) = shared {
            pending.insert(claim.metadata.uid.clone().unwrap_or_default(), allocation.clone());
            all.push(Arc::new(with_allocation(claim, allocation)));
            continue;
        }
        if !claims::is_allocated(claim) {
            check(claim, pod, inventory)?;
        }
        all.push(claim.clone());
    }
    let extended = Extended::of_pod(pod, inventory);
    let failed =
        all.iter().find(|claim| has_failed(claim, profile.device_binding_timeout, inventory.now)).cloned();
    let search_timeout =
        if profile.device_search_timeout.is_zero() { Duration::MAX } else { profile.device_search_timeout };
    let devices =
        PodDevices { claims: all, pending, extended, failed, search_timeout, began: Instant::now() };
    Ok(Some(devices).filter(|d| !d.claims.is_empty() || d.extended.is_some()))
}

/// The claim with its assumed allocation. It has no resourceVersion, because it cannot be the base of an update.
fn with_allocation(claim: &ResourceClaim, allocation: &AllocationResult) -> ResourceClaim {
    let mut claim = claim.clone();
    claim.metadata.resource_version = None;
    claim.status.get_or_insert_default().allocation = Some(allocation.clone());
    claim
}

/// Whether a claim can be allocated now, regardless of the node.
fn check(claim: &ResourceClaim, pod: &Pod, inventory: &Inventory) -> Result<(), Rejection> {
    let name = claim.metadata.name.as_deref().unwrap_or_default();
    if inventory.is_pending(claim) {
        let text = format!("resource claim {}/{name} is in the process of being allocated", pod.namespace);
        return Err(refuse(text));
    }
    for request in allocator::spec(claim).iter().flat_map(|s| s.requests.iter().flatten()) {
        let exactly = request.exactly.iter().map(|r| (request.name.clone(), &r.device_class_name));
        let alternatives = request.first_available.iter().flatten();
        let alternatives =
            alternatives.map(|a| (format!("{}/{}", request.name, a.name), &a.device_class_name));
        for (request, class) in exactly.chain(alternatives) {
            if inventory.class(class).is_none() {
                return Err(refuse(format!("request {request}: device class {class} does not exist")));
            }
        }
    }
    Ok(())
}

/// The nodes that reach the devices of an allocated claim, unless all do.
fn node_selector(claim: &ResourceClaim) -> Option<&NodeSelector> {
    claim.status.as_ref()?.allocation.as_ref()?.node_selector.as_ref()
}

fn is_reachable(claim: &ResourceClaim, node: NodeView<'_>) -> bool {
    node_selector(claim).is_none_or(|s| s.node_selector_terms.iter().any(|term| term_matches(term, node)))
}

fn has_failed(claim: &ResourceClaim, timeout: Duration, now: jiff::Timestamp) -> bool {
    let allocated = claim.status.as_ref().and_then(|s| s.allocation.as_ref()?.allocation_timestamp.as_ref());
    match readiness(claim) {
        Readiness::Ready => false,
        Readiness::Waiting => {
            allocated.is_some_and(|at| at.0.checked_add(timeout).is_ok_and(|end| end < now))
        }
        Readiness::Failed(_) => true,
    }
}

/// The drivers' progress in preparing the devices of an allocated claim.
#[derive(Debug, PartialEq, Eq)]
pub enum Readiness {
    Ready,
    Waiting,
    Failed(String),
}

/// Evaluates the devices' binding conditions.
pub fn readiness(claim: &ResourceClaim) -> Readiness {
    let status = claim.status.as_ref();
    let allocation = status.and_then(|s| s.allocation.as_ref());
    let results = allocation.and_then(|a| a.devices.as_ref()).and_then(|d| d.results.as_deref());
    let mut outcome = Readiness::Ready;
    for result in results.unwrap_or_default() {
        let wanted = result.binding_conditions.as_deref().unwrap_or_default();
        if wanted.is_empty() {
            continue;
        }
        let mut devices = status.into_iter().flat_map(|s| s.devices.iter().flatten());
        let device = devices
            .find(|d| (&d.driver, &d.pool, &d.device) == (&result.driver, &result.pool, &result.device));
        let holds = |name: &String| {
            let conditions = device.and_then(|d| d.conditions.as_deref()).unwrap_or_default();
            conditions.iter().find(|c| c.type_ == *name && c.status == "True")
        };
        if let Some(failed) = result.binding_failure_conditions.iter().flatten().find_map(holds) {
            return Readiness::Failed(format!(
                "device binding failed: claim={}, reason={}, message={:?}",
                claim.metadata.name.as_deref().unwrap_or_default(),
                failed.reason,
                failed.message
            ));
        }
        if !wanted.iter().all(|name| holds(name).is_some()) {
            outcome = Readiness::Waiting;
        }
    }
    outcome
}

/// Allocates the pod's claims on a node, or returns why the node is not feasible.
pub fn allocate(inventory: &Inventory, devices: &PodDevices, node: &Node) -> Result<Allocations, Rejection> {
    let (allocated, open): (Vec<_>, Vec<_>) =
        devices.claims.iter().partition(|claim| claims::is_allocated(claim));
    if devices.failed.is_some() || !allocated.iter().all(|claim| is_reachable(claim, node.view())) {
        return Err(refuse(NOT_HERE));
    }
    if devices.extended.as_ref().is_some_and(|extended| extended.stale.is_some()) {
        return Err(refuse(STALE));
    }
    let extended = devices.extended.as_ref().and_then(|extended| extended.claim(node));
    let mut found = Vec::new();
    if !open.is_empty() || extended.is_some() {
        let open = open.iter().map(|claim| &***claim);
        let open: Vec<&ResourceClaim> = open.chain(extended.as_ref().map(|(claim, _)| claim)).collect();
        let divisor =
            if devices.began.elapsed() >= devices.search_timeout { AFTER_TIMEOUT_DIVISOR } else { 1 };
        let search = allocator::search(inventory, node.view(), &open, devices.search_timeout / divisor);
        let search = search.map_err(|why| Rejection {
            aborts: !matches!(why, AllocationError::InvalidPools | AllocationError::TimedOut),
            ..refuse(why.to_string())
        })?;
        let search = search.ok_or_else(|| refuse("cannot allocate all claims"))?;
        found = open.iter().enumerate().map(|(n, c)| result::allocation(&search, n, c, &node.name)).collect();
    }
    let mut found = found.into_iter();
    let pending = |claim: &ResourceClaim| devices.pending.get(claim.metadata.uid.as_ref()?);
    let each = devices.claims.iter().map(|claim| match claims::is_allocated(claim) {
        true => (claim.clone(), pending(claim).map(|allocation| (**allocation).clone())),
        false => (claim.clone(), found.next()),
    });
    let mut allocations = Allocations { claims: each.collect(), extended: Vec::new() };
    if let Some((claim, containers)) = extended {
        allocations.claims.push((Arc::new(claim), found.next()));
        allocations.extended = containers;
    }
    Ok(allocations)
}

const NOT_HERE: &str = "resourceclaim not available on the node";
const STALE: &str = "cannot schedule extended resource claim";

/// An allocated claim that only this pod uses and that has failed or ties it to a node: it may be deallocated.
pub fn misplaced<'d>(
    devices: &'d PodDevices,
    pod: &Pod,
    why: &[&Rejection],
) -> Option<&'d Arc<ResourceClaim>> {
    if let Some(stale) = devices.extended.as_ref().and_then(|extended| extended.stale.as_ref()) {
        return Some(stale);
    }
    let is_reason = why.iter().any(|r| r.plugin == NAME && r.reasons.iter().any(|text| text == NOT_HERE));
    let of_group = pod.member.as_ref().filter(|member| !member.has_nodes).map(|member| &member.uid);
    let tied =
        devices.claims.iter().filter(|claim| devices.failed.is_none() && node_selector(claim).is_some());
    devices.failed.iter().chain(tied).find(|claim| {
        is_reason
            // Without a version, the allocation is only assumed for another pod of the group.
            && claim.metadata.resource_version.is_some()
            && claims::reserved_for(claim)
                .iter()
                .all(|consumer| consumer.uid == pod.uid || Some(&consumer.uid) == of_group)
    })
}
