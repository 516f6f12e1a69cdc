//! The device allocator: searches a node for devices that satisfy every request and constraint of a pod's claims.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::{Duration, Instant};

use apimachinery::quantity::Quantity;
use expression::devices::{Attribute, Device as View, InvalidSelector, MatchError};
use k8s_openapi::api::resource::v1::{
    Device, DeviceClaim, DeviceRequest, DeviceSelector, DeviceTaint, DeviceToleration, ResourceClaim,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as Text;
use pod_rules::claims::tolerates;
use pod_rules::placement::NodeView;

use super::capacity;
use super::pools::{Candidate, Pools, consumption};
use crate::cache::inventory::{Amounts, Class, Inventory};

/// The maximum number of devices per claim.
const RESULTS_MAX: usize = 32;
/// The maximum number of devices that one search allocates. It recurses for each, so the stack sets a limit.
const POD_RESULTS_MAX: usize = 256;
/// The clock is read once in this many checks of a device, and before each selector.
const CHECKS_PER_READING: u64 = 256;

/// A request, or one subrequest of a prioritized list.
#[derive(Debug)]
pub struct Want<'a> {
    /// `request` or `request/alternative`.
    pub name: String,
    pub class: &'a Class,
    selectors: &'a [DeviceSelector],
    count: usize,
    /// The matching devices, if the allocation mode is `All`.
    all: Option<Vec<usize>>,
    pub admin: bool,
    pub tolerations: &'a Option<Vec<DeviceToleration>>,
    capacity: Option<&'a BTreeMap<String, Text>>,
}

/// A device that the search has chosen.
#[derive(Debug)]
pub struct Taken {
    pub claim: usize,
    pub request: usize,
    pub alternative: usize,
    /// Index into the candidates.
    pub device: usize,
    /// The consumed capacity, if the device is shared.
    pub share: Option<Amounts>,
}

/// The outcome of a search that succeeded.
#[derive(Debug)]
pub struct Found<'a> {
    pub pools: Pools<'a>,
    /// By claim and request, each with its alternatives.
    pub wants: Vec<Vec<Vec<Want<'a>>>>,
    pub taken: Vec<Taken>,
    /// The alternative that was chosen, by claim and request.
    pub chosen: Vec<Vec<usize>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Step {
    Done,
    Failed,
    /// The claim would exceed its device limit.
    TooMany,
}

pub fn is_shared(device: &Device) -> bool {
    device.allow_multiple_allocations == Some(true)
}

pub fn spec(claim: &ResourceClaim) -> Option<&DeviceClaim> {
    claim.spec.as_ref()?.devices.as_ref()
}

fn key(claim: &ResourceClaim) -> String {
    let meta = &claim.metadata;
    format!("{}/{}", meta.namespace.as_deref().unwrap_or_default(), meta.name.as_deref().unwrap_or_default())
}

/// An attribute by its full name; drivers leave out their own domain.
fn attribute<'d>(candidate: &Candidate<'d>, name: &str) -> Option<Attribute<'d>> {
    let attributes = candidate.device.attributes.as_ref()?;
    let own = || name.split_once('/').filter(|(domain, _)| *domain == &*candidate.id.0).map(|(_, id)| id);
    let value = attributes.get(name).or_else(|| attributes.get(own()?))?;
    view(value)
}

fn view(value: &k8s_openapi::api::resource::v1::DeviceAttribute) -> Option<Attribute<'_>> {
    let text = value.string.as_deref().map(Attribute::Text);
    let number = value.int.map(Attribute::Int);
    number.or(value.bool.map(Attribute::Bool)).or(text).or(value.version.as_deref().map(Attribute::Version))
}

struct Search<'a, 's> {
    inventory: &'a Inventory,
    claims: &'s [&'a ResourceClaim],
    found: Found<'a>,
    /// Whether a device meets a request: by claim, request, alternative and device.
    meets: HashMap<(usize, usize, usize, usize), bool>,
    checks: u64,
    deadline: Option<Instant>,
}

/// Why a search ended without an answer.
#[derive(Debug, thiserror::Error)]
pub enum AllocationError {
    /// Like a timeout, this affects only one node. All other errors abort the scheduling attempt.
    #[error("invalid resource pools were encountered")]
    InvalidPools,
    #[error(
        "claim {claim}, request {request}: could not retrieve device class {class}: \
         deviceclass.resource.k8s.io {class:?} not found"
    )]
    UnknownClass { claim: String, request: String, class: String },
    #[error(
        "claim {claim}, request {request}: asks for all devices, but resource pool {pool} is currently {state}"
    )]
    PoolNotReady { claim: String, request: String, pool: String, state: &'static str },
    #[error(
        "claim {claim}, request {request}: cannot add device {device} because a claim constraint would not be \
         satisfied"
    )]
    Constraint { claim: String, request: String, device: String },
    #[error("claim {claim}: number of requested devices {count} exceeds the claim limit of {}", RESULTS_MAX)]
    TooMany { claim: String, count: usize },
    #[error("the pod's claims request more than {} devices", POD_RESULTS_MAX)]
    TooManyForPod,
    #[error("{whose}: CEL compile error: {source}")]
    InvalidSelector { whose: String, source: InvalidSelector },
    #[error("{whose}: CEL runtime error: {source}")]
    Selector { whose: String, source: MatchError },
    #[error("timed out trying to allocate devices")]
    TimedOut,
}

/// Finds devices for all claims on a node; `None` where there are none.
pub fn search<'a>(
    inventory: &'a Inventory,
    node: NodeView<'_>,
    claims: &[&'a ResourceClaim],
    timeout: Duration,
) -> Result<Option<Found<'a>>, AllocationError> {
    let pools = Pools::of(inventory, node);
    let found = Found { pools, wants: Vec::new(), taken: Vec::new(), chosen: Vec::new() };
    let deadline = Instant::now().checked_add(timeout);
    let mut search = Search { inventory, claims, found, meets: HashMap::new(), checks: 0, deadline };
    for (number, claim) in claims.iter().enumerate() {
        let requests = spec(claim).and_then(|s| s.requests.as_deref()).unwrap_or_default();
        search.found.chosen.push(vec![0; requests.len()]);
        search.found.wants.push(Vec::new());
        for (at, request) in requests.iter().enumerate() {
            let wants = search.wants(claim, request)?;
            search.found.wants[number].push(wants);
            search.gather_all(number, at)?;
        }

        let fewest =
            search.found.wants[number].iter().filter_map(|wants| wants.iter().map(|w| w.count).min());
        let count = fewest.fold(0, usize::saturating_add);
        if count > RESULTS_MAX {
            return Err(AllocationError::TooMany { claim: key(claim), count });
        }
    }
    match search.claim(0)? {
        Step::Done => Ok(Some(search.found)),
        _ if !search.found.pools.invalid.is_empty() => Err(AllocationError::InvalidPools),
        _ => Ok(None),
    }
}

impl<'a> Search<'a, '_> {
    fn wants(
        &self,
        claim: &ResourceClaim,
        request: &'a DeviceRequest,
    ) -> Result<Vec<Want<'a>>, AllocationError> {
        let class = |request: &str, class: &str| {
            self.inventory.class(class).map(|c| &**c).ok_or_else(|| AllocationError::UnknownClass {
                claim: key(claim),
                request: request.into(),
                class: class.into(),
            })
        };
        let count = |mode: &Option<String>, count: Option<i64>| match mode.as_deref() {
            Some("All") => (0, Some(Vec::new())),
            _ => (usize::try_from(count.unwrap_or(1)).unwrap_or(usize::MAX), None),
        };
        if let Some(exactly) = &request.exactly {
            let (count, all) = count(&exactly.allocation_mode, exactly.count);
            return Ok(vec![Want {
                name: request.name.clone(),
                class: class(&request.name, &exactly.device_class_name)?,
                selectors: exactly.selectors.as_deref().unwrap_or_default(),
                count,
                all,
                admin: exactly.admin_access == Some(true),
                tolerations: &exactly.tolerations,
                capacity: exactly.capacity.as_ref().and_then(|c| c.requests.as_ref()),
            }]);
        }
        let alternatives = request.first_available.iter().flatten().map(|sub| {
            let (count, all) = count(&sub.allocation_mode, sub.count);
            Ok(Want {
                name: format!("{}/{}", request.name, sub.name),
                class: class(&sub.name, &sub.device_class_name)?,
                selectors: sub.selectors.as_deref().unwrap_or_default(),
                count,
                all,
                admin: false,
                tolerations: &sub.tolerations,
                capacity: sub.capacity.as_ref().and_then(|c| c.requests.as_ref()),
            })
        });
        alternatives.collect()
    }

    /// Collects the devices for requests with allocation mode `All`.
    fn gather_all(&mut self, claim: usize, request: usize) -> Result<(), AllocationError> {
        for alternative in 0..self.found.wants[claim][request].len() {
            let want = &self.found.wants[claim][request][alternative];
            if want.all.is_none() {
                continue;
            }
            let pools = &self.found.pools;
            let troubled = pools.incomplete.first().map(|p| (p, "being updated"));
            if let Some((pool, why)) = troubled.or(pools.invalid.first().map(|p| (p, "invalid"))) {
                return Err(AllocationError::PoolNotReady {
                    claim: key(self.claims[claim]),
                    request: want.name.clone(),
                    pool: format!("{}/{}", pool.0, pool.1),
                    state: why,
                });
            }
            let mut all = Vec::new();
            for device in 0..self.found.pools.devices.len() {
                // A device that is large enough counts even while others use it up. The claim then waits.
                let wanted = self.found.wants[claim][request][alternative].capacity;
                let capacity = self.found.pools.devices[device].device.capacity.as_ref();
                let is_large_enough = capacity::fits(wanted, capacity, &[]).is_some();
                if self.meets(claim, request, alternative, device)? && is_large_enough {
                    all.push(device);
                }
            }
            let want = &mut self.found.wants[claim][request][alternative];
            (want.count, want.all) = (all.len(), Some(all));
        }
        Ok(())
    }

    fn claim(&mut self, claim: usize) -> Result<Step, AllocationError> {
        // Claims without requests take no stack, however many there are.
        match (claim..self.claims.len()).find(|next| !self.found.wants[*next].is_empty()) {
            Some(next) => self.request(next, 0),
            None => Ok(Step::Done),
        }
    }

    fn check_deadline(&self) -> Result<(), AllocationError> {
        match self.deadline {
            Some(deadline) if Instant::now() >= deadline => Err(AllocationError::TimedOut),
            _ => Ok(()),
        }
    }

    fn request(&mut self, claim: usize, request: usize) -> Result<Step, AllocationError> {
        if request == self.found.wants[claim].len() {
            // If the next claim exceeds its device limit, choosing fewer devices for this one does not help.
            return Ok(match self.claim(claim + 1)? {
                Step::TooMany => Step::Failed,
                step => step,
            });
        }
        let mut outcome = Step::TooMany;
        for alternative in 0..self.found.wants[claim][request].len() {
            match self.device(claim, request, alternative, 0, 0)? {
                Step::Done => {
                    self.found.chosen[claim][request] = alternative;
                    return Ok(Step::Done);
                }
                Step::Failed => outcome = Step::Failed,
                Step::TooMany => {}
            }
        }
        Ok(outcome)
    }

    /// Chooses device number `had` of a request from the candidates at `start` or later, then recurses.
    fn device(
        &mut self,
        claim: usize,
        request: usize,
        alternative: usize,
        had: usize,
        start: usize,
    ) -> Result<Step, AllocationError> {
        let want = &self.found.wants[claim][request][alternative];
        let (count, all) = (want.count, want.all.clone());
        if all.as_ref().is_some_and(Vec::is_empty) {
            return Ok(Step::Failed);
        }
        if had >= count {
            return self.request(claim, request + 1);
        }
        let held = self.found.taken.iter().filter(|t| t.claim == claim).count();
        if held.saturating_add(count - had) > RESULTS_MAX {
            return Ok(Step::TooMany);
        }
        if all.is_none()
            && count - had > 1
            && !self.has_enough(claim, request, alternative, count - had, start)?
        {
            return Ok(Step::Failed);
        }

        let choices = match &all {
            Some(all) => all[had]..all[had] + 1,
            None => start..self.found.pools.devices.len(),
        };
        for device in choices {
            if !self.take(claim, request, alternative, device)? {
                continue;
            }
            let step = self.device(claim, request, alternative, had + 1, device + 1)?;
            if step == Step::Done {
                return Ok(step);
            }
            self.found.taken.pop();
        }
        Ok(Step::Failed)
    }

    /// Whether each of `needed` devices at `start` or later could be taken. Without this check, a node with one device
    /// too few would have every subset of its devices tried.
    fn has_enough(
        &mut self,
        claim: usize,
        request: usize,
        alternative: usize,
        mut needed: usize,
        start: usize,
    ) -> Result<bool, AllocationError> {
        for device in start..self.found.pools.devices.len() {
            if self.take(claim, request, alternative, device)? {
                self.found.taken.pop();
                needed -= 1;
            }
            if needed == 0 {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Tentatively allocates a device if it passes all checks.
    fn take(
        &mut self,
        claim: usize,
        request: usize,
        alternative: usize,
        device: usize,
    ) -> Result<bool, AllocationError> {
        self.checks += 1;
        if self.checks.is_multiple_of(CHECKS_PER_READING) {
            self.check_deadline()?;
        }
        if self.found.taken.len() >= POD_RESULTS_MAX {
            return Err(AllocationError::TooManyForPod);
        }

        let candidate = &self.found.pools.devices[device];
        let want = &self.found.wants[claim][request][alternative];
        let shared = is_shared(candidate.device);
        let mut here = self.found.taken.iter().filter(|t| t.device == device && t.share.is_none());
        let busy = match want.admin {
            true => here.any(|t| t.claim == claim),
            false => self.inventory.in_use().is_taken(&candidate.id) || here.next().is_some(),
        };
        if busy || !self.meets(claim, request, alternative, device)? {
            return Ok(false);
        }
        let Some(amounts) = self.amounts(claim, request, alternative, device) else { return Ok(false) };
        let candidate = &self.found.pools.devices[device];
        let want = &self.found.wants[claim][request][alternative];
        if !self.counters_suffice(device) {
            return Ok(false);
        }
        let tolerated = |taint: &DeviceTaint| want.tolerations.iter().flatten().any(|t| tolerates(t, taint));
        let published = candidate.device.taints.iter().flatten();
        let mut taints = published.chain(self.inventory.taints_from_rules(&candidate.id));
        if taints.any(|t| matches!(t.effect.as_str(), "NoSchedule" | "NoExecute") && !tolerated(t)) {
            return Ok(false);
        }
        if !self.constraints_hold(claim, request, alternative, device) {
            if want.all.is_some() {
                return Err(AllocationError::Constraint {
                    claim: key(self.claims[claim]),
                    request: want.name.clone(),
                    device: format!("{}/{}/{}", candidate.id.0, candidate.id.1, candidate.id.2),
                });
            }
            return Ok(false);
        }
        let share = shared.then_some(amounts);
        self.found.taken.push(Taken { claim, request, alternative, device, share });
        Ok(true)
    }

    /// The capacity that a request consumes on a device, if enough remains.
    fn amounts(&self, claim: usize, request: usize, alternative: usize, device: usize) -> Option<Amounts> {
        let candidate = &self.found.pools.devices[device];
        let want = &self.found.wants[claim][request][alternative];
        let here = self.found.taken.iter().filter(|t| t.device == device);
        let held: Vec<&Amounts> = here
            .filter_map(|t| t.share.as_ref())
            .chain(self.inventory.in_use().shares(&candidate.id))
            .collect();
        capacity::fits(want.capacity, candidate.device.capacity.as_ref(), &held)
    }

    /// Whether the pool's counters allow for one more of its devices.
    fn counters_suffice(&self, device: usize) -> bool {
        let devices = &self.found.pools.devices;
        let candidate = &devices[device];
        let here = self.found.taken.iter().any(|t| t.device == device);
        if candidate.device.consumes_counters.is_none()
            // A shared device counts once.
            || is_shared(candidate.device) && (here || self.inventory.in_use().shares(&candidate.id).is_some())
        {
            return true;
        }
        let taken: BTreeSet<usize> = self.found.taken.iter().map(|t| t.device).collect();
        let others = taken.into_iter().filter(|d| devices[*d].pool == candidate.pool);
        let mut sums: HashMap<_, Quantity> = consumption(candidate.device).collect();
        for (counter, amount) in others.flat_map(|d| consumption(devices[d].device)) {
            if let Some(sum) = sums.get_mut(&counter) {
                *sum += amount;
            }
        }
        let left = &self.found.pools.counters[candidate.pool];
        sums.iter().all(|(counter, sum)| left.get(counter).is_some_and(|left| sum <= left))
    }

    /// Whether the claim's constraints still hold with this device added.
    fn constraints_hold(&self, claim: usize, request: usize, alternative: usize, device: usize) -> bool {
        let constraints = spec(self.claims[claim]).and_then(|s| s.constraints.as_deref());
        constraints.unwrap_or_default().iter().all(|constraint| {
            let requests = constraint.requests.as_deref().unwrap_or_default();
            let applies = |request: usize, alternative: usize| {
                let name = self.found.wants[claim][request][alternative].name.as_str();
                let base = name.split('/').next().unwrap_or_default();
                requests.is_empty() || requests.iter().any(|r| r == name || r == base)
            };
            if !applies(request, alternative) {
                return true;
            }
            let (name, alike) = match (&constraint.match_attribute, &constraint.distinct_attribute) {
                (Some(name), _) => (name, true),
                (None, Some(name)) => (name, false),
                (None, None) => return false,
            };
            let devices = &self.found.pools.devices;
            let Some(own) = attribute(&devices[device], name) else { return false };
            let others =
                self.found.taken.iter().filter(|t| t.claim == claim && applies(t.request, t.alternative));
            others.into_iter().all(|t| (attribute(&devices[t.device], name) == Some(own)) == alike)
        })
    }

    /// Whether a device matches the selectors of a request and of its class.
    fn meets(
        &mut self,
        claim: usize,
        request: usize,
        alternative: usize,
        device: usize,
    ) -> Result<bool, AllocationError> {
        let place = (claim, request, alternative, device);
        if let Some(known) = self.meets.get(&place) {
            return Ok(*known);
        }
        let want = &self.found.wants[claim][request][alternative];
        let candidate = &self.found.pools.devices[device];
        let attributes = candidate.device.attributes.iter().flatten();
        let amounts = candidate.device.capacity.iter().flatten();
        let view = View {
            driver: &candidate.id.0,
            allow_multiple_allocations: is_shared(candidate.device),
            attributes: attributes.filter_map(|(name, value)| Some((name.as_str(), view(value)?))).collect(),
            capacity: amounts.map(|(name, c)| (name.as_str(), capacity::parse(&c.value))).collect(),
        };
        let of_class = want.class.object.spec.iter().flat_map(|spec| &spec.selectors).flatten().enumerate();
        let of_class = of_class.map(|(n, s)| (format!("class {}: selector #{n}", want.class.name()), s));
        let owner = key(self.claims[claim]);
        let own = want.selectors.iter().enumerate();
        let own = own.map(|(n, s)| (format!("claim {owner}: selector #{n}"), s));
        let mut meets = true;
        for (whose, selector) in of_class.chain(own) {
            self.check_deadline()?;
            let source = selector.cel.as_ref().map(|cel| cel.expression.as_str()).unwrap_or_default();
            let selector = self.inventory.selector(source);
            let selector = match &*selector {
                Ok(selector) => selector,
                Err(error) => return Err(AllocationError::InvalidSelector { whose, source: error.clone() }),
            };
            if !selector.matches(&view).map_err(|source| AllocationError::Selector { whose, source })? {
                meets = false;
                break;
            }
        }
        self.meets.insert(place, meets);
        Ok(meets)
    }
}
