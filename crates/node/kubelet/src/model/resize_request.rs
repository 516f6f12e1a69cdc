//! In-place resizes that wait for room, and the order in which they get it.

use std::cmp::Reverse;
use std::time::Instant;

use erased::Sort;
use k8s_openapi::api::core::v1::Pod;

use super::admission::{self, Claims};
use super::quantity::Resources;
use super::spec;

pub const RESIZABLE: [&str; 2] = ["cpu", "memory"];

/// A resize that waits for room on the node.
#[derive(Clone)]
pub struct Request {
    pub claims: Claims,
    /// Lower goes first: by priority, then Guaranteed pods, then the longest wait.
    rank: (Reverse<i32>, bool, Instant),
}

impl Request {
    pub fn new(pod: &Pod, since: Instant) -> Request {
        let priority = spec::spec(pod).priority.unwrap_or(0);
        // Without the status, whose resources would count where they are larger.
        let claims = admission::claims(&Pod { spec: pod.spec.clone(), ..Pod::default() });
        Request { claims, rank: (Reverse(priority), spec::qos(pod) != spec::Qos::Guaranteed, since) }
    }

    /// Checks whether a pod that holds `held` may be resized beside the `others` and their waiting resizes.
    pub fn check(
        &self,
        held: &Claims,
        mut others: Vec<(Claims, Option<Request>)>,
        allocatable: &Resources,
    ) -> Result<(), admission::InsufficientResource> {
        let mut used = pod_rules::Resources::default();
        for claims in others.iter().map(|(claims, _)| claims).chain([held]) {
            used.add(&claims.requests);
        }
        let capacity = pod_rules::Resources::from_typed(Some(allocatable));
        others.retain(|(_, request)| request.as_ref().is_some_and(|other| other.rank < self.rank));
        others.order_by_key(|(_, request)| request.as_ref().map(|request| request.rank));
        for (held, request) in &others {
            if let Some(request) = request
                && request.fits(held, &used, &capacity).is_ok()
            {
                // Reserved for that pod's worker, which frees what shrinks only when it accepts the resize.
                used.milli_cpu += (request.claims.requests.milli_cpu - held.requests.milli_cpu).max(0);
                used.memory += (request.claims.requests.memory - held.requests.memory).max(0);
            }
        }
        self.fits(held, &used, &capacity)
    }

    /// `used` includes `held`.
    fn fits(
        &self,
        held: &Claims,
        used: &pod_rules::Resources,
        capacity: &pod_rules::Resources,
    ) -> Result<(), admission::InsufficientResource> {
        for name in RESIZABLE {
            let (requested, held) = (self.claims.requests.get(name), held.requests.get(name));
            if requested > held {
                admission::check_room(name, requested, used.get(name) - held, capacity.get(name))?;
            }
        }
        Ok(())
    }
}
