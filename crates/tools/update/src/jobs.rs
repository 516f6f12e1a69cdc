//! The services of a Compose project that run once, such as a migration of its database. They are Jobs.
//!
//! A Job cannot be changed, so it is replaced, which runs it again. The journal keeps the one that it replaces. That
//! returns as finished: an old migration that meets newer data may destroy it.

use std::collections::BTreeSet;
use std::time::Instant;

use anyhow::{Context, Result, bail, ensure};
use application::compose::FAILED_IMAGES;
use application::{Application, ObjectRef, Workload};
use client::{JsonApi, Resource};
use erased::Sort;
use k8s_openapi::api::batch::v1::{Job, JobSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::json;
use undo::images::UPDATE_BACKUP;

use crate::journal::{Baseline, Change, Journal, MANAGER};
use crate::services::{prerequisites, runs_once};
use crate::workloads::{POLL_INTERVAL, STOP_TIMEOUT, Version};

/// The parts of an update that must have succeeded, in this order, before the remaining workloads get their images.
///
/// Each Job is a part, and so are the changed workloads that it depends on. Nothing else is watched meanwhile: the old
/// version of an application may well fail on migrated data.
pub fn stages(application: &Application, journal: &Journal) -> Vec<Journal> {
    let is_changed = |workload: &&Workload| journal.changes.iter().any(|change| change.is_of(workload));
    let stage = |workloads: &[&Workload]| {
        let is_part = |change: &&Change| workloads.iter().any(|workload| change.is_of(workload));
        let names = BTreeSet::from_iter(workloads.iter().map(|workload| workload.object.to_string()));
        Journal {
            changes: journal.changes.iter().filter(is_part).cloned().collect(),
            baseline: Baseline { workloads: &names & &journal.baseline.workloads, ..Baseline::default() },
            ..journal.clone()
        }
    };

    // A Job has more prerequisites than any of those has.
    let mut jobs =
        Vec::from_iter(application.workloads.iter().filter(|job| runs_once(job)).filter(is_changed));
    jobs.order_by_key(|job| prerequisites(application, job).len());

    let mut stages = Vec::new();
    for job in jobs {
        let mut before = prerequisites(application, job);
        before.retain(|workload| is_changed(workload) && !runs_once(workload));
        stages.extend((!before.is_empty()).then(|| stage(&before)));
        stages.push(stage(&[job]));
    }
    stages
}

/// The Jobs that the journal changes, as they are now.
pub async fn read(api: &JsonApi, journal: &Journal) -> Result<Vec<Job>> {
    let changes = journal.changes.iter().filter(|change| change.is_of_job());
    let mut jobs = Vec::new();
    for name in BTreeSet::from_iter(changes.map(|change| change.name.as_str())) {
        let job = api.find_object(Some(&journal.namespace), name).await?;
        jobs.push(job.with_context(|| format!("job/{name} was deleted"))?);
    }
    Ok(jobs)
}

/// Gives the journal's Jobs a version, unless they have it. Also completes an interrupted replacement.
///
/// On the way back, it leaves alone a Job to which somebody else has given another image.
pub async fn replace(api: &JsonApi, journal: &Journal, version: Version) -> Result<()> {
    for stored in &journal.jobs {
        let name = stored.metadata.name.as_deref().unwrap_or_default();
        let changes =
            Vec::from_iter(journal.changes.iter().filter(|change| change.is_of_job() && change.name == name));
        if changes.is_empty() {
            continue;
        }

        let live: Option<Job> = api.find_object(Some(&journal.namespace), name).await?;
        if let Some(live) = &live {
            let has = |version| with_images(live, &changes, version) == *live;
            let is_known = live.metadata.uid == stored.metadata.uid || has(Version::New) || has(Version::Old);
            if !is_known {
                continue;
            }
            if !has(version) || live.metadata.deletion_timestamp.is_some() {
                delete(api, journal, live, version).await.with_context(|| format!("replace job/{name}"))?;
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
                bring_back(api, stored, &changes).await.with_context(|| format!("bring back {object}"))?;
            }
        }
    }
    Ok(())
}

/// Brings back, unchanged, each Job that an interrupted replacement has deleted, so that the project is whole again.
pub async fn complete_project(api: &JsonApi, journal: &Journal) -> Result<()> {
    for stored in &journal.jobs {
        if api
            .find_object::<Job>(Some(&journal.namespace), stored.metadata.name.as_deref().unwrap_or_default())
            .await?
            .is_none()
        {
            bring_back(api, stored, &[]).await?;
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

/// A Job with the new images, and without what the cluster has assigned to the stored one.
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

/// Returns once the Job and its pods are gone.
async fn delete(api: &JsonApi, journal: &Journal, job: &Job, version: Version) -> Result<()> {
    let path = Resource::of::<Job>()
        .object_path(Some(&journal.namespace), job.metadata.name.as_deref().unwrap_or_default())?;
    let path = format!("{path}?fieldManager={MANAGER}");
    if version == Version::New {
        // By this annotation, `isopod undo` tells the first write of an update from the last of the one before.
        api.merge_patch(&path, &json!({"metadata": {"annotations": {UPDATE_BACKUP: journal.backup}}}))
            .await?;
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

/// Creates the stored Job, which runs only if it had not finished. It records the images of `changes` as taken back.
async fn bring_back(api: &JsonApi, stored: &Job, changes: &[&Change]) -> Result<()> {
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
            let mut journal = Journal {
                changes: changes.map(|(kind, name)| change(kind, name)).collect(),
                ..Journal::default()
            };
            journal.baseline.workloads = ["deployment/web".to_owned()].into();

            let stages = stages(&survey.listing.applications[0], &journal);
            let order = Vec::from_iter(stages.iter().flat_map(|stage| &stage.changes).map(Change::workload));
            assert_eq!(order.join(" "), want);
            assert!(
                stages.iter().all(|stage| stage.baseline == Baseline::default()),
                "web is not watched meanwhile"
            );
        }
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
