//! Decides when a pod on a silent node gets a spare, and which of the two stays. Pure.
//!
//! A pod and its spares are copies of one replica. They count once in the set's status, and a scale-down deletes them
//! together, so Deployments and autoscalers need not know of spares.
//!
//! The first copy to be ready stays, and the others are deleted at once. Two copies therefore do not share the clients,
//! and a replica never moves back. The rule needs no clock and no memory, so a restarted controller decides alike.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use erased::Sort;

use crate::support::pod_view::PodView;

/// The annotation of a spare. Its value is the name of the replica's first pod.
pub(super) const SPARE_FOR: &str = "isopod.io/spare-for";
/// How often a set retries a spare that was refused.
pub(super) const RETRY_EVERY: Duration = Duration::from_secs(5);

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

    /// The names of the replicas that need a spare, because all their pods are on silent nodes.
    pub(super) fn missing(&self) -> impl Iterator<Item = &String> {
        self.0.iter().filter(|(_, copies)| copies.iter().all(|pod| pod.is_stranded())).map(|(name, _)| name)
    }

    /// The copies that a ready copy of the same replica has made needless.
    pub(super) fn surplus(&self) -> Vec<Arc<PodView>> {
        let mut surplus = Vec::new();
        for copies in self.0.values() {
            if let Some(survivor) = survivor(copies) {
                surplus.extend(copies.iter().filter(|copy| !Arc::ptr_eq(copy, survivor)).cloned());
            }
        }
        surplus
    }
}

/// The copy that stays, or `None` while that is open. `copies` begins with the original.
fn survivor(copies: &[Arc<PodView>]) -> Option<&Arc<PodView>> {
    // If several copies are ready, the newest has had the clients while the others were away.
    copies.iter().rfind(|copy| copy.is_ready())
}
