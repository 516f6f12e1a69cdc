//! Stops, starts and restarts workloads without changing what they run.
//!
//! A stopped service is a workload without replicas, or a suspended Job. So it stays stopped after a reboot. Its pods are
//! replaced, and the kubelet passes their files on: see [`own_files`].

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use application::{Workload, additions};
use client::JsonApi;
use k8s_openapi::api::batch::v1::{Job, JobSpec};
use k8s_openapi::api::core::v1::Pod;
use serde_json::json;

use super::changes::{self, POLL_INTERVAL, find_live};
use super::project::Namespace;
use super::rollout::Change;
use super::state::{self, State, has_ended, has_finished, is_stopped};
use super::{inheritance, own_files};
use crate::names::{DEPENDS_ON, STOPPED};
use crate::object::{Meta, Object};

/// For a controller to act on a change.
const CONTROLLER_TIMEOUT: Duration = Duration::from_secs(120);

/// Groups that can stop together. An application stops before the database that it writes to.
pub fn in_stopping_order(mut remaining: Vec<Workload>) -> Vec<Vec<Workload>> {
    let mut waves = Vec::new();
    while !remaining.is_empty() {
        let needed: Vec<String> = remaining
            .iter()
            .flat_map(|other| other.annotation(DEPENDS_ON).split(','))
            .map(str::to_owned)
            .collect();
        let mut next: Vec<Workload> =
            remaining.extract_if(.., |workload| !needed.iter().any(|name| name == workload.name())).collect();
        if next.is_empty() {
            next.append(&mut remaining);
        }
        waves.push(next);
    }
    waves
}

/// Those that have not ended.
async fn pods_of(namespace: &Namespace, workload: &Workload) -> Result<Vec<Pod>> {
    let mut pods = namespace.own::<Pod>().await?;
    pods.retain(|pod| pod.member() == workload.name() && !has_ended(pod));
    Ok(pods)
}

/// Writes the fields that stop `workload` into `target`.
pub fn mark_stopped(workload: &Workload, target: &mut Object) {
    if workload.kind() == "Job" {
        target.body["spec"]["suspend"] = json!(true);
    } else {
        target.set_annotation(STOPPED, workload.desired_pods.to_string());
        target.body["spec"]["replicas"] = json!(0);
    }
}

/// Begins to delete pods, with a grace period in place of their own.
async fn terminate(api: &JsonApi, pods: &[Pod], seconds: u32) -> Result<()> {
    for pod in pods {
        // With 0, the object would be gone while its container still runs.
        changes::begin_deletion(api, pod, Some(seconds.max(1))).await?;

        let granted = api.refresh(pod).await?.and_then(|live| live.metadata.deletion_grace_period_seconds);
        if let Some(granted) = granted.filter(|granted| (1..i64::from(seconds)).contains(granted)) {
            terminal::note!("note: {} was stopping already, and gets only {granted} seconds", pod.id());
        }
    }
    Ok(())
}

/// Carries out a change that makes the controller end the workload's pods, and returns those.
async fn end_pods(
    namespace: &Namespace,
    workload: &Workload,
    change: impl Future<Output = Result<()>>,
    grace_seconds: Option<u32>,
) -> Result<Vec<Pod>> {
    let pods = pods_of(namespace, workload).await?;
    let Some(seconds) = grace_seconds else {
        return change.await.map(|()| pods);
    };

    // Only the first deletion can extend the grace period. But only a StatefulSet waits before it replaces a pod.
    if workload.kind() == "StatefulSet" {
        terminate(&namespace.api, &pods, seconds).await?;
        change.await?;
    } else {
        change.await?;
        terminate(&namespace.api, &pods, seconds).await?;
    }
    Ok(pods)
}

/// Returns once no container of the workloads runs.
pub async fn stop(namespace: &Namespace, workloads: &[Workload], grace_seconds: Option<u32>) -> Result<()> {
    for workload in workloads.iter().filter(|workload| !has_finished(workload)) {
        let mut patch = workload.reference();
        if !is_stopped(workload) {
            mark_stopped(workload, &mut patch);
        }
        let change = changes::patch(&namespace.api, workload, json!(patch));
        end_pods(namespace, workload, change, grace_seconds).await?;
    }

    let begun = Instant::now();
    for workload in workloads {
        let own = workload.grace_seconds().unsigned_abs();
        let timeout = CONTROLLER_TIMEOUT + Duration::from_secs(grace_seconds.map_or(own, u64::from));
        while !pods_of(namespace, workload).await?.is_empty() {
            ensure!(
                begun.elapsed() < timeout,
                "{} has not stopped:\n{}",
                workload.id(),
                namespace.explain(workload).await
            );
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
    Ok(())
}

/// Deletes the workloads without stopping them first, so that an undo brings them back running.
pub async fn remove(namespace: &Namespace, workloads: &[Workload], grace_seconds: Option<u32>) -> Result<()> {
    own_files::try_discard(namespace, workloads).await;

    let mut pods = Vec::new();
    for workload in workloads {
        let deletion = changes::begin_deletion(&namespace.api, workload, None);
        pods.extend(end_pods(namespace, workload, deletion, grace_seconds).await?);
    }

    if grace_seconds.is_some() {
        changes::wait_until_gone(&namespace.api, &pods).await?;
    }
    changes::wait_until_gone(&namespace.api, workloads).await
}

/// Whether [`start`] leaves none of the workload's containers as they are.
pub async fn would_start(namespace: &Namespace, workload: &Workload) -> Result<bool> {
    let pods = pods_of(namespace, workload).await?;
    Ok(is_stopped(workload) || pods.iter().all(|pod| state::of_pod(pod) == State::Failed))
}

pub async fn start(namespace: &Namespace, workload: &Workload) -> Result<Change> {
    if !state::is_idle(workload) {
        // A crashed container may wait minutes for its restart.
        let mut crashed = pods_of(namespace, workload).await?;
        crashed.retain(|pod| state::of_pod(pod) == State::Failed);
        changes::delete(&namespace.api, &crashed).await?;
        return Ok(if crashed.is_empty() { Change::Unchanged } else { Change::Started });
    }

    if workload.kind() == "Job" {
        run_again(&namespace.api, workload).await?;
    } else {
        let replicas: u32 = workload.annotation(STOPPED).parse().unwrap_or(1);
        let patch = json!({"metadata": {"annotations": {STOPPED: null}}, "spec": {"replicas": replicas}});
        changes::patch(&namespace.api, workload, patch).await?;
    }
    Ok(Change::Started)
}

/// Returns once the old pods are gone. A server comes back even if the command is interrupted, which happens to those
/// who restart the VPN that they are connected through.
pub async fn restart(
    namespace: &Namespace,
    workload: &Workload,
    grace_seconds: Option<u32>,
) -> Result<Change> {
    if workload.kind() == "Job" {
        stop(namespace, std::slice::from_ref(workload), grace_seconds).await?;
        run_again(&namespace.api, workload).await?;
    } else if is_stopped(workload) {
        return start(namespace, workload).await;
    } else if workload.kind() == "StatefulSet" {
        let pods = end_pods(namespace, workload, async { Ok(()) }, grace_seconds).await?;
        changes::delete(&namespace.api, &pods).await?;
    } else {
        // A Deployment would start the successor of a deleted pod while that still runs.
        let change = changes::patch(&namespace.api, workload, application::restart::patch());
        let pods = end_pods(namespace, workload, change, grace_seconds).await?;
        changes::wait_until_gone(&namespace.api, &pods).await?;
    }
    Ok(Change::Restarted)
}

async fn run_again(api: &JsonApi, workload: &Workload) -> Result<()> {
    let job: Job =
        find_live(api, workload).await?.with_context(|| format!("{} was deleted", workload.id()))?;
    let mut spec = JobSpec { selector: None, suspend: None, ..job.spec.unwrap_or_default() };
    if let Some(labels) = spec.template.metadata.as_mut().and_then(|pod| pod.labels.as_mut()) {
        labels.retain(|key, _| !key.ends_with("controller-uid") && !key.ends_with("job-name"));
    }

    let mut fresh = Object { body: json!({"spec": spec}), ..workload.reference() };
    fresh.metadata.labels = job.metadata.labels;
    fresh.metadata.annotations = job.metadata.annotations;

    changes::dry_run(api, workload.namespace(), &fresh).await?;
    changes::delete(api, std::slice::from_ref(workload)).await?;
    let added = additions::of(&json!(fresh));
    inheritance::create(api, &fresh, &added).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::workload;

    #[test]
    fn a_service_stops_before_its_dependencies() {
        let workloads = [("db", ""), ("web", "app,db"), ("app", "db"), ("cron", "")].map(|(name, needs)| {
            workload(json!({"metadata": {"name": name, "annotations": {DEPENDS_ON: needs}}}))
        });

        let waves = in_stopping_order(workloads.into());
        let names: Vec<Vec<&str>> = waves.iter().map(|wave| wave.iter().map(Meta::name).collect()).collect();
        assert_eq!(names, [vec!["web", "cron"], vec!["app"], vec!["db"]]);
    }

    #[test]
    fn a_stopped_service_remembers_its_replicas() {
        let running = workload(json!({"spec": {"replicas": 3}}));
        let mut stored = running.reference();
        mark_stopped(&running, &mut stored);

        assert_eq!(stored.annotation("compose.isopod.io/stopped"), "3");
        assert!(is_stopped(&stored.workload().unwrap()));
    }
}
