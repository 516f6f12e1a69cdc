//! Resets the condition DisruptionTarget of a pod that was not deleted after all. A Job's failure policy would take a
//! later failure of that pod for a disruption.

use std::sync::LazyLock;
use std::time::Duration;

use client::Informer;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use kube::api::{Patch, PatchParams};
use memchr::memmem::Finder;
use serde_json::json;

use super::DELETION_TIMEOUT;
use crate::Context;
use crate::support::errors::IgnoreNotFound;
use crate::support::pods;
use crate::support::workers::run_workers;

const TARGET: &str = "DisruptionTarget";

pub(super) async fn run(ctx: &Context) {
    static NAME: LazyLock<Finder<'_>> = LazyLock::new(|| Finder::new(TARGET));
    let all: Informer<Pod> = ctx.client.informer();
    let queue = ctx.queue("stale_pod_disruption");
    let q = queue.clone();
    ctx.subscribe(&all, move |delta| {
        if !delta.object().attributes.deleting && NAME.find(&delta.object().body).is_some() {
            q.add(delta.key());
        }
    });
    run_workers(queue, 1, ctx.scope(), |key| sync(ctx.clone(), all.get_key_typed(&key))).await;
}

/// How long the condition may stay; `None` if it is not to be reset.
fn left(pod: &Pod, now: Timestamp) -> Option<Duration> {
    let condition = pods::condition(pod, TARGET).filter(|c| c.status == "True" && pods::is_active(pod))?;
    // The kubelet stops pods without deleting them.
    if condition.reason.as_deref() == Some("TerminationByKubelet") {
        return None;
    }
    let since = condition.last_transition_time.as_ref().map_or(Timestamp::UNIX_EPOCH, |t| t.0);
    Some(DELETION_TIMEOUT.saturating_sub(Duration::try_from(now.duration_since(since)).unwrap_or_default()))
}

async fn sync(ctx: Context, pod: Option<Pod>) -> kube::Result<Option<Duration>> {
    let Some(pod) = pod else { return Ok(None) };
    let left = left(&pod, ctx.clock.now());
    if left != Some(Duration::ZERO) {
        return Ok(left);
    }
    let condition = json!({"type": TARGET, "status": "False", "reason": null, "message": null,
        "lastTransitionTime": ctx.clock.now_rfc3339(), "observedGeneration": pod.metadata.generation});
    let patch = json!({"metadata": {"resourceVersion": pod.metadata.resource_version}, "status": {"conditions": [condition]}});
    let api = ctx.client.namespaced::<Pod>(pod.metadata.namespace.as_deref().unwrap_or_default());
    api.patch_status(pods::name(&pod), &PatchParams::default(), &Patch::Strategic(patch))
        .await
        .ignore_not_found()?;
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::support::fake_api::FakeApi;

    #[tokio::test]
    async fn a_reset_condition_names_the_pods_generation() {
        let pod = json!({"metadata": {"namespace": "default", "name": "p", "generation": 3},
            "status": {"phase": "Running", "conditions": [{"type": TARGET, "status": "True"}]}});
        let api = FakeApi::with(vec![]).await;
        tokio::spawn(sync(api.ctx.clone(), Some(apimachinery::object::typed(&pod).unwrap())));
        let patch = api.next("PATCH /api/v1/namespaces/default/pods/p/status").await.body;
        assert_eq!(patch["status"]["conditions"][0]["status"], "False");
        assert_eq!(patch["status"]["conditions"][0]["observedGeneration"], 3);
    }

    #[test]
    fn the_condition_of_a_pod_that_runs_on_expires() {
        for (phase, reason, since, want) in [
            ("Running", "EvictionByEvictionAPI", "02:30", Some(90)),
            ("Running", "EvictionByEvictionAPI", "00:00", Some(0)),
            ("Running", "TerminationByKubelet", "00:00", None),
            ("Failed", "EvictionByEvictionAPI", "00:00", None),
        ] {
            let condition = json!({"type": TARGET, "status": "True", "reason": reason,
                "lastTransitionTime": format!("2026-01-01T00:{since}Z")});
            let pod =
                apimachinery::object::typed(&json!({"status": {"phase": phase, "conditions": [condition]}}))
                    .unwrap();
            let left = left(&pod, "2026-01-01T00:03:00Z".parse().unwrap());
            assert_eq!(left.map(|left| left.as_secs()), want, "{phase} {reason} {since}");
        }
    }
}
