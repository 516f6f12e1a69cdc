//! taint-eviction-controller: deletes pods that do not tolerate their node's NoExecute taints, or not any longer.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use client::{Delta, EventRecorder, Informer, WorkQueue, reference};
use k8s_openapi::api::core::v1::{Node, Pod, Taint, Toleration};
use parking_lot::Mutex;
use pod_rules::placement::tolerates;
use serde_json::json;
use tokio::time::Instant;

use crate::Context;
use crate::nodelifecycle::evicting_taints;
use crate::support::errors::IgnoreNotFound;
use crate::support::evictions::Evictions;
use crate::support::workers::run_workers;
use crate::support::{deletion, pods};

struct Controller {
    ctx: Context,
    nodes: Informer<Node>,
    pods: Informer<Pod>,
    queue: WorkQueue<String>,
    /// NoExecute taints of the nodes that have any.
    taints: Mutex<HashMap<String, Vec<Taint>>>,
    /// When each pod (by UID) was first observed on a tainted node, and how long it was allowed to stay then.
    since: Mutex<HashMap<String, (Instant, Duration)>>,
    recorder: EventRecorder,
    evictions: Evictions,
}

pub(crate) async fn run(ctx: Context) -> anyhow::Result<()> {
    let controller = Arc::new(Controller {
        nodes: ctx.client.informer(),
        pods: ctx.client.informer(),
        queue: ctx.queue("noexec_taint_pod"),
        taints: Mutex::default(),
        since: Mutex::default(),
        recorder: ctx.client.recorder("taint-eviction-controller", ""),
        evictions: Evictions::by_node_taints(ctx.families()),
        ctx: ctx.clone(),
    });
    pods::index_by_node(&controller.pods);
    controller.pods.synced().await;
    let c = controller.clone();
    ctx.subscribe(&controller.nodes, move |delta| c.node_changed(delta));
    controller.nodes.synced().await;
    let c = controller.clone();
    ctx.subscribe(&controller.pods, move |delta| {
        let pod = delta.object();
        if let Delta::Deleted(_) = delta {
            c.since.lock().remove(pod.uid());
            return;
        }
        let node = pod.attributes.field("spec.nodeName").unwrap_or_default();
        if !node.is_empty() && c.taints.lock().contains_key(node) {
            c.queue.add(pod.key());
        }
    });
    let queue = controller.queue.clone();
    run_workers(queue, 8, ctx.scope(), move |key| {
        let controller = controller.clone();
        async move { controller.sync(&key).await }
    })
    .await;
    Ok(())
}

/// Whether and when a pod on a tainted node is evicted.
#[derive(Debug, PartialEq)]
enum Verdict {
    Stay,
    /// Evict this long after the taints were added.
    EvictAfter(Duration),
}

fn evaluate(taints: &[Taint], tolerations: &[Toleration]) -> Verdict {
    let mut seconds: Option<i64> = None;
    for taint in taints {
        // Only the first counts, so a pod's own toleration prevails over those that admission appends.
        let Some(toleration) = tolerations.iter().find(|t| tolerates(t, taint)) else {
            return Verdict::EvictAfter(Duration::ZERO);
        };
        seconds = seconds.into_iter().chain(toleration.toleration_seconds).min();
    }
    match seconds {
        Some(seconds) => Verdict::EvictAfter(Duration::from_secs(seconds.max(0) as u64)),
        None => Verdict::Stay,
    }
}

/// Delays count from the first taint, so the shorter toleration of a later one must not apply: it may be over
/// before that taint was added. Only a taint that is not tolerated brings an eviction forward.
fn revised_delay(first: Duration, current: Duration) -> Duration {
    if current.is_zero() { current } else { current.max(first) }
}

impl Controller {
    fn node_changed(&self, delta: &Delta) {
        let object = delta.object();
        let taints: Vec<Taint> = match delta {
            Delta::Deleted(_) => Vec::new(),
            _ => self.nodes.decode_shared(object).map(|node| evicting_taints(&node)).unwrap_or_default(),
        };
        let changed = {
            let mut all = self.taints.lock();
            match taints.is_empty() {
                true => all.remove(object.name()).is_some(),
                false => all.insert(object.name().to_owned(), taints.clone()).as_ref() != Some(&taints),
            }
        };
        if changed {
            for pod in self.pods.by_index(pods::NODE_INDEX, object.name()) {
                self.queue.add(pod.key());
            }
        }
    }

    async fn sync(&self, key: &str) -> anyhow::Result<Option<Duration>> {
        let Some(object) = self.pods.get_key(key) else { return Ok(None) };
        let Some(pod) = self.pods.decode(&object) else { return Ok(None) };
        if pods::is_deleting(&pod) {
            return Ok(None);
        }
        let taints = self.taints.lock().get(pods::node_name(&pod)).cloned().unwrap_or_default();
        let tolerations = pod.spec.as_ref().and_then(|s| s.tolerations.clone()).unwrap_or_default();
        let verdict = evaluate(&taints, &tolerations);
        let Verdict::EvictAfter(delay) = verdict else {
            if self.since.lock().remove(object.uid()).is_some() {
                let text = format!("Cancelling deletion of Pod {key}");
                self.recorder.normal(&reference(&pod), "TaintManagerEviction", text);
            }
            return Ok(None);
        };
        let (since, first) =
            *self.since.lock().entry(object.uid().to_owned()).or_insert_with(|| (Instant::now(), delay));
        let delay = revised_delay(first, delay);
        let left = delay.saturating_sub(since.elapsed());
        tracing::debug!(
            node = pods::node_name(&pod),
            taints = ?taints.iter().map(|taint| &taint.key).collect::<Vec<_>>(),
            tolerated_for = ?delay,
            evict_in = ?left,
            "the pod will be evicted because of its node's NoExecute taints"
        );

        if !left.is_zero() {
            return Ok(Some(left));
        }
        self.recorder.normal(
            &reference(&pod),
            "TaintManagerEviction",
            format!("Marking for deletion Pod {key}"),
        );
        let condition = (
            "DisruptionTarget",
            "True",
            "DeletionByTaintManager",
            "Taint manager: deleting due to NoExecute taint",
        );
        pods::patch_condition(&self.ctx, &object, json!({}), condition).await?;
        let delete = deletion::of_uid(Some(object.uid()));
        let api = self.ctx.client.namespaced::<Pod>(object.namespace());
        if api.delete(object.name(), &delete).await.ignore_not_found()?.is_some() {
            self.evictions.deleted(since.elapsed().saturating_sub(delay));
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tolerations_decide_whether_and_when_to_evict() {
        let taint = |key: &str, value: &str| Taint {
            key: key.into(),
            value: Some(value.into()),
            effect: "NoExecute".into(),
            time_added: None,
        };
        let toleration = |key: &str, operator: &str, value: &str, seconds: Option<i64>| Toleration {
            key: Some(key.into()),
            operator: Some(operator.into()),
            value: Some(value.into()),
            effect: None,
            toleration_seconds: seconds,
        };
        let leave = |s| Verdict::EvictAfter(Duration::from_secs(s));
        for (taints, tolerations, want) in [
            (vec![], vec![], Verdict::Stay),
            (vec![taint("a", "1")], vec![], leave(0)),
            (vec![taint("a", "1")], vec![toleration("a", "Equal", "1", None)], Verdict::Stay),
            (vec![taint("a", "1")], vec![toleration("a", "Equal", "2", None)], leave(0)),
            (vec![taint("a", "1")], vec![toleration("", "Exists", "", None)], Verdict::Stay),
            (vec![taint("a", "1")], vec![toleration("a", "Exists", "", Some(7))], leave(7)),
            (
                vec![taint("a", "1")],
                vec![toleration("", "Exists", "", None), toleration("a", "Exists", "", Some(7))],
                Verdict::Stay,
            ),
            (
                vec![taint("a", "1"), taint("b", "1")],
                vec![toleration("a", "Exists", "", Some(7)), toleration("b", "Exists", "", Some(3))],
                leave(3),
            ),
            (vec![taint("a", "1"), taint("b", "1")], vec![toleration("a", "Exists", "", Some(7))], leave(0)),
        ] {
            assert_eq!(evaluate(&taints, &tolerations), want, "{taints:?} {tolerations:?}");
        }
    }

    #[test]
    fn a_later_tolerated_taint_does_not_bring_an_eviction_forward() {
        for (first, current, want) in [(3600, 300, 3600), (300, 300, 300), (300, 3600, 3600), (3600, 0, 0)] {
            let got = revised_delay(Duration::from_secs(first), Duration::from_secs(current));
            assert_eq!(got.as_secs(), want, "{first} {current}");
        }
    }
}
