//! Decides whether an update stays, from the health checks of its applications. Undoing the update costs the data that
//! was written since the backup, so a fault counts only in a changed workload, or in a workload or port that worked
//! before.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Result, bail};
use application::check::{Footprint, Sample, Thoroughness, Watch, is_new_login};
use application::image_names::digest_in;
use application::verdict::{Depth, Fault, Observation, Scope, State, WorkingPorts};
use application::{Application, ObjectRef, Readiness, Workload};
use client::JsonApi;
use k8s_openapi::api::core::v1::Pod;

use crate::record::{Baseline, Change, Record};
use crate::services;
use crate::survey::{Survey, find_container, has_ended};
use crate::workloads::{Version, present_image};

#[derive(Clone, Copy, Debug, clap::Args)]
#[group(skip)]
pub struct Patience {
    /// How long the application may take to answer [default: 5m, or up to 1h while it is working, as on a migration]
    #[arg(long, value_name = "DURATION", value_parser = terminal::duration::positive, requires = "target")]
    pub wait_timeout: Option<Duration>,
    /// How long it must then go on answering without a restart
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = terminal::duration::parse, requires = "target")]
    pub watch: Duration,
}

/// The result of watching an application on the old or new images.
pub enum Outcome {
    /// The application passes: nothing is worse than before the update. The strings describe its problems that do not
    /// count, because they are in workloads or ports that did not work before either.
    Holds(Vec<String>),
    /// The application does not work on these images. Each string is a line that describes a problem. The first
    /// quotes no log.
    Fails(Vec<String>),
    /// The new images have neither passed nor failed: they are still working when the time is over, or behave in a way
    /// that only the owner can judge, as with a new login. Each string is a reason, and quotes no log.
    Undecided(Vec<String>),
    /// Somebody else has changed the image of the named workload, such as `deployment/web`.
    Superseded(String),
}

/// Finds the workloads and ports that work now, before the update. `members` are the updated application, followed by
/// the applications that are backed up with it.
pub async fn baseline(api: &JsonApi, members: &[&Application]) -> Result<Baseline> {
    let now = Observation::make(api, &Scope::new(Some(&members[0].namespace), Depth::Ports)).await?;
    let mut baseline = Baseline { has_intact_links: members[0].dead_ends.is_empty(), ..Baseline::default() };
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
    let observed: Vec<&Application> = now
        .listing
        .applications
        .iter()
        .filter(|own| members.iter().any(|member| member.scope() == own.scope()))
        .collect();
    let footprint = Footprint::take(api, &now, &observed, Thoroughness::Watch).await;
    Ok(Baseline { ports, footprint, ..baseline })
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
            Ok(Look { now, survey, sample, earlier_faults }) => {
                let is_foreign =
                    |change: &&Change| present_image(&survey, change) != Some(version.image(change));
                if let Some(change) = record.changes.iter().find(is_foreign) {
                    return Ok(Outcome::Superseded(change.workload()));
                }

                match watch.decide(sample) {
                    Some(faults) if faults.is_empty() => {
                        let doubts = doubts(api, record, version, &now).await;
                        return Ok(match doubts.is_empty() {
                            true => Outcome::Holds(earlier_faults),
                            false => Outcome::Undecided(doubts),
                        });
                    }
                    Some(faults) => return Ok(after_faults(api, &watch, faults).await),
                    None => {}
                }
            }
        }
        watch.pause(api).await;
    }
}

/// Returns the differences between the new images and the old ones that only the application's owner can judge.
async fn doubts(api: &JsonApi, record: &Record, version: Version, now: &Observation) -> Vec<String> {
    if version == Version::Old {
        return Vec::new();
    }

    let Baseline { footprint, ports, .. } = &record.baseline;
    let applications: Vec<&Application> = now.listing.applications.iter().collect();
    footprint.doubts(api, now, &applications, &changed_workloads(record), ports).await
}

fn changed_workloads(record: &Record) -> BTreeSet<ObjectRef> {
    record
        .changes
        .iter()
        .map(|change| ObjectRef::new(&change.kind, &record.namespace, &change.name))
        .collect()
}

/// The result of one health check of the updated application's namespace.
struct Look {
    now: Observation,
    survey: Survey,
    /// The faults (observed problems) that count against the watched images.
    sample: Sample,
    /// The texts of the application's other faults.
    earlier_faults: Vec<String>,
}

/// Checks the health of the updated application's namespace once. A fault counts against the images of `version` if its
/// port or workload worked before the update or, on the new images, if its workload was changed.
async fn observe(api: &JsonApi, record: &Record, version: Version) -> Result<Look> {
    let scope = Scope::new(Some(&record.namespace), Depth::Ports);
    let now = Observation::make_again(api, &scope, &record.baseline.ports).await?;

    let mut sample = Sample::default();
    let mut earlier_faults = Vec::new();
    for (application, verdict) in now.verdicts() {
        for fault in verdict.faults.iter().filter(|fault| fault.state != State::Unfinished) {
            if version == Version::New && is_new_login(fault, &record.baseline.ports) {
                continue;
            }

            let workload = application.workloads.iter().find(|workload| workload.object == fault.object);
            let counts = match &fault.port {
                Some(port) => record.baseline.includes(port),
                None if application.dead_ends.contains_key(&fault.object) => {
                    watches_links(record, application)
                }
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

    let survey = Survey { objects: now.objects.clone(), listing: now.listing.clone(), ..Survey::default() }
        .complete()?;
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

    if version == Version::New {
        sample.follow_release(&now, &changed_workloads(record), &record.baseline.ports);
    }
    Ok(Look { now, survey, sample, earlier_faults })
}

/// Whether a broken link of `application` counts. A wrapped command can break one, but a new image cannot.
fn watches_links(record: &Record, application: &Application) -> bool {
    record.wrapped_run.is_some() && record.baseline.has_intact_links && application.name == record.application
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

/// Whether the pod's container has the change's image of `version`. Compares only the digests or, without a digest, the
/// last part of the names, because a webhook may give a pod the name of a mirror.
pub fn runs(pod: &Pod, change: &Change, version: Version) -> bool {
    let container = pod.spec.as_ref().and_then(|spec| find_container(spec, &change.container));
    let Some(image) = container.and_then(|container| container.image.as_deref()) else { return false };

    let wanted = version.image(change);
    match digest_in(wanted) {
        Some(digest) => digest_in(image) == Some(digest),
        None => image.rsplit('/').next() == wanted.rsplit('/').next(),
    }
}

/// Returns the outcome of a `watch` that has ended with `faults`, the problems that the health check has observed.
/// Their texts are followed by the diagnosis of `isopod why`, which has to run while the failing pods still exist.
async fn after_faults(api: &JsonApi, watch: &Watch, faults: Vec<Fault>) -> Outcome {
    let mut lines: Vec<String> = faults.iter().map(|fault| fault.text.clone()).collect();
    if let Some(work) = watch.unfinished_work() {
        lines.push(work);
        return Outcome::Undecided(lines);
    }

    lines.extend(watch.timeout_note());
    lines.extend(why::explain(api.clone(), faults).await);
    Outcome::Fails(lines)
}
