//! job-controller: runs pods to completion.

mod gang;
mod indexes;
mod metrics;
mod plan;
mod policy;
mod retries;
#[cfg(test)]
mod tests;

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use apimachinery::object::Encoded;
use client::{Delta, EventRecorder, Informer, WorkQueue, reference};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use jiff::Timestamp;
use k8s_openapi::api::batch::v1::{Job, JobCondition, JobStatus};
use k8s_openapi::api::core::v1::{
    EnvVar, EnvVarSource, Namespace, ObjectFieldSelector, Pod, PodTemplateSpec,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::api::{Patch, PatchParams};
use memchr::memmem::Finder;
use parking_lot::Mutex;
use serde_json::json;
use tokio::time::Instant;

use self::metrics::{Metrics, SyncLabels};
use crate::Context;
use crate::support::errors::{ApiError, IgnoreNotFound};
use crate::support::expectations::{Expectations, OwnWrites, RECHECK};
use crate::support::ownership::{self, Owner, Terms};
use crate::support::pacing;
use crate::support::pod_control::{create_pod, delete_pod, pod_from_template, slow_start};
use crate::support::pods;
use crate::support::selectors;
use crate::support::status::update_status;
use crate::support::workers::run_workers;
use gang::Gangs;
use plan::{FINALIZER, INDEX, Plan, Work, has_finalizer, plan};
use retries::{Backoff, Failures};

/// Pods counted in one sync. Their UIDs pass through the status, which must stay small.
const UNCOUNTED_MAX: usize = 500;
/// The longest wait after a failed sync. No event tells when a quota has room for a pod again.
const RETRY_MAX: Duration = Duration::from_secs(60);
/// So many pods are passed over in the time that one is decoded.
const SKIPS_PER_VISIT: usize = 100;
const OURS: &str = "kubernetes.io/job-controller";
/// Pod changes are batched for this long into one status update.
const BATCH_PERIOD: Duration = Duration::from_millis(100);

struct Controller {
    ctx: Context,
    jobs: Informer<Job>,
    pods: Informer<Pod>,
    namespaces: Informer<Namespace>,
    queue: WorkQueue<String>,
    /// Orphaned pods that still have the tracking finalizer.
    orphan_queue: WorkQueue<String>,
    expectations: Expectations,
    statuses: OwnWrites,
    backoffs: Mutex<HashMap<String, Backoff>>,
    /// UIDs of pods whose finalizer was removed and which the informer may still show with it, by job UID.
    counted: Mutex<HashMap<String, HashSet<String>>>,
    recorder: EventRecorder,
    /// Set if gang scheduling of jobs is enabled.
    gangs: Option<Gangs>,
    metrics: Metrics,
}

pub(crate) async fn run(ctx: Context) -> anyhow::Result<()> {
    let Some(gangs) = ctx.shutdown.run_until_cancelled(Gangs::start(&ctx)).await else { return Ok(()) };
    let controller = Arc::new(Controller {
        jobs: ctx.client.informer(),
        pods: ctx.client.informer(),
        namespaces: ctx.client.informer(),
        queue: ctx.queue("job"),
        orphan_queue: ctx.queue("job_orphan_pod"),
        expectations: Expectations::default(),
        statuses: OwnWrites::default(),
        backoffs: Mutex::default(),
        counted: Mutex::default(),
        recorder: ctx.client.recorder("job-controller", ""),
        gangs,
        metrics: Metrics::new(ctx.families()),
        ctx: ctx.clone(),
    });
    ownership::index_by_controller(&controller.pods);
    let c = controller.clone();
    ctx.subscribe(&controller.jobs, move |delta| {
        if let Delta::Deleted(job) = delta {
            c.queue_tracked_pods(job.uid());
            c.statuses.forget(job.uid());
            c.counted.lock().remove(job.uid());
            c.backoffs.lock().remove(job.uid());
            c.expectations.forget(&delta.key());
        }
        if let Delta::Added(job) = delta
            && let Some(manager) = c.jobs.decode(job).and_then(|j| external_controller(&j).map(str::to_owned))
        {
            c.metrics.external_controller(&manager);
        }
        c.queue.add(delta.key());
    });
    controller.jobs.synced().await;
    let c = controller.clone();
    ctx.subscribe(&controller.namespaces, move |delta| {
        if delta.object().attributes.deleting {
            c.jobs.list(Some(delta.object().name())).iter().for_each(|job| c.queue.add(job.key()));
        }
    });
    let c = controller.clone();
    ctx.subscribe(&controller.pods, move |delta| c.pod_changed(delta));
    controller.pods.synced().await;
    let (c, s) = (controller.clone(), controller.clone());
    tokio::join!(
        run_workers(
            controller.queue.clone(),
            ctx.workers("concurrent-job-syncs"),
            ctx.scope_of(&controller.jobs),
            move |key| {
                let controller = c.clone();
                async move { controller.sync(&key).await }
            }
        ),
        run_workers(controller.orphan_queue.clone(), 2, ctx.scope(), move |key| {
            let controller = s.clone();
            async move { controller.sync_orphan(&key).await }
        }),
    );
    Ok(())
}

impl Controller {
    fn pod_changed(&self, delta: &Delta) {
        let pod = delta.object();
        let owner = pod.attributes.controller().filter(|o| *o.kind == *"Job");
        let job = owner.and_then(|o| {
            self.jobs.get(pod.namespace(), &o.name).filter(|j| j.uid() == &*o.uid).map(|j| j.key())
        });
        let was = delta.old().and_then(|old| {
            let owner = old.attributes.controller().filter(|o| *o.kind == *"Job")?;
            Some(format!("{}/{}", old.namespace(), owner.name))
        });
        if let Some(was) = was.filter(|w| job.as_ref() != Some(w)) {
            self.queue.add(was);
        }
        if let Some(key) = job {
            self.expectations.observe(&key, delta);
            self.queue.add_after(key, BATCH_PERIOD);
        } else if !matches!(delta, Delta::Deleted(_)) {
            if may_be_tracked(pod) {
                self.orphan_queue.add(pod.key());
            }
            let same = |old: &Arc<Encoded>| {
                old.attributes.labels == pod.attributes.labels && old.attributes.controller().is_none()
            };
            if pod.attributes.controller().is_none() && !delta.old().is_some_and(same) {
                self.offer(pod);
            }
        }
    }

    fn queue_tracked_pods(&self, job_uid: &str) {
        for pod in ownership::controlled_by(&self.pods, job_uid).iter().filter(|pod| may_be_tracked(pod)) {
            self.orphan_queue.add(pod.key());
        }
    }

    /// Orphans that a job's selector matches may be adopted.
    fn offer(&self, pod: &Encoded) {
        selectors::adopters(&self.jobs, pod).into_iter().for_each(|key| self.queue.add(key));
    }

    /// Removes the tracking finalizer from a pod whose job is deleted or finished.
    async fn sync_orphan(&self, key: &str) -> anyhow::Result<Option<Duration>> {
        let Some(pod) = self.pods.get_key_typed(key).filter(has_finalizer) else { return Ok(None) };
        let controller = pod.metadata.owner_references.iter().flatten().find(|o| o.controller == Some(true));
        if let Some(owner) = controller {
            if owner.api_version != "batch/v1" || owner.kind != "Job" {
                return Ok(None);
            }
            let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
            // The informer of jobs may be behind that of pods.
            let job = self.ctx.client.namespaced::<Job>(namespace).get_opt(&owner.name).await?;
            let job = job.filter(|job| job.metadata.uid.as_ref() == Some(&owner.uid));
            if job.is_some_and(|job| !plan::is_finished(&job) || external_controller(&job).is_some()) {
                return Ok(None);
            }
        } else {
            // Give a job time to adopt the pod.
            let old =
                pod.metadata.creation_timestamp.as_ref().map(|t| self.ctx.clock.now().duration_since(t.0));
            if old.is_some_and(|age| age.as_secs() < 2) && !pods::is_deleting(&pod) {
                return Ok(Some(Duration::from_secs(2)));
            }
        }
        self.remove_finalizer(&pod).await?;
        Ok(None)
    }

    /// Returns the changed pod, unless it is gone.
    async fn remove_finalizer(&self, pod: &Pod) -> kube::Result<Option<Pod>> {
        // Not by replacing the list: the cached pod may lack a finalizer that another controller has just added.
        let patch =
            json!({"metadata": {"uid": pods::uid(pod), "$deleteFromPrimitiveList/finalizers": [FINALIZER]}});
        let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
        let api = self.ctx.client.namespaced::<Pod>(namespace);
        api.patch(pods::name(pod), &PatchParams::default(), &Patch::Strategic(patch)).await.ignore_not_found()
    }

    async fn sync(&self, key: &str) -> anyhow::Result<Option<Duration>> {
        let Some(job) = self.jobs.get_key_typed(key) else { return Ok(None) };
        let uid = job.metadata.uid.as_deref().unwrap_or_default();
        // An old status lacks pods whose finalizer is gone by now, and their work would be done again.
        if self.statuses.lags(&self.ctx, uid, &job).await? {
            return Ok(Some(RECHECK));
        }
        if external_controller(&job).is_some() {
            return Ok(None);
        }
        if plan::is_finished(&job) {
            self.queue_tracked_pods(uid);
            return Ok(None);
        }
        let (start, mut sync) = (Instant::now(), None);
        let result = self.reconcile(key, job, &mut sync).await;
        if result.is_err() {
            self.queue.add_after(key.to_owned(), RETRY_MAX);
        }
        if let Some(sync) = sync {
            self.metrics.synced(sync, result.is_ok(), start.elapsed());
        }
        result
    }

    async fn reconcile(
        &self,
        key: &str,
        mut job: Job,
        sync: &mut Option<SyncLabels>,
    ) -> anyhow::Result<Option<Duration>> {
        let spec = job.spec.clone().unwrap_or_default();
        let owner = Owner::of(&job);
        let settled = self.expectations.satisfied(key, self.pods.revision());
        let selector = selectors::from_optional(spec.selector.as_ref());
        let terms = Terms { finalizer: Some(FINALIZER), ..Terms::default() };
        let owned = ownership::claim::<Job, Pod>(&self.ctx, &self.pods, &owner, &selector, terms).await?;
        if owned.iter().any(|pod| pod.attributes.controller().is_none()) {
            // An adopted pod counts once the informer shows it with the finalizer, which queues the job again.
            return Ok(None);
        }
        let visited = pods_to_visit(&owned);
        self.queue.throttle(key.to_owned(), pacing::pause(visited.len() + owned.len() / SKIPS_PER_VISIT));
        let all: Vec<Pod> =
            visited.into_iter().filter_map(|p| self.pods.decode_without_managed_fields(p)).collect();
        let counted = {
            let mut counted = self.counted.lock();
            match counted.get_mut(&owner.uid) {
                Some(set) => {
                    set.retain(|uid| all.iter().any(|p| pods::uid(p) == uid && has_finalizer(p)));
                    set.clone()
                }
                None => HashSet::new(),
            }
        };
        if let Some(gangs) = &self.gangs {
            gangs.assign(&mut job, &owner, &all).await?;
        }
        let now = self.ctx.clock.now();
        let status = job.status.get_or_insert_default();
        let uncounted = status.uncounted_terminated_pods.get_or_insert_default();
        uncounted.failed.get_or_insert_default();
        uncounted.succeeded.get_or_insert_default();
        let before = status.clone();
        let suspended = spec.suspend.unwrap_or(false);
        if status.start_time.is_none() && !suspended {
            status.start_time = Some(Time(now));
        }
        let backoff = self.backoffs.lock().get(&owner.uid).copied().unwrap_or_default();
        let mut plan = plan(&job, &all, &counted, backoff, settled, now);
        // No replacement can follow, and the job itself is deleted only after the last pod of its namespace.
        if self.namespaces.get("", &owner.namespace).is_some_and(|namespace| namespace.attributes.deleting) {
            plan.awaiting_retry.clear();
        }
        *sync = Some(SyncLabels::new(&job, &plan, settled));
        tracing::debug!(
            parallelism = spec.parallelism,
            completions = spec.completions,
            active = plan.active.len(),
            succeeded = before.succeeded,
            failed = before.failed,
            backoff_limit = spec.backoff_limit,
            suspended,
            waiting_for_cache = !settled,
            create = if let Work::Create(pods) = &plan.work { pods.len() } else { 0 },
            delete = if let Work::Delete(pods) = &plan.work { pods.len() } else { 0 },
            finish_reason = plan.finish.as_ref().and_then(|condition| condition.reason.as_deref()),
            seconds_to_recheck = plan.again.map(|delay| delay.as_secs()),
            "planned the Job's pods"
        );

        let failure = self.work(key, &job, &owner, &mut plan, settled).await;
        // The deadline must not wait for the backoff of a sync that fails.
        if let Some(delay) = plan.again {
            self.queue.add_after(key.to_owned(), delay);
        }
        self.record_suspension(&mut job, &plan, now);
        let status = job.status.get_or_insert_default();
        // The API omits a zero here, and a status that differs from the stored one is written.
        status.active = Some(plan.active.len() as i32).filter(|n| *n > 0);
        status.ready = Some(plan.ready);
        status.terminating = Some(plan.terminating);
        self.track(&mut job, &owner, &all, &counted, &plan, before, now).await?;
        self.backoffs.lock().insert(owner.uid.clone(), plan.backoff);
        failure?;
        let waits = !self.expectations.satisfied(key, self.pods.revision())
            || (!suspended && !plan.awaiting_retry.is_empty());
        Ok(waits.then_some(RECHECK))
    }

    /// Creates and deletes pods. Afterwards `plan` holds the active pods, and `finish` is cleared if finishing must
    /// wait.
    async fn work(
        &self,
        key: &str,
        job: &Job,
        owner: &Owner,
        plan: &mut Plan,
        settled: bool,
    ) -> anyhow::Result<()> {
        if plan.finish.is_some() {
            let doomed = plan.active.clone();
            let result = self.delete(key, job, plan, doomed).await;
            if !plan.active.is_empty() || !settled {
                plan.finish = None;
                plan.again = Some(Duration::from_secs(1));
            }
            return result;
        }
        match std::mem::take(&mut plan.work) {
            Work::Nothing => Ok(()),
            Work::Delete(doomed) => self.delete(key, job, plan, doomed).await,
            Work::Create(wanted) => self.create(key, job, owner, plan, wanted).await,
        }
    }

    async fn delete(&self, key: &str, job: &Job, plan: &mut Plan, doomed: Vec<Pod>) -> anyhow::Result<()> {
        if doomed.is_empty() {
            return Ok(());
        }
        self.expectations.expect_deletions(key, doomed.iter().map(|p| pods::uid(p).to_owned()));
        let (regarding, finishing) = (reference(job), plan.finish.is_some());
        let mut deletions: FuturesUnordered<_> = doomed
            .iter()
            .map(|pod| {
                let regarding = &regarding;
                async move {
                    let result = async {
                        // A pod that a running job no longer needs has not failed, so it must not be counted.
                        if !finishing
                            && has_finalizer(pod)
                            && let Some(untracked) = self.remove_finalizer(pod).await?
                        {
                            // A job that fails counts every pod that its cache shows with the finalizer.
                            self.expectations.wrote(key, &untracked.metadata);
                        }
                        delete_pod(&self.ctx, &self.recorder, regarding, pods::name(pod), pods::uid(pod))
                            .await
                    }
                    .await;
                    if result.is_err() {
                        self.expectations.deletion_observed(key, pods::uid(pod));
                    }
                    (pod, result.ignore_not_found())
                }
            })
            .collect();
        let mut failure = None;
        while let Some((pod, result)) = deletions.next().await {
            match result {
                Ok(_) => {
                    plan.active.retain(|p| pods::uid(p) != pods::uid(pod));
                    plan.ready -= i32::from(pods::is_ready(pod));
                    plan.terminating += 1;
                }
                Err(error) => failure = Some(error),
            }
        }
        failure.map_or(Ok(()), |e| Err(e.into()))
    }

    async fn create(
        &self,
        key: &str,
        job: &Job,
        owner: &Owner,
        plan: &mut Plan,
        wanted: Vec<Option<(i32, Failures)>>,
    ) -> anyhow::Result<()> {
        let spec = job.spec.clone().unwrap_or_default();
        self.expectations.expect_creations(key, wanted.len());
        let regarding = reference(job);
        let made = Mutex::new(Vec::new());
        let (created, failure) = slow_start(wanted.len(), |i| {
            let per_index = spec.backoff_limit_per_index.is_some();
            let pod = new_pod(&spec.template, owner, wanted[i], per_index);
            let (regarding, made) = (&regarding, &made);
            async move {
                let saved = create_pod(&self.ctx, &self.recorder, regarding, &pod).await;
                match saved.and_then(|saved| saved.decode::<Pod>()) {
                    Err(error) if error.is_namespace_terminating() => {
                        self.expectations.creation_observed(key);
                        Ok(())
                    }
                    Err(error) => Err(error),
                    Ok(pod) => {
                        self.expectations.wrote(key, &pod.metadata);
                        made.lock().push(pod);
                        Ok(())
                    }
                }
            }
        })
        .await;
        for _ in created..wanted.len() {
            self.expectations.creation_observed(key);
        }
        self.metrics.pods_created(job, plan, created, failure.is_some());
        plan.active.append(&mut made.lock());
        failure.map_or(Ok(()), |e| Err(e.into()))
    }

    fn record_suspension(&self, job: &mut Job, plan: &Plan, now: Timestamp) {
        let Some(suspended) = plan.suspended else { return };
        let (wanted, reason, message, event) = match suspended {
            true => ("True", "JobSuspended", "Job suspended", "Suspended"),
            false => ("False", "JobResumed", "Job resumed", "Resumed"),
        };
        let regarding = reference(job);
        let status = job.status.get_or_insert_default();
        let conditions = status.conditions.get_or_insert_default();
        let present = conditions.iter_mut().find(|c| c.type_ == "Suspended");
        let new = JobCondition {
            status: wanted.to_owned(),
            ..plan::new_condition("Suspended", reason, message, now)
        };
        match present {
            Some(c) if c.status == wanted => return,
            Some(c) => *c = new,
            // A job that was never suspended is not reported as resumed.
            None if !suspended => return,
            None => conditions.push(new),
        }
        status.start_time = (!suspended).then_some(Time(now));
        self.recorder.normal(&regarding, event, message);
    }

    /// Counts finished pods in three steps, so that a crash neither loses nor double-counts one: adds their UIDs to
    /// the status, removes their finalizers, then moves them into the counters.
    async fn track(
        &self,
        job: &mut Job,
        owner: &Owner,
        all: &[Pod],
        counted: &HashSet<String>,
        plan: &Plan,
        before: JobStatus,
        now: Timestamp,
    ) -> anyhow::Result<()> {
        let spec = job.spec.clone().unwrap_or_default();
        let completions = spec.completions.unwrap_or(1);
        let indexed = plan::is_indexed(&spec);
        let failing = plan.finish.as_ref().is_some_and(|c| c.type_ == "FailureTarget");
        let deleting = job.metadata.deletion_timestamp.is_some();
        let tracked: Vec<&Pod> =
            all.iter().filter(|p| has_finalizer(p) && !counted.contains(pods::uid(p))).collect();
        let mut reported = before.clone();
        let status = job.status.get_or_insert_default();
        count_those_without_finalizer(status, &tracked, indexed);

        let uncounted = status.uncounted_terminated_pods.get_or_insert_default();
        let (good, bad) =
            (uncounted.succeeded.get_or_insert_default(), uncounted.failed.get_or_insert_default());
        let mut release: Vec<&Pod> = Vec::new();
        let mut all_counted = true;
        for &pod in &tracked {
            if release.len() == UNCOUNTED_MAX {
                all_counted = false;
                break;
            }
            let uid = pods::uid(pod).to_owned();
            let failed = policy::has_failed(&spec, pod);
            if pods::phase(pod) == "Succeeded" {
                // Completed indexes are not counted by UID.
                if !indexed && !good.contains(&uid) && !bad.contains(&uid) {
                    good.push(uid);
                }
            } else if (failed && !plan.awaiting_retry.contains(&uid)) || plan.finish.is_some() || deleting {
                let known = bad.contains(&uid);
                let action = policy::failure_action(spec.pod_failure_policy.as_ref(), pod);
                // It is the only record of the verdict until the status has it.
                if matches!(action, policy::Failure::FailJob(_)) && plan.finish.is_none() && !deleting {
                    continue;
                }
                let counts = action != policy::Failure::Ignore;
                let ours = !indexed || plan::index_of(pod, completions).is_some();
                if !known && counts && ours && (failed || failing) {
                    bad.push(uid);
                }
            } else {
                continue;
            }
            release.push(pod);
        }
        if let Some(done) = &plan.succeeded_indexes {
            status.succeeded = Some(done.len() as i32).filter(|n| *n > 0);
            status.completed_indexes = Some(indexes::format(done)).filter(|t| !t.is_empty());
            status.failed_indexes = plan.failed_indexes.as_ref().map(indexes::format);
        }
        let mut finished = plan.finish.clone();
        if let Some(target) = &plan.finish {
            if plan::condition(status, &target.type_).is_none() {
                status.conditions.get_or_insert_default().push(target.clone());
            }
            let kind = if failing { "Failed" } else { "Complete" };
            finished = Some(plan::new_condition(
                kind,
                target.reason.as_deref().unwrap_or_default(),
                target.message.as_deref().unwrap_or_default(),
                now,
            ));
        }
        if !release.is_empty() {
            if *status != before {
                self.write(job).await?;
                self.metrics.pods_finished(job, &reported);
                reported = job.status.clone().unwrap_or_default();
            }
            // The status has these pods now, so a later sync would not count them towards the backoff.
            self.backoffs.lock().insert(owner.uid.clone(), plan.backoff);
            self.release(owner, &release).await?;
            let left: Vec<&Pod> = tracked
                .iter()
                .copied()
                .filter(|p| !release.iter().any(|r| pods::uid(r) == pods::uid(p)))
                .collect();
            count_those_without_finalizer(job.status.get_or_insert_default(), &left, indexed);
        }
        let written = release.is_empty().then_some(before);
        let status = job.status.get_or_insert_default();
        // Unfinished pods would change the counters afterwards.
        let mut event = None;
        if let Some(condition) = finished.filter(|_| plan.terminating <= 0 && all_counted) {
            // A suspension removes it, and the API server requires it of a finished job that had work to do.
            if spec.completions != Some(0) {
                status.start_time.get_or_insert(Time(now));
            }
            if condition.type_ == "Complete" {
                status.completion_time = Some(Time(now));
            }
            status.ready = Some(0);
            status.conditions.get_or_insert_default().push(condition.clone());
            event = Some(condition);
        }
        if written.is_some_and(|before| before == *status) {
            return Ok(());
        }
        self.write(job).await?;
        self.metrics.pods_finished(job, &reported);
        if let Some(condition) = event {
            let reason = condition.reason.as_deref().unwrap_or_default();
            self.metrics.finished(job, condition.type_ == "Complete", reason);
            let text = condition.message.clone().unwrap_or_default();
            match condition.type_.as_str() {
                "Complete" => self.recorder.normal(&reference(job), "Completed", "Job completed"),
                _ => self.recorder.warning(&reference(job), reason, text),
            }
        }
        Ok(())
    }

    async fn write(&self, job: &mut Job) -> kube::Result<()> {
        if let Some(updated) = update_status(&self.ctx, &*job).await? {
            self.statuses.record(updated.metadata.uid.as_deref().unwrap_or_default(), &updated.metadata);
            *job = updated;
        }
        Ok(())
    }

    async fn release(&self, owner: &Owner, pods_done: &[&Pod]) -> kube::Result<()> {
        let mut removals: FuturesUnordered<_> =
            pods_done.iter().map(|pod| async move { (*pod, self.remove_finalizer(pod).await) }).collect();
        let mut failure = None;
        while let Some((pod, result)) = removals.next().await {
            match result {
                Ok(_) => {
                    let mut counted = self.counted.lock();
                    counted.entry(owner.uid.clone()).or_default().insert(pods::uid(pod).to_owned());
                }
                Err(error) => failure = Some(error),
            }
        }
        failure.map_or(Ok(()), Err)
    }
}

/// The pods that a sync must decode. The job's status has counted those that have ended and lost their finalizer. One of
/// them stays, since any pod names the job's scheduling group.
fn pods_to_visit(owned: &[Arc<Encoded>]) -> Vec<&Encoded> {
    let is_counted = |pod: &&Encoded| {
        matches!(pod.attributes.field("status.phase"), Some("Succeeded" | "Failed")) && !may_be_tracked(pod)
    };
    let (counted, mut others): (Vec<_>, Vec<_>) = owned.iter().map(Arc::as_ref).partition(is_counted);

    others.extend(counted.first());
    others
}

/// Rules out nearly all pods without the tracking finalizer, without decoding them.
fn may_be_tracked(pod: &Encoded) -> bool {
    static NAME: LazyLock<Finder<'_>> = LazyLock::new(|| Finder::new(FINALIZER));
    NAME.find(&pod.body).is_some()
}

/// The controller that manages a job in place of this one, if one does.
fn external_controller(job: &Job) -> Option<&str> {
    job.spec.as_ref()?.managed_by.as_deref().filter(|manager| *manager != OURS)
}

/// Moves UIDs whose finalizer is gone into the counters.
fn count_those_without_finalizer(status: &mut JobStatus, tracked: &[&Pod], indexed: bool) {
    let uncounted = status.uncounted_terminated_pods.get_or_insert_default();
    let count = |list: &mut Option<Vec<String>>| {
        let list = list.get_or_insert_default();
        let before = list.len();
        list.retain(|uid| tracked.iter().any(|p| pods::uid(p) == uid));
        (before - list.len()) as i32
    };
    let (good, bad) = (count(&mut uncounted.succeeded), count(&mut uncounted.failed));
    if !indexed {
        status.succeeded =
            Some(status.succeeded.unwrap_or(0) + good).filter(|n| *n > 0 || status.succeeded.is_some());
    }
    status.failed = Some(status.failed.unwrap_or(0) + bad).filter(|n| *n > 0 || status.failed.is_some());
}

fn new_pod(
    template: &PodTemplateSpec,
    owner: &Owner,
    index: Option<(i32, Failures)>,
    per_index: bool,
) -> Pod {
    let mut pod = pod_from_template(template, owner);
    let finalizers = pod.metadata.finalizers.get_or_insert_default();
    if !finalizers.iter().any(|f| f == FINALIZER) {
        finalizers.push(FINALIZER.to_owned());
    }
    let Some((index, failures)) = index else { return pod };
    let text = index.to_string();
    let suffix = format!("-{index}-");
    let mut prefix = owner.name.clone();
    prefix.truncate(63 - 5 - suffix.len());
    pod.metadata.generate_name = Some(prefix + &suffix);
    pod.metadata.labels.get_or_insert_default().insert(INDEX.to_owned(), text.clone());
    let annotations = pod.metadata.annotations.get_or_insert_default();
    annotations.insert(INDEX.to_owned(), text);
    if per_index {
        failures.annotate(annotations);
    }
    if let Some(spec) = &mut pod.spec {
        spec.hostname = Some(format!("{}-{index}", owner.name));
        let variable = EnvVar {
            name: "JOB_COMPLETION_INDEX".to_owned(),
            value_from: Some(EnvVarSource {
                field_ref: Some(ObjectFieldSelector {
                    field_path: format!("metadata.labels['{INDEX}']"),
                    ..ObjectFieldSelector::default()
                }),
                ..EnvVarSource::default()
            }),
            ..EnvVar::default()
        };
        for container in spec.containers.iter_mut().chain(spec.init_containers.iter_mut().flatten()) {
            let env = container.env.get_or_insert_default();
            if !env.iter().any(|v| v.name == variable.name) {
                env.push(variable.clone());
            }
        }
    }
    pod
}
