//! Updates the services of a Compose project that run once, such as a migration of its database. These services are
//! Jobs.
//!
//! A Job cannot be changed, so the update replaces it, which runs it again. The update's record keeps the replaced Job.
//! Undoing the update recreates that Job without running it again: an old migration that meets newer data may destroy
//! it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use anyhow::{Context, Result, bail, ensure};
use application::compose::FAILED_IMAGES;
use application::verdict::WorkingPorts;
use application::{Application, ObjectRef, Workload};
use changes::images::UPDATE_BACKUP;
use client::{JsonApi, Resource};
use erased::Sort;
use k8s_openapi::api::batch::v1::{Job, JobSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::json;

use crate::record::{Baseline, Change, MANAGER, Record};
use crate::services::{prerequisites, runs_once};
use crate::survey::Survey;
use crate::workloads::{POLL_INTERVAL, STOP_TIMEOUT, Version};

/// Splits off the stages of an update that must succeed, in this order, before the remaining workloads get their
/// images. Each stage is a copy of `record` that is limited to some workloads.
///
/// Each changed Job is a stage. Before it comes a stage with the workloads that it depends on, if they change or were
/// stopped for the backup. Nothing else is watched meanwhile: the old version of an application may well fail on
/// migrated data.
pub fn stages(application: &Application, record: &Record) -> Vec<Record> {
    let is_changed = |workload: &&Workload| record.changes.iter().any(|change| change.is_of(workload));
    let stage = |workloads: &[&Workload]| {
        let is_part = |change: &&Change| workloads.iter().any(|workload| change.is_of(workload));
        let names = BTreeSet::from_iter(workloads.iter().map(|workload| workload.object.to_string()));
        Record {
            changes: record.changes.iter().filter(is_part).cloned().collect(),
            baseline: Baseline { workloads: &names & &record.baseline.workloads, ..Baseline::default() },
            ..record.clone()
        }
    };

    // This sorts each Job after the Jobs that it depends on, because it has more prerequisites than any of them.
    let mut jobs =
        Vec::from_iter(application.workloads.iter().filter(|job| runs_once(job)).filter(is_changed));
    jobs.order_by_key(|job| prerequisites(application, job).len());

    let mut stages = Vec::new();
    for job in jobs {
        let mut before = prerequisites(application, job);
        before.retain(|workload| (is_changed(workload) || record.backup.is_some()) && !runs_once(workload));
        stages.extend((!before.is_empty()).then(|| stage(&before)));
        stages.push(stage(&[job]));
    }
    stages
}

/// Returns a copy of the update's `record` for watching only the workloads that worked before and neither change nor
/// depend on a changed workload, and their ports other than web pages. These workloads can run again right after the
/// backup, and the update waits for them before its first Job. A Job may need one of them without naming it, such as a
/// database in another project.
pub fn unaffected(application: &Application, record: &Record) -> Record {
    let mut workloads = record.baseline.workloads.clone();
    for workload in &application.workloads {
        let mut needed = prerequisites(application, workload).into_iter().chain([workload]);
        if needed.any(|needed| record.changes_workload(needed)) {
            workloads.remove(&workload.object.to_string());
        }
    }

    let WorkingPorts { open, pages, .. } = &record.baseline.ports;
    let mut open = open - pages;
    open.retain(|port| port.split_once(':').is_some_and(|(workload, _)| workloads.contains(workload)));
    let ports = WorkingPorts { open, ..WorkingPorts::default() };
    Record {
        changes: Vec::new(),
        baseline: Baseline { workloads, ports, ..Baseline::default() },
        ..record.clone()
    }
}

/// Returns the changed Deployments and StatefulSets that are to have no pods until the update's Jobs have run, such as
/// `deployment/web`, each with its number of replicas. Leaves out those that are scaled to zero already. Empty if the
/// update changes no Job.
///
/// These workloads are scaled to zero, because blocking access to the data would block the Job too. Their old image
/// must not run meanwhile, because a restore would drop its writes, and their new image needs the migrated data.
pub fn waiting_workloads(survey: &Survey, record: &Record) -> BTreeMap<String, i32> {
    let waits = |workload: &&Workload| {
        !record.jobs.is_empty()
            && workload.object.namespace == record.namespace
            && record.changes_workload(workload)
            && matches!(workload.object.kind.as_str(), "Deployment" | "StatefulSet")
            && workload.desired_pods > 0
    };
    survey
        .workloads()
        .filter(waits)
        .map(|workload| (workload.object.to_string(), workload.desired_pods))
        .collect()
}

/// Replaces the update's Jobs that had an active pod before the update by Jobs with the new images, while the pods are
/// stopped for the backup. Such a Job may be a server, and would replace its stopped pod with another of the old image.
pub async fn replace_running(api: &JsonApi, record: &Record) -> Result<()> {
    let mut running = record.clone();
    running.jobs.retain(|job| job.status.as_ref().and_then(|status| status.active) > Some(0));
    replace(api, &running, Version::New).await
}

/// Reads the Kubernetes Jobs whose images the update in `record` changes, as they are now. Fails if one of them was
/// deleted.
pub async fn read(api: &JsonApi, record: &Record) -> Result<Vec<Job>> {
    let changes = record.changes.iter().filter(|change| change.is_of_job());
    let mut jobs = Vec::new();
    for name in BTreeSet::from_iter(changes.map(|change| change.name.as_str())) {
        let job = api.find_object(Some(&record.namespace), name).await?;
        jobs.push(job.with_context(|| format!("job/{name} was deleted"))?);
    }
    Ok(jobs)
}

/// Replaces the Kubernetes Jobs that the update in `record` changes by Jobs with the old or new images, unless they
/// have these images already. A Job with the new images runs; one with the old images runs only if it had not finished.
/// Also completes an interrupted replacement.
///
/// It leaves alone a Job that somebody else has replaced by a Job with another image.
pub async fn replace(api: &JsonApi, record: &Record, version: Version) -> Result<()> {
    for stored in &record.jobs {
        let name = stored.metadata.name.as_deref().unwrap_or_default();
        let changes =
            Vec::from_iter(record.changes.iter().filter(|change| change.is_of_job() && change.name == name));
        if changes.is_empty() {
            continue;
        }

        let live: Option<Job> = api.find_object(Some(&record.namespace), name).await?;
        if let Some(live) = &live {
            let has = |version| with_images(live, &changes, version) == *live;
            let is_known = live.metadata.uid == stored.metadata.uid || has(Version::New) || has(Version::Old);
            if !is_known {
                continue;
            }
            if !has(version) || live.metadata.deletion_timestamp.is_some() {
                delete(api, record, live, version).await.with_context(|| format!("replace job/{name}"))?;
            } else if version == Version::New {
                continue;
            }
        }

        let object = ObjectRef::of("Job", &stored.metadata);
        match version {
            Version::New => {
                run(api, &successor(stored, &changes)).await.with_context(|| format!("run {object}"))?
            }
            Version::Old => {
                recreate_old(api, stored, &changes).await.with_context(|| format!("restore {object}"))?;
            }
        }
    }
    Ok(())
}

/// Recreates each Job of the update in `record` that is missing, because an interrupted command has deleted it and not
/// created its replacement. The Job is as it was before the update, so that the Compose project is whole again.
pub async fn complete_project(api: &JsonApi, record: &Record) -> Result<()> {
    for stored in &record.jobs {
        if api
            .find_object::<Job>(Some(&record.namespace), stored.metadata.name.as_deref().unwrap_or_default())
            .await?
            .is_none()
        {
            recreate_old(api, stored, &[]).await?;
        }
    }
    Ok(())
}

fn with_images(job: &Job, changes: &[&Change], version: Version) -> Job {
    let mut job = job.clone();
    if let Some(pod) = job.spec.as_mut().and_then(|spec| spec.template.spec.as_mut()) {
        for container in pod.containers.iter_mut().chain(pod.init_containers.iter_mut().flatten()) {
            if let Some(change) = changes.iter().find(|change| change.container == container.name) {
                container.image = Some(version.image(change).to_owned());
            }
        }
    }
    job
}

/// Returns the Job that is to replace `stored`, a Job as it was before the update: a copy with the new images, and
/// without the fields that the cluster has assigned.
fn successor(stored: &Job, changes: &[&Change]) -> Job {
    let Job { metadata, spec, .. } = with_images(stored, changes, Version::New);
    let mut spec = JobSpec { selector: None, ..spec.unwrap_or_default() };
    if let Some(labels) = spec.template.metadata.as_mut().and_then(|pod| pod.labels.as_mut()) {
        labels.retain(|key, _| !key.ends_with("controller-uid") && !key.ends_with("job-name"));
    }

    let ObjectMeta { name, namespace, labels, mut annotations, .. } = metadata;
    annotations.iter_mut().for_each(|all| all.retain(|key, _| key != FAILED_IMAGES));
    let metadata = ObjectMeta { name, namespace, labels, annotations, ..ObjectMeta::default() };
    Job { metadata, spec: Some(spec), status: None }
}

/// Deletes the Job, and returns once it and its pods are gone. `version` is the version of the Job that will replace
/// it.
async fn delete(api: &JsonApi, record: &Record, job: &Job, version: Version) -> Result<()> {
    let path = Resource::of::<Job>()
        .object_path(Some(&record.namespace), job.metadata.name.as_deref().unwrap_or_default())?;
    let path = format!("{path}?fieldManager={MANAGER}");
    if version == Version::New {
        // By this annotation, `isopod undo` tells the first write of an update from the last write of the previous
        // update.
        api.merge_patch(&path, &json!({"metadata": {"annotations": {UPDATE_BACKUP: record.backup}}})).await?;
    }

    let uid = job.metadata.uid.as_deref().unwrap_or_default();
    api.delete_exactly(&path, uid, json!({"propagationPolicy": "Foreground"})).await?;
    let began = Instant::now();
    while api.refresh(job).await?.is_some() {
        ensure!(began.elapsed() < STOP_TIMEOUT, "its pods have not ended");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

async fn run(api: &JsonApi, job: &Job) -> Result<()> {
    let path = Resource::of::<Job>().path(job.metadata.namespace.as_deref());
    api.post(&format!("{path}?fieldManager={MANAGER}"), &json!(job)).await?;
    Ok(())
}

/// Recreates `stored`, a Job as it was before the update, with the old images. It runs only if it had not finished. The
/// new images of `changes` are recorded on it as failed.
async fn recreate_old(api: &JsonApi, stored: &Job, changes: &[&Change]) -> Result<()> {
    let mut job = with_images(stored, changes, Version::Old);
    if !changes.is_empty() {
        let failed = Vec::from_iter(changes.iter().map(|change| change.new.as_str()));
        job.metadata.annotations.get_or_insert_default().insert(FAILED_IMAGES.into(), failed.join(" "));
    }

    match recovery::recreate::create(api, &[json!(job)]).await.failed.pop() {
        Some((_, failure)) => bail!("{failure}"),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{job, project_with_migration, survey};

    fn change(kind: &str, name: &str) -> Change {
        let [kind, name, container, old, new] =
            [kind, name, "main", "app:1@sha256:old", "app:1@sha256:new"].map(String::from);
        Change { kind, name, container, old, new, ..Change::default() }
    }

    #[test]
    fn a_job_runs_after_what_it_depends_on_and_before_the_rest() {
        let seed = job(
            "a-seed",
            "app:1@sha256:old",
            json!({"migrate": {"condition": "service_completed_successfully"}}),
        );
        let survey = survey(&[project_with_migration(), vec![seed]].concat());

        for (changed, want) in [
            (
                "Deployment/web Job/a-seed Job/migrate Deployment/db",
                "deployment/db job/migrate deployment/db job/a-seed",
            ),
            ("Deployment/web Job/migrate", "job/migrate"),
            ("Deployment/web Deployment/db", ""),
        ] {
            let changes = changed.split(' ').filter_map(|word| word.split_once('/'));
            let mut record = Record {
                changes: changes.map(|(kind, name)| change(kind, name)).collect(),
                ..Record::default()
            };
            record.baseline.workloads = ["deployment/web".to_owned()].into();

            let stages = stages(&survey.listing.applications[0], &record);
            let order = Vec::from_iter(stages.iter().flat_map(|stage| &stage.changes).map(Change::workload));
            assert_eq!(order.join(" "), want);
            assert!(
                stages.iter().all(|stage| stage.baseline == Baseline::default()),
                "web is not watched meanwhile"
            );
        }
    }

    /// An update of `web` and `migrate` that has stopped the unchanged `db` for its backup.
    fn stopped_for_backup() -> Record {
        let mut record = Record {
            namespace: "home".into(),
            changes: vec![change("Deployment", "web"), change("Job", "migrate")],
            backup: Some("before".into()),
            jobs: vec![Job::default()],
            ..Record::default()
        };
        record.baseline.workloads = ["deployment/web", "deployment/db"].map(String::from).into();
        record.baseline.ports.open =
            ["deployment/web:22", "deployment/db:80", "deployment/db:5432"].map(String::from).into();
        record.baseline.ports.pages = ["deployment/db:80".to_owned()].into();
        record
    }

    #[test]
    fn a_job_waits_for_the_database_that_the_backup_has_stopped() {
        let survey = survey(&project_with_migration());
        let (application, record) = (&survey.listing.applications[0], stopped_for_backup());
        let database = BTreeSet::from(["deployment/db".to_owned()]);

        let first = &stages(application, &record)[0];
        assert!(first.changes.is_empty() && first.baseline.workloads == database);

        let Baseline { workloads, ports, .. } = unaffected(application, &record).baseline;
        assert_eq!((workloads, ports.open), (database, ["deployment/db:5432".to_owned()].into()));
    }

    #[test]
    fn the_changed_services_have_no_pods_while_a_job_migrates_their_data() {
        let survey = survey(&project_with_migration());
        let record = stopped_for_backup();

        assert_eq!(waiting_workloads(&survey, &record), [("deployment/web".to_owned(), 1)].into());
        assert!(waiting_workloads(&survey, &Record { jobs: Vec::new(), ..record }).is_empty());
    }

    #[test]
    fn the_successor_has_the_new_image_and_nothing_that_names_the_finished_job() {
        let mut stored = job("migrate", "app:1@sha256:old", json!({}));
        stored["metadata"]["uid"] = "1".into();
        stored["spec"]["selector"] = json!({"matchLabels": {"batch.kubernetes.io/controller-uid": "1"}});
        stored["spec"]["template"]["metadata"]["labels"] =
            json!({"batch.kubernetes.io/controller-uid": "1", "app": "a"});

        let successor =
            json!(successor(&apimachinery::object::typed(&stored).unwrap(), &[&change("Job", "migrate")]));
        let template = &successor["spec"]["template"];
        assert_eq!(template["spec"]["containers"][0]["image"], "app:1@sha256:new");
        assert_eq!(template["metadata"]["labels"], json!({"app": "a"}));
        assert!(
            ["/metadata/uid", "/spec/selector", "/status"]
                .iter()
                .all(|field| successor.pointer(field).is_none())
        );
    }
}
