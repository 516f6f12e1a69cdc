//! Makes room for a critical pod on a full node, by stopping pods that are not critical or have a lower priority.

use std::sync::Arc;
use std::time::Duration;

use erased::Sort;
use k8s_openapi::api::core::v1::Pod;
use pod_rules::placement::NodeView;

use super::Dependencies;
use crate::model::admission::{self, Claims};
use crate::model::pods::PodHandle;
use crate::model::spec::{self, Qos};
use crate::model::verdict::Verdict;

const REASON: &str = "Preempting";
const MESSAGE: &str = "Preempted in order to admit critical pod";
/// How long a victim may take to end, beyond its grace period.
const CLEANUP: Duration = Duration::from_secs(30);

/// Returns whether the pod has its room, when the victims have ended. It holds the room from the moment that they are
/// chosen, so that no other pod counts on it.
pub async fn make_room(deps: &Dependencies, own: &PodHandle, pod: &Pod) -> bool {
    let Some(victims) = deps.pods.reserve(own, pod, || preempt(deps, pod)) else { return false };
    for (victim, handle) in &victims {
        let limit = Duration::from_secs(spec::grace_seconds(victim) as u64) + CLEANUP;
        let ended = tokio::time::timeout(limit, handle.cleaned.cancelled());
        deps.tasks.shutdown.run_until_cancelled(ended).await;
    }
    true
}

/// Tells the victims to end. Stops nobody, and returns `None`, if the pod would be refused anyway.
fn preempt(deps: &Dependencies, pod: &Pod) -> Option<Vec<(Pod, Arc<PodHandle>)>> {
    let (mut fixed, mut candidates) = (Vec::new(), Vec::<(Claims, (Pod, Arc<PodHandle>))>::new());
    let (wanted, priority) = (admission::claims(pod), spec::spec(pod).priority);
    for handle in deps.pods.list() {
        let Some((claims, other)) = handle.claims().zip(handle.decode()) else { continue };
        let is_peer = spec::is_critical(&other) && spec::spec(&other).priority >= priority;
        // A host port is no reason to preempt.
        match handle.is_static || is_peer || admission::conflict(&wanted, &claims) {
            true => fixed.push(claims),
            false => candidates.push((claims, (other, handle))),
        }
    }
    candidates.order_by_key(|(claims, (other, handle))| {
        let leaves = handle.has_verdict() || other.metadata.deletion_timestamp.is_some();
        let class =
            [Qos::Guaranteed, Qos::Burstable, Qos::BestEffort].iter().position(|q| *q == spec::qos(other));
        (
            leaves,
            !spec::is_critical(other),
            class,
            std::cmp::Reverse((claims.requests.memory, claims.requests.milli_cpu)),
        )
    });
    let (allocatable, name) = (&deps.node.allocatable, &deps.config.node_name);
    let labels = deps.node_informer.get_typed("", name).and_then(|node| node.metadata.labels);
    let fits = |others: &[Claims]| {
        let node = labels.as_ref().map(|labels| NodeView { name, labels });
        admission::admit(pod, &wanted, others, allocatable, node).is_ok()
    };
    let victims = victims(fixed, candidates, fits)?;
    for (victim, handle) in &victims {
        deps.events.warning(&crate::model::events::pod_reference(victim), REASON, MESSAGE);
        handle
            .set_verdict(Verdict { reason: REASON.into(), message: MESSAGE.into(), disruption: true }, None);
    }
    Some(victims)
}

/// Keeps each candidate beside which the pod still fits, in the order given, and returns the others.
fn victims<C, T>(mut kept: Vec<C>, candidates: Vec<(C, T)>, fits: impl Fn(&[C]) -> bool) -> Option<Vec<T>> {
    if !fits(&kept) {
        return None;
    }
    let victims = candidates.into_iter().filter_map(|(claims, candidate)| {
        kept.push(claims);
        if fits(&kept) { None } else { kept.pop().map(|_| candidate) }
    });
    Some(victims.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_pods_that_are_in_the_way_are_preempted_and_none_in_vain() {
        for (room, want) in [(10, Some(vec![])), (7, Some(vec!["b"])), (2, Some(vec!["a", "b"])), (0, None)] {
            let candidates = vec![(4, "a"), (3, "b"), (1, "c")];
            assert_eq!(victims(vec![1], candidates, |kept| kept.iter().sum::<i32>() <= room), want, "{room}");
        }
    }
}
