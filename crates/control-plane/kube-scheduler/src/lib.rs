//! Isopod's kube-scheduler: chooses a node for every pod that has none.
//!
//! [`schedule::schedule`] selects a node, and [`preemption::preempt`] selects victims if no node is feasible; both are
//! pure. [`queue`] orders the pending pods; [`scheduler`] does the I/O.
//!
//! `pod` has the fields that the scheduler reads of a pod, `cache` has the scheduler's view of the cluster, and
//! `plugins` filter and score nodes. `groups` decides the outcome for a pod group (pure), and `scheduler/group_attempt`
//! applies that outcome. The writes for one pending pod are sent in order (`scheduler/writes`).
//!
//! # Cached results
//!
//! Pods with equal requests, tolerations and affinity have one *shape*. `cache/snapshot` holds each node in a
//! stable *slot*, with a log of what changed. A *row* is a node's filter result and scores for one shape.
//! `plugins/rows` and `plugins/relations` keep these results, and recompute only what changed since.
//! `plugins/ranking` orders the nodes, so that a pod without inter-pod constraints is scheduled without visiting
//! all of them, and required constraints are checked on the best nodes first.
//!
//! In `tests/integration`, `decisions` compares cached results with freshly computed results, and `upstream` compares
//! them with the results of upstream's scheduler.
//!
//! # Invariants
//!
//! - A cached result equals a freshly computed result, and the result of upstream's scheduler.
//! - After a wait for extenders, volumes or devices, the node is checked again.

#![forbid(unsafe_code)]

pub mod cache;
pub mod configuration;
pub mod extender;
mod flags;
pub mod groups;
mod metrics;
pub mod plugins;
pub mod pod;
mod pod_resources;
pub mod preemption;
pub mod profile;
pub mod queue;
pub mod schedule;
mod scheduler;

use std::sync::Arc;

pub use cache::{node, snapshot, storage};
use client::{Client, LeaderElector};
use component::{Diagnostics, Page};
pub use configuration::Configuration;
pub use flags::{Accepted, ElectionOverrides, Flags};
use k8s_openapi::api::core::v1::Pod;
pub use plugins::{devices, relations, rows, volumes};
pub use pod::{affinity, features};
pub use scheduler::watch::{followed_resources, snapshot_of};
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

/// The settings for [`run`]: a scheduler with one default profile. [`Configuration`] has all other settings.
#[derive(Clone, Debug)]
pub struct Config {
    /// The scheduler handles pods with this `spec.schedulerName`.
    pub scheduler_name: String,
}

impl Default for Config {
    fn default() -> Config {
        Config { scheduler_name: "default-scheduler".into() }
    }
}

/// Schedules pods until `shutdown`.
pub async fn run(config: Config, client: Client, shutdown: CancellationToken) -> anyhow::Result<()> {
    let profile = profile::Profile { name: config.scheduler_name, ..profile::Profile::default() };
    run_configured(Configuration { profiles: vec![profile], ..Configuration::default() }, client, shutdown)
        .await
}

/// Schedules pods as `configuration` says until `shutdown`. With leader election, schedules only while it holds the
/// lease. Losing the lease is an error: the caller decides whether to start over.
pub async fn run_configured(
    mut configuration: Configuration,
    client: Client,
    shutdown: CancellationToken,
) -> anyhow::Result<()> {
    let metrics = Arc::new(metrics::Metrics::default());
    configuration
        .feature_gates
        .activate(component::feature_gates::Component::Scheduler, &metrics.families)?;
    configuration.apply_feature_gates();

    let (serving, election) = (configuration.serving.take(), configuration.leader_election.take());
    let diagnostics = Diagnostics {
        families: metrics.families.clone(),
        refresh: {
            let metrics = metrics.clone();
            Arc::new(move || metrics.refresh())
        },
        configuration: configz(&mut configuration, election.is_some()),
        pages: {
            let client = client.clone();
            let page: Page =
                Arc::new(move || pod_resources::render(&client.informer::<Pod>().list_typed(None)));
            [("/metrics/resources", page)].into()
        },
    };

    let work = async {
        let Some(election) = election else {
            return scheduler::run(configuration, client.clone(), metrics.clone(), shutdown.clone()).await;
        };

        let lease = format!("{}/{}", election.namespace, election.name);
        metrics.leads(&election.name, false);
        let name = election.name.clone();
        let mut outcome = Ok(());
        let (ended, running, measured) = (&mut outcome, client.clone(), metrics.clone());
        let lost = LeaderElector::new(&client, election)
            .run(shutdown.clone(), move |leading| async move {
                measured.leads(&name, true);
                *ended = scheduler::run(configuration, running, measured, leading).await;
            })
            .await;

        outcome?;
        anyhow::ensure!(!lost, "lost the lease {lease}");
        Ok(())
    };

    component::serve_beside("kube-scheduler", serving, client.clone(), diagnostics, shutdown.clone(), work)
        .await
}

/// Returns the body of `/configz`: the configuration without the extenders' private keys. Moves `configuration.file`,
/// the configuration file's JSON, into the result. `leader_elect` is whether leader election is on.
fn configz(configuration: &mut Configuration, leader_elect: bool) -> Value {
    let profiles: Value = configuration.profiles.iter().map(|p| json!({"SchedulerName": p.name})).collect();
    let summary = json!({"LeaderElection": {"LeaderElect": leader_elect}, "Profiles": profiles});
    let mut file = configuration.file.take();
    file["leaderElection"]["leaderElect"] = leader_elect.into();
    for extender in file.get_mut("extenders").and_then(Value::as_array_mut).into_iter().flatten() {
        if let Some(tls) = extender.get_mut("tlsConfig").and_then(Value::as_object_mut) {
            tls.remove("keyData");
        }
    }
    json!({"componentconfig": file, "kubescheduler.config.k8s.io": summary})
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn configz_shows_the_configuration_without_private_keys() {
        let mut file = configuration::empty_file();
        file["extenders"] = json!([{"tlsConfig": {"certData": "public", "keyData": "secret"}}]);
        let shown = configz(&mut Configuration::from_file(file, "me").unwrap(), false);
        let file = &shown["componentconfig"];
        assert_eq!(file["extenders"][0]["tlsConfig"], json!({"certData": "public"}));
        assert_eq!(file["profiles"][0]["schedulerName"], "default-scheduler");
        assert_eq!(file["leaderElection"]["leaderElect"], false);
    }
}
