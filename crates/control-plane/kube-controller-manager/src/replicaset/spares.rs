//! Decides when a pod on a silent node gets a spare, and which of the two stays. Pure.
//!
//! A pod and its spares are copies of one replica. They count once in the set's status, and a scale-down deletes them
//! together, so Deployments and autoscalers need not know of spares. No timer uses a node's clock.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;

use super::ready_times::ReadyTimes;
use crate::support::pod_view::PodView;
use erased::Sort;

/// The annotation of a spare. Its value is the name of the replica's first pod.
pub(super) const SPARE_FOR: &str = "isopod.io/spare-for";
/// How often a set looks at its spares' timers, and retries a spare that was refused.
pub(super) const REVIEW_EVERY: Duration = Duration::from_secs(5);
/// How long one copy must be ready before the other one is deleted. Other nodes may avoid a returned node for half a
/// minute, and a relapse takes almost as long to show.
const STEADY_SECONDS: i32 = 60;
/// How long a spare waits for pods that do not stay ready. A node may take half of this to return.
const PATIENCE_SECONDS: i32 = 600;

/// The replicas that have or need a spare, each with its active pods. The oldest, the original, is first.
#[derive(Default)]
pub(super) struct Spares(BTreeMap<String, Vec<Arc<PodView>>>);

fn replica_name(pod: &PodView) -> &str {
    pod.spare_for().unwrap_or(&pod.metadata.name)
}

impl Spares {
    pub(super) fn among(active: &[Arc<PodView>]) -> Spares {
        let involved = active.iter().filter(|pod| pod.is_stranded() || pod.spare_for().is_some());
        let mut replicas: BTreeMap<String, Vec<Arc<PodView>>> =
            involved.map(|pod| (replica_name(pod).to_owned(), Vec::new())).collect();
        for pod in active {
            if let Some(copies) = replicas.get_mut(replica_name(pod)) {
                copies.push(pod.clone());
            }
        }

        replicas.retain(|_, copies| copies.len() > 1 || copies[0].is_stranded());
        for copies in replicas.values_mut() {
            copies.order_by_key(|pod| (pod.spare_for().is_some(), pod.metadata.creation_timestamp));
        }
        Spares(replicas)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The pods of these replicas.
    pub(super) fn pods(&self) -> impl Iterator<Item = &PodView> {
        self.0.values().flatten().map(|pod| &**pod)
    }

    /// Whether the pod's replica has or needs a spare.
    pub(super) fn involve(&self, pod: &PodView) -> bool {
        self.0.contains_key(replica_name(pod))
    }

    /// Whether the pod stands for its replica: it has been ready the longest, or is the original if no copy is ready.
    pub(super) fn is_counted(&self, pod: &Arc<PodView>) -> bool {
        let copies = self.copies(pod).iter();
        copies
            .min_by_key(|copy| (!copy.is_ready(), copy.ready_since()))
            .is_some_and(|best| Arc::ptr_eq(best, pod))
    }

    /// All pods of this pod's replica.
    pub(super) fn copies<'a>(&'a self, pod: &'a Arc<PodView>) -> &'a [Arc<PodView>] {
        self.0.get(replica_name(pod)).map_or(std::slice::from_ref(pod), Vec::as_slice)
    }

    /// The names of the replicas whose pods are all on silent nodes.
    pub(super) fn missing(&self) -> impl Iterator<Item = &String> {
        self.0.iter().filter(|(_, copies)| copies.iter().all(|pod| pod.is_stranded())).map(|(name, _)| name)
    }

    /// The copies that are no longer needed. `is_set_ready` is true if all of the set's replicas are ready.
    pub(super) fn surplus(
        &self,
        ready_times: &ReadyTimes,
        is_set_ready: bool,
        min_ready_seconds: i32,
        now: Timestamp,
    ) -> Vec<Arc<PodView>> {
        // A disruption budget may have allowed another pod's eviction because it counted the spare.
        let steady_seconds = if is_set_ready { STEADY_SECONDS } else { PATIENCE_SECONDS };
        let has_been_ready = |pod: &PodView, seconds: i32| {
            ready_times.has_been_ready(pod, seconds.max(min_ready_seconds), now)
        };
        let is_long_ago = |time: Option<Timestamp>| {
            time.is_some_and(|time| now.duration_since(time).as_secs() >= i64::from(PATIENCE_SECONDS))
        };

        let mut surplus = Vec::new();
        for (original, spares) in self.0.values().filter_map(|copies| copies.split_first()) {
            let is_steady = has_been_ready(original, steady_seconds);
            let has_steady_spare = spares.iter().any(|spare| has_been_ready(spare, STEADY_SECONDS));
            // The time counts from the spares' creation, so an original whose readiness flaps cannot restart it.
            let has_failed = original.is_reported_unready()
                && spares.iter().all(|spare| is_long_ago(spare.metadata.creation_timestamp));

            // An original with files may still be recovering from them.
            if has_failed && !original.spec.has_empty_dir && has_steady_spare {
                surplus.push(original.clone());
            } else if has_failed || original.is_ready() {
                surplus.extend(spares.iter().filter(|spare| is_steady || !spare.is_ready()).cloned());
            }
        }
        surplus
    }
}
