//! cronjob-controller: creates Jobs on a schedule.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use apimachinery::cron::Schedule;
use client::{EventRecorder, Informer, reference};
use erased::Sort;
use jiff::Timestamp;
use jiff::tz::TimeZone;
use k8s_openapi::api::batch::v1::{CronJob, CronJobSpec, Job, JobStatus};
use k8s_openapi::api::core::v1::ObjectReference;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use kube::api::{DeleteParams, PostParams};
use metrics::Family;

use crate::Context;
use crate::support::dates::requeue_when_clock_is_set;
use crate::support::deletion;
use crate::support::errors::{ApiError, message};
use crate::support::ownership::{self, Owner};
use crate::support::status::update_status;
use crate::support::workers::run_workers;

const SCHEDULED_AT: &str = "batch.kubernetes.io/cronjob-scheduled-timestamp";
/// More missed start times than this suggest clock skew.
const MISSED_MAX: usize = 100;

struct Controller {
    ctx: Context,
    crons: Informer<CronJob>,
    jobs: Informer<Job>,
    recorder: EventRecorder,
    /// The delay between a job's scheduled time and its creation.
    delay: Arc<Family>,
}

pub(crate) async fn run(ctx: Context) -> anyhow::Result<()> {
    let controller = Arc::new(Controller {
        crons: ctx.client.informer(),
        jobs: ctx.client.informer(),
        recorder: ctx.client.recorder("cronjob-controller", ""),
        delay: ctx.families().histogram(
            "cronjob_controller_job_creation_skew_duration_seconds",
            "[STABLE] Delay between a CronJob's scheduled time and the creation of its Job.",
            &[],
            &[1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0, 128.0, 256.0, 512.0],
        ),
        ctx: ctx.clone(),
    });
    ownership::index_by_controller(&controller.jobs);
    let queue = ctx.queue("cronjob");
    let (q, c) = (queue.clone(), controller.clone());
    ctx.subscribe(&controller.crons, move |delta| {
        let edit = delta.old().and_then(|old| c.crons.decode(old).zip(c.crons.decode(delta.object())));
        let wait = edit.and_then(|(old, new)| wait_after_edit(&old, &new, c.ctx.clock.now()));
        q.add_after(delta.key(), wait.unwrap_or_default());
    });
    controller.crons.synced().await;
    let q = queue.clone();
    ctx.subscribe(&controller.jobs, move |delta| {
        for job in [Some(delta.object()), delta.old()].into_iter().flatten() {
            if let Some(owner) = job.attributes.controller().filter(|o| *o.kind == *"CronJob") {
                q.add(format!("{}/{}", job.namespace(), owner.name));
            }
        }
    });
    controller.jobs.synced().await;
    let _requeuing = requeue_when_clock_is_set(&queue, &controller.crons);
    run_workers(
        queue,
        ctx.workers("concurrent-cron-job-syncs"),
        ctx.scope_of(&controller.crons),
        move |key| {
            let controller = controller.clone();
            async move { controller.sync(&key).await }
        },
    )
    .await;
    Ok(())
}

fn ended(status: Option<&JobStatus>) -> Option<&str> {
    let conditions = status?.conditions.as_ref()?;
    let done =
        conditions.iter().find(|c| matches!(c.type_.as_str(), "Complete" | "Failed") && c.status == "True");
    done.map(|c| c.type_.as_str())
}

/// The zone a schedule is read in. Zones beyond UTC come from the system's database.
fn zone(spec: &CronJobSpec) -> Result<TimeZone, String> {
    static LOCAL: LazyLock<TimeZone> = LazyLock::new(|| local_zone(std::env::var("TZ").ok().as_deref()));
    match spec.time_zone.as_deref() {
        None => Ok(LOCAL.clone()),
        Some("UTC" | "Etc/UTC") => Ok(TimeZone::UTC),
        Some(name) => apimachinery::clock::time_zone(name).ok_or_else(|| format!("unknown time zone {name}")),
    }
}

/// The zone of this process, given its variable `TZ`: a name or a file. UTC if there is no such zone.
fn local_zone(variable: Option<&str>) -> TimeZone {
    let name = variable.unwrap_or("/etc/localtime").trim_start_matches(':');
    let zone = match name.starts_with('/') {
        true => std::fs::read(name).ok().and_then(|data| TimeZone::tzif("Local", &data).ok()),
        false => apimachinery::clock::time_zone(name),
    };
    zone.unwrap_or(TimeZone::UTC)
}

/// The state of a schedule at the current time.
#[derive(Debug, Default, PartialEq)]
struct Due {
    /// The most recent unmet schedule time.
    at: Option<Timestamp>,
    missed: usize,
    next: Option<Timestamp>,
}

fn due(cron: &CronJob, schedule: &Schedule, zone: &TimeZone, now: Timestamp) -> Due {
    let last = cron.status.as_ref().and_then(|s| s.last_schedule_time.as_ref());
    let mut from = last.or(cron.metadata.creation_timestamp.as_ref()).map_or(now, |t| t.0);
    let earliest = |limit: i64| now.checked_sub(Duration::from_secs(limit.max(0) as u64)).ok();
    if let Some(earliest) = cron.spec.starting_deadline_seconds.and_then(earliest) {
        from = from.max(earliest);
    }
    let times = std::iter::successors(schedule.next(from, zone), |at| schedule.next(*at, zone));
    let missed: Vec<Timestamp> = times.take_while(|at| *at <= now).take(MISSED_MAX + 1).collect();
    let at = missed.last().map(|at| latest(schedule, zone, *at, now));
    Due { at, missed: missed.len(), next: schedule.next(at.unwrap_or(from), zone) }
}

/// The last schedule time up to `now`, given an earlier one. There may be millions in between.
fn latest(schedule: &Schedule, zone: &TimeZone, mut known: Timestamp, now: Timestamp) -> Timestamp {
    let seconds = |from: Timestamp, to: Timestamp| to.duration_since(from).as_secs().unsigned_abs();
    if let Schedule::Every(period) = schedule {
        let behind = seconds(known, now);
        return known + Duration::from_secs(behind - behind % period.as_secs().max(1));
    }
    // There is none after `end`.
    let mut end = now;
    while seconds(known, end) > 1 {
        let middle = known + Duration::from_secs(seconds(known, end) / 2);
        match schedule.next(middle, zone).filter(|at| *at <= now) {
            Some(at) => known = at,
            None => end = middle,
        }
    }
    known
}

fn until_just_after(at: Timestamp, now: Timestamp) -> Duration {
    Duration::try_from(at.duration_since(now)).unwrap_or_default() + Duration::from_millis(100)
}

/// The time to the first run of a changed schedule. A sync at the edit would start a job for one of its past times.
fn wait_after_edit(old: &CronJob, new: &CronJob, now: Timestamp) -> Option<Duration> {
    if old.spec.schedule == new.spec.schedule && old.spec.time_zone == new.spec.time_zone {
        return None;
    }
    let (schedule, zone) = (Schedule::parse(&new.spec.schedule).ok()?, zone(&new.spec).ok()?);
    due(new, &schedule, &zone, now).next.map(|next| until_just_after(next, now))
}

impl Controller {
    async fn sync(&self, key: &str) -> anyhow::Result<Option<Duration>> {
        let Some(mut cron) = self.crons.get_key_typed(key) else { return Ok(None) };
        let spec = cron.spec.clone();
        let owner = Owner::of(&cron);
        let before = cron.status.clone().unwrap_or_default();
        cron.status.get_or_insert_default();
        let children: Vec<Job> = ownership::controlled_by(&self.jobs, &owner.uid)
            .iter()
            .filter(|j| j.namespace() == owner.namespace)
            .filter_map(|j| self.jobs.decode(j))
            .collect();
        self.follow(&mut cron, &owner, &children).await?;
        self.clean_up(&cron, &owner, &spec, &children).await;
        let mut again = Ok(None);
        if !owner.deleting && !spec.suspend.unwrap_or(false) {
            again = self.start(&mut cron, &owner, &spec).await;
        } else {
            tracing::debug!("starting no Job: the CronJob is suspended or being deleted");
        }
        // Also if no job could be started: the finished ones that this status records may have been deleted above.
        if cron.status.as_ref() != Some(&before) {
            update_status(&self.ctx, &cron).await?;
        }
        again
    }

    /// Brings `status.active` up to date with the jobs.
    async fn follow(&self, cron: &mut CronJob, owner: &Owner, children: &[Job]) -> anyhow::Result<()> {
        let regarding = reference(cron);
        let status = cron.status.get_or_insert_default();
        let active = status.active.get_or_insert_default();
        for job in children {
            let (name, uid) = (job.metadata.name.clone().unwrap_or_default(), job.metadata.uid.clone());
            let listed = active.iter().position(|r| r.uid == uid);
            match (listed, ended(job.status.as_ref())) {
                (Some(at), Some(how)) => {
                    active.remove(at);
                    let text = format!("Saw completed job: {name}, condition: {how}");
                    self.recorder.normal(&regarding, "SawCompletedJob", text);
                    let done = job.status.as_ref().and_then(|s| s.completion_time.clone());
                    if how == "Complete" && done > status.last_successful_time {
                        status.last_successful_time = done;
                    }
                }
                (None, None) => {
                    // Check the live CronJob: the job may only be missing from a stale cached status.
                    let live =
                        self.ctx.client.namespaced::<CronJob>(&owner.namespace).get_opt(&owner.name).await?;
                    let entries = live.and_then(|live| live.status?.active).unwrap_or_default();
                    if let Some(entry) = entries.into_iter().find(|r| r.uid == uid) {
                        // The concurrency policy must count it.
                        active.push(entry);
                    } else {
                        let text = format!("Saw a job that the controller did not create or forgot: {name}");
                        self.recorder.warning(&regarding, "UnexpectedJob", text);
                    }
                }
                (None, Some("Complete")) => {
                    let done = job.status.as_ref().and_then(|s| s.completion_time.clone());
                    if done > status.last_successful_time {
                        status.last_successful_time = done;
                    }
                }
                _ => {}
            }
        }
        let mut kept = Vec::new();
        for entry in active.drain(..) {
            let name = entry.name.clone().unwrap_or_default();
            let present = children.iter().any(|j| j.metadata.uid == entry.uid);
            let api = self.ctx.client.namespaced::<Job>(&owner.namespace);
            if present || api.get_opt(&name).await?.is_some_and(|j| j.metadata.uid == entry.uid) {
                kept.push(entry);
            } else {
                let text = format!("Active job went missing: {name}");
                self.recorder.normal(&regarding, "MissingJob", text);
            }
        }
        status.active = Some(kept).filter(|a| !a.is_empty());
        Ok(())
    }

    /// Deletes finished jobs beyond the history limits. A failure must not stop the schedule: it is recorded as an
    /// event, and the next sync tries again.
    async fn clean_up(&self, cron: &CronJob, owner: &Owner, spec: &CronJobSpec, children: &[Job]) {
        for (how, limit) in
            [("Complete", spec.successful_jobs_history_limit), ("Failed", spec.failed_jobs_history_limit)]
        {
            let Some(limit) = limit else { continue };
            let mut ended: Vec<&Job> = children
                .iter()
                .filter(|j| ended(j.status.as_ref()) == Some(how) && j.metadata.deletion_timestamp.is_none())
                .collect();
            ended.order_by_key(|j| {
                let start = j.status.as_ref().and_then(|s| s.start_time.as_ref()).map(|t| t.0);
                (start.is_none(), start, j.metadata.name.clone())
            });
            let surplus = ended.len().saturating_sub(limit.max(0) as usize);
            for job in ended.into_iter().take(surplus) {
                if let Err(error) = self.delete(cron, owner, &reference(job)).await {
                    tracing::debug!(error = format!("{error:#}"), "failed to delete a finished Job");
                }
            }
        }
    }

    async fn delete(&self, cron: &CronJob, owner: &Owner, job: &ObjectReference) -> anyhow::Result<()> {
        let same = DeleteParams {
            preconditions: deletion::of_uid(job.uid.as_deref()).preconditions,
            ..DeleteParams::background()
        };
        let job = job.name.as_deref().unwrap_or_default();
        let api = self.ctx.client.namespaced::<Job>(&owner.namespace);
        match api.delete(job, &same).await {
            Ok(_) => self.recorder.normal(&reference(cron), "SuccessfulDelete", format!("Deleted job {job}")),
            Err(error) if error.is_not_found() => {}
            Err(error) => {
                let text = format!("Deleted job: {}", message(&error));
                self.recorder.warning(&reference(cron), "FailedDelete", text);
                return Err(error.into());
            }
        }
        Ok(())
    }

    /// Starts the job that is due and returns the time until the next one.
    async fn start(
        &self,
        cron: &mut CronJob,
        owner: &Owner,
        spec: &CronJobSpec,
    ) -> anyhow::Result<Option<Duration>> {
        let regarding = reference(cron);
        let zone = match zone(spec) {
            Ok(zone) => zone,
            Err(why) => {
                self.recorder.warning(&regarding, "UnknownTimeZone", why);
                return Ok(None);
            }
        };
        let schedule = match Schedule::parse(&spec.schedule) {
            Ok(schedule) => schedule,
            Err(why) => {
                let text = format!("unparseable schedule: {:?} : {why}", spec.schedule);
                self.recorder.warning(&regarding, "UnparseableSchedule", text);
                return Ok(None);
            }
        };
        let now = self.ctx.clock.now();
        let due = due(cron, &schedule, &zone, now);
        let Some(next) = due.next else {
            let text = format!(
                "invalid schedule: {} : time difference between two schedules is less than 1 second",
                spec.schedule
            );
            self.recorder.warning(&regarding, "InvalidSchedule", text);
            return Ok(None);
        };
        tracing::debug!(
            schedule = spec.schedule,
            time_zone = zone.iana_name(),
            due = due.at.map(tracing::field::display),
            runs_due = due.missed,
            %next,
            concurrency_policy = spec.concurrency_policy,
            "evaluated the CronJob's schedule"
        );

        let again = Some(until_just_after(next, now));
        let Some(at) = due.at else { return Ok(again) };
        if due.missed > MISSED_MAX {
            self.recorder.warning(
                &regarding,
                "TooManyMissedTimes",
                "too many missed start times. Set or decrease .spec.startingDeadlineSeconds or check clock skew",
            );
        }
        if spec.starting_deadline_seconds.is_some_and(|limit| now.duration_since(at).as_secs() > limit) {
            let text = format!("Missed scheduled time to start a job: {at}");
            self.recorder.warning(&regarding, "MissSchedule", text);
            return Ok(again);
        }
        let name = format!("{}-{}", owner.name, at.as_second() / 60);
        let status = cron.status.get_or_insert_default();
        let active = status.active.clone().unwrap_or_default();
        let served = status.last_schedule_time.as_ref().is_some_and(|t| t.0 == at);
        if served || active.iter().any(|r| r.name.as_ref() == Some(&name)) {
            return Ok(again);
        }
        match spec.concurrency_policy.as_deref() {
            Some("Forbid") if !active.is_empty() => {
                self.recorder.normal(
                    &regarding,
                    "JobAlreadyActive",
                    "Not starting job because prior execution is running and concurrency policy is Forbid",
                );
                return Ok(again);
            }
            Some("Replace") => {
                for entry in &active {
                    self.delete(cron, owner, entry).await?;
                }
                cron.status.get_or_insert_default().active = None;
            }
            _ => {}
        }
        let job = new_job(owner, spec, &name, at, &zone);
        let api = self.ctx.client.namespaced::<Job>(&owner.namespace);
        let created_job = match api.create(&PostParams::default(), &job).await {
            Ok(created_job) => {
                self.recorder.normal(&regarding, "SuccessfulCreate", format!("Created job {name}"));
                let created = created_job.metadata.creation_timestamp.as_ref().map_or(now, |t| t.0);
                self.delay.observe(&[], created.duration_since(at).as_secs_f64());
                created_job
            }
            Err(error) if error.is_namespace_terminating() => return Ok(None),
            Err(error) if error.is_already_exists() => {
                let created_job = api.get(&name).await?;
                let ours = created_job.metadata.owner_references.iter().flatten().any(|r| r.uid == owner.uid);
                anyhow::ensure!(ours, "job {name} exists and is not owned by this CronJob");
                created_job
            }
            Err(error) => {
                let text = format!("Error creating job: {}", message(&error));
                self.recorder.warning(&regarding, "FailedCreate", text);
                return Err(error.into());
            }
        };
        let status = cron.status.get_or_insert_default();
        if ended(created_job.status.as_ref()).is_none() {
            status.active.get_or_insert_default().push(ObjectReference {
                api_version: Some("batch/v1".to_owned()),
                kind: Some("Job".to_owned()),
                namespace: created_job.metadata.namespace.clone(),
                name: created_job.metadata.name.clone(),
                uid: created_job.metadata.uid.clone(),
                resource_version: created_job.metadata.resource_version.clone(),
                field_path: None,
            });
        }
        status.last_schedule_time = Some(Time(at));
        Ok(again)
    }
}

fn new_job(owner: &Owner, spec: &CronJobSpec, name: &str, at: Timestamp, zone: &TimeZone) -> Job {
    let template = spec.job_template.clone();
    let meta = template.metadata.unwrap_or_default();
    let mut annotations = meta.annotations.unwrap_or_default();
    let local = at.to_zoned(zone.clone());
    let text = match local.offset().seconds() == 0 {
        true => apimachinery::clock::rfc3339_seconds(at),
        false => local.strftime("%Y-%m-%dT%H:%M:%S%:z").to_string(),
    };
    annotations.insert(SCHEDULED_AT.to_owned(), text);
    Job {
        metadata: ObjectMeta {
            name: Some(name.to_owned()),
            namespace: Some(owner.namespace.clone()),
            labels: meta.labels,
            annotations: Some(annotations),
            creation_timestamp: None,
            owner_references: Some(vec![owner.reference()]),
            ..ObjectMeta::default()
        },
        spec: template.spec,
        status: None,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::support::fake_api::FakeApi;

    #[test]
    fn finds_the_latest_unmet_schedule_time_and_missed_runs() {
        let now: Timestamp = "2026-01-01T00:10:30Z".parse().unwrap();
        let minute = Schedule::parse("* * * * *").unwrap();
        let t = |s: &str| Some(format!("2026-01-01T00:{s}Z").parse::<Timestamp>().unwrap());
        for (last, deadline, want) in [
            (Some("2026-01-01T00:10:00Z"), None, (None, 0)),
            (Some("2026-01-01T00:09:00Z"), None, (t("10:00"), 1)),
            (Some("2026-01-01T00:05:00Z"), None, (t("10:00"), 5)),
            (None, None, (t("10:00"), 10)),
            (None, Some(90), (t("10:00"), 1)),
            (None, Some(20), (None, 0)),
        ] {
            let cron: CronJob = apimachinery::object::typed(&json!({
                "metadata": {"creationTimestamp": "2026-01-01T00:00:30Z"},
                "spec": {"schedule": "", "jobTemplate": {}, "startingDeadlineSeconds": deadline},
                "status": {"lastScheduleTime": last}}))
            .unwrap();
            let due = due(&cron, &minute, &TimeZone::UTC, now);
            assert_eq!((due.at, due.missed), want, "{last:?} {deadline:?}");
            assert_eq!(due.next, t("11:00"));
        }
    }

    #[test]
    fn only_the_last_of_thousands_of_missed_times_is_due() {
        let cron: CronJob =
            apimachinery::object::typed(&json!({"metadata": {"creationTimestamp": "2025-01-01T00:00:00Z"},
            "spec": {"schedule": "", "jobTemplate": {}, "startingDeadlineSeconds": i64::MAX}}))
            .unwrap();
        let at = |time: &str| format!("2026-01-01T{time}:00Z").parse::<Timestamp>().unwrap();
        for (schedule, want) in [("* 3 * * *", "03:59"), ("* * * * *", "15:10"), ("@every 30m", "15:00")] {
            let due = due(&cron, &Schedule::parse(schedule).unwrap(), &TimeZone::UTC, at("15:10"));
            assert_eq!(due.at, Some(at(want)), "{schedule}");
            assert!(due.missed > MISSED_MAX && due.next > Some(at("15:10")), "{schedule}");
        }
    }

    #[test]
    fn the_local_zone_is_the_one_that_tz_names() {
        // Version 1 of the format: no transitions, and one offset of an hour.
        let counts = [0u32, 0, 0, 0, 1, 4].map(u32::to_be_bytes).concat();
        let data = [&b"TZif"[..], &[0; 16], &counts, &3600u32.to_be_bytes(), &[0, 0], b"CET\0"].concat();
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, data).unwrap();
        for (variable, want) in [(&*format!(":{}", file.path().display()), 3600), ("", 0), ("No/Where", 0)] {
            assert_eq!(
                local_zone(Some(variable)).to_offset(Timestamp::UNIX_EPOCH).seconds(),
                want,
                "{variable}"
            );
        }
    }

    const START: &str = "POST /apis/batch/v1/namespaces/default/jobs";

    /// Runs a CronJob that is due and keeps one complete job. `jobs` are the namespaces and names of those it has.
    async fn run_with_history(jobs: [(&str, &str); 2]) -> FakeApi {
        let cron = json!({"metadata": {"namespace": "default", "name": "c", "uid": "c",
                "creationTimestamp": "2020-01-01T00:00:00Z"},
            "spec": {"schedule": "* * * * *", "timeZone": "UTC", "jobTemplate": {}, "successfulJobsHistoryLimit": 1}});
        let owner =
            json!({"apiVersion": "batch/v1", "kind": "CronJob", "name": "c", "uid": "c", "controller": true});
        let mut objects = vec![("cronjobs", cron)];
        for (namespace, name) in jobs {
            let metadata =
                json!({"namespace": namespace, "name": name, "uid": name, "ownerReferences": [owner]});
            let status = json!({"conditions": [{"type": "Complete", "status": "True"}]});
            objects.push(("jobs", json!({"metadata": metadata, "status": status})));
        }
        let api = FakeApi::with(objects).await;
        tokio::spawn(run(api.ctx.clone()));
        api
    }

    #[tokio::test]
    async fn a_job_of_another_namespace_does_not_displace_the_history() {
        let api = run_with_history([("default", "a"), ("other", "b")]).await;
        api.next(START).await;
    }

    #[tokio::test]
    async fn a_finished_job_that_cannot_be_deleted_does_not_stop_the_schedule() {
        let api = run_with_history([("default", "a"), ("default", "b")]).await;
        api.next("DELETE /apis/batch/v1/namespaces/default/jobs/a").await.fail(403, "Forbidden").await;
        api.next(START).await;
    }

    #[tokio::test]
    async fn a_success_is_recorded_although_the_next_job_is_refused() {
        const AT: &str = "2020-01-01T00:01:00Z";
        let cron = json!({"metadata": {"namespace": "n", "name": "c", "uid": "c", "creationTimestamp": AT},
            "spec": {"schedule": "* * * * *", "jobTemplate": {}}});
        let owner =
            json!({"apiVersion": "batch/v1", "kind": "CronJob", "name": "c", "uid": "c", "controller": true});
        let job = json!({"metadata": {"namespace": "n", "name": "j", "ownerReferences": [owner]},
            "status": {"completionTime": AT, "conditions": [{"type": "Complete", "status": "True"}]}});
        let api = FakeApi::with(vec![("cronjobs", cron), ("jobs", job)]).await;
        tokio::spawn(run(api.ctx.clone()));
        api.next("POST /apis/batch/v1/namespaces/n/jobs").await.fail(403, "Forbidden").await;
        let write = api.next("PUT /apis/batch/v1/namespaces/n/cronjobs/c/status").await;
        assert_eq!(write.body["status"]["lastSuccessfulTime"], AT);
    }

    #[tokio::test]
    async fn a_running_job_that_only_the_live_status_lists_forbids_the_next() {
        let mut cron = json!({"metadata": {"namespace": "n", "name": "c", "uid": "c",
                "creationTimestamp": "2020-01-01T00:00:00Z"},
            "spec": {"schedule": "* * * * *", "concurrencyPolicy": "Forbid", "jobTemplate": {}}});
        let owner =
            json!({"apiVersion": "batch/v1", "kind": "CronJob", "name": "c", "uid": "c", "controller": true});
        let job =
            json!({"metadata": {"namespace": "n", "name": "j", "uid": "j", "ownerReferences": [owner]}});
        let api = FakeApi::with(vec![("cronjobs", cron.clone()), ("jobs", job)]).await;
        tokio::spawn(run(api.ctx.clone()));
        cron["status"] = json!({"active": [{"name": "j", "uid": "j"}]});
        api.next("GET /apis/batch/v1/namespaces/n/cronjobs/c").await.answer(200, &cron).await;
        let write = api.next("PUT /apis/batch/v1/namespaces/n/cronjobs/c/status").await;
        assert_eq!(write.body["status"]["active"], cron["status"]["active"]);
    }

    #[test]
    fn an_edit_of_the_schedule_waits_for_its_next_time() {
        let cron = |schedule: &str| -> CronJob {
            apimachinery::object::typed(
                &json!({"metadata": {}, "status": {"lastScheduleTime": "2026-01-01T03:00:00Z"},
                "spec": {"schedule": schedule, "timeZone": "UTC", "jobTemplate": {}}}),
            )
            .unwrap()
        };
        let now: Timestamp = "2026-01-01T14:00:00Z".parse().unwrap();
        for (schedule, hours) in [("0 5 * * *", Some(15)), ("0 3 * * *", None), ("never", None)] {
            let wait = wait_after_edit(&cron("0 3 * * *"), &cron(schedule), now);
            assert_eq!(wait.map(|wait| wait.as_secs() / 3600), hours, "{schedule}");
        }
    }
}
