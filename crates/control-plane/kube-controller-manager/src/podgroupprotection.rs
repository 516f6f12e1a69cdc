//! podgroup-protection-controller: delays the deletion of a PodGroup until all of its pods have terminated.

use std::time::Duration;

use client::{Delta, Informer};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::scheduling::v1beta1::PodGroup;
use kube::api::PostParams;
use pod_rules::claims::group_of;

use crate::Context;
use crate::support::errors::IgnoreNotFound;
use crate::support::pods;
use crate::support::workers::run_workers;

const FINALIZER: &str = "scheduling.k8s.io/podgroup-protection";

/// The remaining finalizers of a group that can now be deleted.
fn released(group: &PodGroup, pods: impl FnOnce() -> Vec<Pod>) -> Option<Vec<String>> {
    let finalizers = group.metadata.finalizers.as_ref()?;
    if group.metadata.deletion_timestamp.is_none() || !finalizers.iter().any(|f| f == FINALIZER) {
        return None;
    }
    let uses = |pod: &Pod| !pods::is_terminal(pod) && group_of(pod) == group.metadata.name.as_deref();
    let in_use = pods().iter().any(uses);
    (!in_use).then(|| finalizers.iter().filter(|f| *f != FINALIZER).cloned().collect())
}

pub(crate) async fn run(ctx: Context) -> anyhow::Result<()> {
    let served = ctx.shutdown.run_until_cancelled(ctx.client.serves::<PodGroup>()).await;
    if served != Some(true) {
        return Ok(());
    }
    let groups: Informer<PodGroup> = ctx.client.informer();
    let all: Informer<Pod> = ctx.client.informer();
    let queue = ctx.queue("podgroupprotection");
    let q = queue.clone();
    ctx.subscribe(&groups, move |delta| {
        if delta.object().attributes.deleting && !matches!(delta, Delta::Deleted(_)) {
            q.add(delta.key());
        }
    });
    groups.synced().await;
    let (q, known, decoder) = (queue.clone(), groups.clone(), all.clone());
    ctx.subscribe(&all, move |delta| {
        let pod = delta.object();
        let ended = matches!(delta, Delta::Deleted(_))
            || matches!(pod.attributes.field("status.phase"), Some("Succeeded" | "Failed"));
        if !ended || known.is_empty() {
            return;
        }
        if let Some(group) = decoder.decode(pod).as_ref().and_then(group_of) {
            q.add(format!("{}/{group}", pod.namespace()));
        }
    });
    all.synced().await;
    run_workers(queue, 1, ctx.scope(), move |key| {
        let (ctx, groups, all) = (ctx.clone(), groups.clone(), all.clone());
        async move {
            let Some(mut group) = groups.get_key_typed(&key) else { return Ok(None) };
            let (namespace, name) = key.split_once('/').unwrap_or_default();
            if let Some(finalizers) = released(&group, || all.list_typed(Some(namespace))) {
                group.metadata.finalizers = Some(finalizers);
                let api = ctx.client.namespaced::<PodGroup>(namespace);
                api.replace(name, &PostParams::default(), &group).await.ignore_not_found()?;
            }
            Ok::<_, kube::Error>(None::<Duration>)
        }
    })
    .await;
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_group_is_released_after_its_last_pod() {
        let pod = |group: &str, phase: &str| -> Pod {
            let spec = json!({"containers": [], "schedulingGroup": {"podGroupName": group}});
            apimachinery::object::typed(&json!({"spec": spec, "status": {"phase": phase}})).unwrap()
        };
        for (deleting, pods, want) in [
            (false, vec![], None),
            (true, vec![], Some(vec!["x".to_owned()])),
            (true, vec![pod("g", "Running")], None),
            (true, vec![pod("g", "Pending")], None),
            (true, vec![pod("g", "Succeeded"), pod("other", "Running")], Some(vec!["x".to_owned()])),
        ] {
            let time = deleting.then_some("2026-01-01T00:00:00Z");
            let group = json!({"metadata": {"name": "g", "finalizers": ["x", FINALIZER], "deletionTimestamp": time},
                "spec": {"schedulingPolicy": {"basic": {}}}});
            assert_eq!(released(&apimachinery::object::typed(&group).unwrap(), || pods), want);
        }
    }
}
