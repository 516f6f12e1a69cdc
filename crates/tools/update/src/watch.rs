//! Decides whether an update stays, from the health checks of its applications. Undoing the update costs the data that
//! was written since the backup, so a fault counts only in a changed workload, or in a workload or port that worked
//! before.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Result, bail};
use application::check::{Sample, Watch};
use application::image_names::digest_in;
use application::verdict::{Depth, Fault, Observation, Scope, State, WorkingPorts};
use application::{Application, Readiness, Workload};
use client::JsonApi;
use k8s_openapi::api::core::v1::Pod;

use crate::record::{Baseline, Change, Record};
use crate::services;
use crate::survey::{Survey, find_container, has_ended};
use crate::workloads::{Version, present_image};

#[derive(Clone, Copy, Debug, clap::Args)]
#[group(skip)]
pub struct Patience {
    /// How long the application may take to answer, for example to migrate its database
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = terminal::duration::positive, requires = "target")]
    pub wait_timeout: Duration,
    /// How long it must then go on answering without a restart
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = terminal::duration::parse, requires = "target")]
    pub watch: Duration,
}

/// The result of watching an application on the old or new images.
pub enum Outcome {
    /// The application passes: nothing is worse than before the update. The strings describe its problems that do not
    /// count, because they are in workloads or ports that did not work before either.
    Holds(Vec<String>),
    /// The application does not work on these images. Each string is a line that describes a problem.
    Fails(Vec<String>),
    /// Somebody else has changed the image of the named workload, such as `deployment/web`.
    Superseded(String),
}

/// Finds the workloads and ports that work now, before the update. `members` are the updated application, followed by
/// the applications that are backed up with it.
pub async fn baseline(api: &JsonApi, members: &[&Application]) -> Result<Baseline> {
    let now = Observation::make(api, &Scope::new(Some(&members[0].namespace), Depth::Ports)).await?;
    let mut baseline = Baseline::default();
    let mut ports = Vec::new();

    for (application, verdict) in
        now.verdicts().filter(|(own, _)| members.iter().any(|member| member.scope() == own.scope()))
    {
        let working = application.workloads.iter().filter(|workload| {
            workload.desired_pods > 0 && workload.readiness == Readiness::Ready
                || services::must_succeed(application, workload)
        });
        baseline.workloads.extend(working.map(|workload| workload.object.to_string()));

        ports.extend(verdict.ports.iter().filter(|port| verdict.fault_of(port).is_none()));
        verdict
            .faults
            .iter()
            .for_each(|fault| terminal::note!("note: already before the update, {}", fault.text));
    }

    // The URLs that answered this machine are left out. An image cannot break the route to its pod, and a proxy that is
    // down must not cost the application its data.
    let ports = WorkingPorts { reached: BTreeSet::new(), ..ports.into_iter().collect() };
    Ok(Baseline { ports, ..baseline })
}

/// Watches the health of the application that `record` updates, on its old or new images, until it has stayed healthy
/// for `patience.watch`, or has failed or run out of time. Only the workloads and ports that worked before count and,
/// on the new images, the changed workloads. Also ends if somebody else has changed an image.
pub async fn watch(api: &JsonApi, record: &Record, version: Version, patience: Patience) -> Result<Outcome> {
    let mut watch = Watch::new(patience.wait_timeout, patience.watch);

    loop {
        // A silent API server or node says nothing about the application, and must not cost its data.
        match observe(api, record, version).await {
            Err(error) => watch.retry(error)?,
            Ok((survey, sample, earlier_faults)) => {
                let is_foreign =
                    |change: &&Change| present_image(&survey, change) != Some(version.image(change));
                if let Some(change) = record.changes.iter().find(is_foreign) {
                    return Ok(Outcome::Superseded(change.workload()));
                }

                match watch.decide(sample) {
                    Some(faults) if faults.is_empty() => return Ok(Outcome::Holds(earlier_faults)),
                    Some(faults) => return Ok(Outcome::Fails(explain(api, faults).await)),
                    None => {}
                }
            }
        }
        watch.pause().await;
    }
}

/// Checks the health of the updated application's namespace once. Returns the namespace's applications, a sample with
/// the faults (observed problems) that count against the images of `version`, and the texts of the application's other
/// faults. A fault counts if its port or workload worked before the update or, on the new images, if its workload was
/// changed.
async fn observe(api: &JsonApi, record: &Record, version: Version) -> Result<(Survey, Sample, Vec<String>)> {
    let scope = Scope::new(Some(&record.namespace), Depth::Ports);
    let now = Observation::make_again(api, &scope, &record.baseline.ports).await?;

    let mut sample = Sample::default();
    let mut earlier_faults = Vec::new();
    for (application, verdict) in now.verdicts() {
        for fault in verdict.faults.iter().filter(|fault| fault.state != State::Unfinished) {
            let workload = application.workloads.iter().find(|workload| workload.object == fault.object);
            let counts = match &fault.port {
                Some(port) => record.baseline.includes(port),
                None => workload.is_some_and(|workload| is_watched(workload, record, version)),
            };

            if counts {
                sample.faults.push(fault.clone());
            } else if application.name == record.application {
                earlier_faults.push(fault.text.clone());
            }
        }
    }

    sample.look_for_rest(api, &record.namespace, &now).await;

    let survey = Survey { objects: now.objects, listing: now.listing, ..Survey::default() }.complete()?;
    for workload in survey.workloads().filter(|workload| is_watched(workload, record, version)) {
        let changes = Vec::from_iter(record.changes.iter().filter(|change| change.is_of(workload)));
        sample.follow(workload, !changes.is_empty());
        sample.faults.extend(pending_change(&survey, workload, &changes, version));
    }

    if let Some(fault) = sample.faults.iter().min_by_key(|fault| fault.state)
        && fault.state == State::Unchecked
    {
        bail!("{}", fault.text);
    }
    Ok((survey, sample, earlier_faults))
}

fn is_watched(workload: &Workload, record: &Record, version: Version) -> bool {
    let has_worked = record.baseline.workloads.contains(&workload.object.to_string());
    let is_updated = version == Version::New && record.changes.iter().any(|change| change.is_of(workload));

    // When the update is undone, a migration does not run again.
    if workload.object.kind == "Job" {
        return has_worked && is_updated;
    }
    workload.desired_pods > 0 && (has_worked || is_updated)
}

/// Returns a problem that keeps the update waiting, if the workload looks ready without having tried the images of
/// `version`: a Job has not finished, or the update strategy has spared pods with other images. `changes` are those of
/// this workload.
fn pending_change(
    survey: &Survey,
    workload: &Workload,
    changes: &[&Change],
    version: Version,
) -> Option<Fault> {
    let mut pods = survey.pods_of(workload).into_iter().filter(|pod| !has_ended(pod));
    let text = match workload.readiness {
        Readiness::Ready | Readiness::Stopped if workload.object.kind == "Job" => "has not finished",
        Readiness::Ready if pods.any(|pod| !changes.iter().all(|change| runs(pod, change, version))) => {
            "has not replaced its pods"
        }
        _ => return None,
    };
    Some(Fault::new(State::NotReady, &workload.object, format!("{} {text}", workload.object)))
}

/// Whether the pod's container has the change's image of `version`. Compares only the digests, because a webhook may
/// give a pod the name of a mirror.
fn runs(pod: &Pod, change: &Change, version: Version) -> bool {
    let container = pod.spec.as_ref().and_then(|spec| find_container(spec, &change.container));
    container.and_then(|container| digest_in(container.image.as_deref()?)) == digest_in(version.image(change))
}

/// Returns the lines that tell the user why the application fails on its images: the texts of `faults`, the problems
/// that the health check has observed, followed by the diagnosis of `isopod why` for the failing workloads. It has to
/// run while their pods still exist.
async fn explain(api: &JsonApi, faults: Vec<Fault>) -> Vec<String> {
    let mut lines: Vec<String> = faults.iter().map(|fault| fault.text.clone()).collect();
    lines.extend(why::explain(api.clone(), faults).await);
    lines
}
