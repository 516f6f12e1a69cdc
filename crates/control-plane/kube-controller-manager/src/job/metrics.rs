//! The job controller's metrics.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::batch::v1::{Job, JobStatus};
use metrics::{Families, Family};

use super::plan::{self, Plan, Work};

pub(super) struct Metrics {
    syncs: Arc<Family>,
    sync_time: Arc<Family>,
    finished: Arc<Family>,
    pods_finished: Arc<Family>,
    pods_created: Arc<Family>,
    external_controller: Arc<Family>,
}

/// The metric labels of one job sync, with upstream's values.
#[derive(Clone, Copy)]
pub(super) struct SyncLabels {
    mode: &'static str,
    action: &'static str,
}

impl SyncLabels {
    pub(super) fn new(job: &Job, plan: &Plan, settled: bool) -> SyncLabels {
        let action = match &plan.work {
            _ if plan.finish.is_some() => "reconciling",
            Work::Create(_) => "pods_created",
            Work::Delete(_) => "pods_deleted",
            Work::Nothing if settled => "tracking",
            Work::Nothing => "reconciling",
        };
        SyncLabels { mode: mode(job), action }
    }
}

fn mode(job: &Job) -> &'static str {
    match job.spec.as_ref().is_some_and(plan::is_indexed) {
        true => "Indexed",
        false => "NonIndexed",
    }
}

impl Metrics {
    pub(super) fn new(families: &Families) -> Metrics {
        const SYNC: &[&str] = &["completion_mode", "result", "action"];
        const SECONDS: &[f64] = &[
            0.004, 0.008, 0.016, 0.032, 0.064, 0.128, 0.256, 0.512, 1.024, 2.048, 4.096, 8.192, 16.384,
            32.768, 65.536,
        ];
        Metrics {
            syncs: families.counter("job_controller_job_syncs_total", "[STABLE] Syncs of jobs.", SYNC),
            sync_time: families.histogram(
                "job_controller_job_sync_duration_seconds",
                "[STABLE] How long the sync of a job took.",
                SYNC,
                SECONDS,
            ),
            finished: families.counter(
                "job_controller_jobs_finished_total",
                "[STABLE] Jobs that finished.",
                &["completion_mode", "result", "reason"],
            ),
            pods_finished: families.counter(
                "job_controller_job_pods_finished_total",
                "[STABLE] Finished pods counted in their Job's status.",
                &["completion_mode", "result"],
            ),
            pods_created: families.counter(
                "job_controller_job_pods_creation_total",
                "[ALPHA] Pods created for jobs, by the reason.",
                &["reason", "status"],
            ),
            external_controller: families.counter(
                "job_controller_jobs_by_external_controller_total",
                "[ALPHA] New jobs that another controller manages.",
                &["controller_name"],
            ),
        }
    }

    pub(super) fn synced(&self, sync: SyncLabels, success: bool, time: Duration) {
        let labels = [sync.mode, if success { "success" } else { "error" }, sync.action];
        self.syncs.inc(&labels);
        self.sync_time.took(&labels, time);
    }

    pub(super) fn finished(&self, job: &Job, success: bool, reason: &str) {
        self.finished.inc(&[mode(job), if success { "succeeded" } else { "failed" }, reason]);
    }

    /// Counts the finished pods added to a job's status since `before`.
    pub(super) fn pods_finished(&self, job: &Job, before: &JobStatus) {
        let Some(now) = &job.status else { return };
        for (result, now, before) in
            [("succeeded", now.succeeded, before.succeeded), ("failed", now.failed, before.failed)]
        {
            let more = now.unwrap_or(0) - before.unwrap_or(0);
            if more > 0 {
                self.pods_finished.add(&[mode(job), result], f64::from(more));
            }
        }
    }

    pub(super) fn pods_created(&self, job: &Job, plan: &Plan, created: usize, failed: bool) {
        let spec = job.spec.as_ref();
        let only_failed = spec.and_then(|s| s.pod_replacement_policy.as_deref()) == Some("Failed");
        let some_failed = job.status.as_ref().and_then(|s| s.failed).unwrap_or(0) > 0;
        let reason = match (only_failed, some_failed) {
            (true, true) => "recreate_failed",
            _ if some_failed || plan.terminating > 0 => "recreate_terminating_or_failed",
            _ => "new",
        };
        if created > 0 {
            self.pods_created.add(&[reason, "succeeded"], created as f64);
        }
        if failed {
            self.pods_created.inc(&[reason, "failed"]);
        }
    }

    pub(super) fn external_controller(&self, controller: &str) {
        self.external_controller.inc(&[controller]);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn finished_pods_are_counted_by_what_the_status_gains() {
        let families = Families::default();
        let metrics = Metrics::new(&families);
        let job: Job = apimachinery::object::typed(
            &json!({"metadata": {}, "spec": {"template": {}, "completionMode": "Indexed"},
            "status": {"succeeded": 3, "failed": 1}}),
        )
        .unwrap();
        metrics.pods_finished(&job, &JobStatus { succeeded: Some(1), ..JobStatus::default() });
        metrics.pods_finished(&job, job.status.as_ref().unwrap());
        assert_eq!(metrics.pods_finished.get(&["Indexed", "succeeded"]), 2.0);
        assert_eq!(metrics.pods_finished.get(&["Indexed", "failed"]), 1.0);
    }
}
