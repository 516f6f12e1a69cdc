//! ttl-after-finished-controller: deletes finished jobs when their TTL expires.

use std::time::Duration;

use client::Delta;
use jiff::Timestamp;
use k8s_openapi::api::batch::v1::Job;
use kube::api::{DeleteParams, Preconditions, PropagationPolicy};
use metrics::Family;

use crate::Context;
use crate::support::dates::requeue_when_clock_is_set;
use crate::support::errors::IgnoreNotFound;
use crate::support::workers::run_workers;

pub(crate) async fn run(ctx: Context) -> anyhow::Result<()> {
    let queue = ctx.queue("ttl_jobs_to_delete");
    let jobs = ctx.client.informer::<Job>();
    let q = queue.clone();
    ctx.subscribe(&jobs, move |delta| {
        if !matches!(delta, Delta::Deleted(_)) {
            q.add(delta.key());
        }
    });
    jobs.synced().await;
    let delay = ctx.families().histogram(
        "ttl_after_finished_controller_job_deletion_duration_seconds",
        "[ALPHA] Delay between the expiry of a finished Job's TTL and its deletion.",
        &[],
        &[0.1, 0.2, 0.4, 0.8, 1.6, 3.2, 6.4, 12.8, 25.6, 51.2, 102.4, 204.8, 409.6, 819.2],
    );
    let _requeuing = requeue_when_clock_is_set(&queue, &jobs);
    run_workers(queue, ctx.workers("concurrent-ttl-after-finished-syncs"), ctx.scope_of(&jobs), move |key| {
        let (ctx, job, delay) = (ctx.clone(), jobs.get_key_typed(&key), delay.clone());
        async move {
            match job.as_ref().and_then(|j| left(j, ctx.clock.now())) {
                Some(left) if left.is_zero() => expire(&ctx, &key, &delay).await,
                left => Ok(left),
            }
        }
    })
    .await;
    Ok(())
}

/// When a finished job is to be deleted; `None` for those that stay.
fn expires_at(job: &Job) -> Option<Timestamp> {
    if job.metadata.deletion_timestamp.is_some() {
        return None;
    }
    let ttl = job.spec.as_ref()?.ttl_seconds_after_finished?;
    let conditions = job.status.as_ref()?.conditions.as_ref()?;
    let done = conditions
        .iter()
        .find(|c| matches!(c.type_.as_str(), "Complete" | "Failed") && c.status == "True")?;
    Some(done.last_transition_time.as_ref()?.0 + Duration::from_secs(ttl.max(0) as u64))
}

/// The remaining TTL of a finished job; `None` if it is not to be deleted.
fn left(job: &Job, now: Timestamp) -> Option<Duration> {
    Some(Duration::try_from(expires_at(job)?.duration_since(now)).unwrap_or_default())
}

async fn expire(ctx: &Context, key: &str, delay: &Family) -> kube::Result<Option<Duration>> {
    let (namespace, name) = key.split_once('/').unwrap_or_default();
    let api = ctx.client.namespaced::<Job>(namespace);
    // The time may have been extended in the meantime.
    let Some(job) = api.get_opt(name).await? else { return Ok(None) };
    match left(&job, ctx.clock.now()) {
        Some(left) if left.is_zero() => {}
        left => return Ok(left),
    }
    let expired_at = expires_at(&job);
    let delete = DeleteParams {
        propagation_policy: Some(PropagationPolicy::Foreground),
        preconditions: Some(Preconditions { uid: job.metadata.uid, resource_version: None }),
        ..DeleteParams::default()
    };
    if api.delete(name, &delete).await.ignore_not_found()?.is_some()
        && let Some(at) = expired_at
    {
        delay.observe(&[], ctx.clock.now().duration_since(at).as_secs_f64());
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn computes_the_remaining_ttl() {
        let now: Timestamp = "2026-01-01T00:01:00Z".parse().unwrap();
        for (ttl, finished, want) in [
            (Some(90), true, Some(30)),
            (Some(60), true, Some(0)),
            (Some(0), true, Some(0)),
            (None, true, None),
            (Some(60), false, None),
        ] {
            let conditions = match finished {
                true => {
                    json!([{"type": "Complete", "status": "True", "lastTransitionTime": "2026-01-01T00:00:00Z"}])
                }
                false => json!([]),
            };
            let job: Job = apimachinery::object::typed(&json!({"metadata": {}, "spec": {"template": {},
                "ttlSecondsAfterFinished": ttl}, "status": {"conditions": conditions}}))
            .unwrap();
            assert_eq!(left(&job, now).map(|d| d.as_secs()), want);
        }
    }
}
