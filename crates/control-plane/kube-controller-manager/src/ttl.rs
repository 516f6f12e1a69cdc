//! ttl-controller: tells kubelets, by an annotation of their node, how long they may cache Secrets and ConfigMaps.

use std::sync::Arc;
use std::time::Duration;

use client::Informer;
use k8s_openapi::api::core::v1::Node;
use kube::api::Patch;
use parking_lot::Mutex;
use serde_json::json;

use crate::Context;
use crate::support::nodes::patch_node;
use crate::support::workers::run_workers;

const ANNOTATION: &str = "node.alpha.kubernetes.io/ttl";
/// Seconds, for more nodes than this.
const STEPS: [(u32, usize); 4] = [(15, 100), (30, 500), (60, 1000), (300, 2000)];

/// A step is left downwards only a tenth below its threshold, so that a cluster of that size does not flap.
fn seconds(nodes: usize, present: u32) -> u32 {
    let applies =
        |(seconds, above): &(u32, usize)| nodes > *above || (*seconds <= present && nodes >= above / 10 * 9);
    STEPS.into_iter().rfind(applies).map_or(0, |(seconds, _)| seconds)
}

pub(crate) async fn run(ctx: Context) -> anyhow::Result<()> {
    let nodes: Informer<Node> = ctx.client.informer();
    let queue = ctx.queue("ttlcontroller");
    let wanted = Arc::new(Mutex::new(0));
    nodes.synced().await;
    let (q, known, ttl) = (queue.clone(), nodes.clone(), wanted.clone());
    // Other nodes follow a new step at their next status report, which spreads the writes.
    ctx.subscribe(&nodes, move |delta| {
        let mut ttl = ttl.lock();
        *ttl = seconds(known.len(), *ttl);
        let present = known
            .decode_shared(delta.object())
            .and_then(|n| n.metadata.annotations.as_ref()?.get(ANNOTATION)?.parse().ok());
        if present != Some(*ttl) {
            q.add(delta.key());
        }
    });
    run_workers(queue, 5, ctx.scope(), |name| {
        let (ctx, exists) = (ctx.clone(), nodes.get_key(&name).is_some());
        let patch =
            Patch::Merge(json!({"metadata": {"annotations": {ANNOTATION: wanted.lock().to_string()}}}));
        async move {
            if exists {
                patch_node(&ctx, &name, &patch).await?;
            }
            Ok::<_, kube::Error>(None::<Duration>)
        }
    })
    .await;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn larger_clusters_cache_for_longer_and_do_not_flap() {
        for (nodes, present, want) in
            [(1, 0, 0), (100, 0, 0), (101, 0, 15), (90, 15, 15), (89, 15, 0), (5000, 0, 300), (950, 300, 60)]
        {
            assert_eq!(seconds(nodes, present), want, "{nodes} {present}");
        }
    }
}
