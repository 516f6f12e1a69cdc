//! The scheduler: finds a node for every pod that has none.
//!
//! [`schedule::schedule`] selects a node, and [`preemption::preempt`] selects victims if no node is feasible; both are
//! pure. [`queue`] orders the pending pods; [`scheduler`] does the I/O.

pub mod affinity;
pub mod configuration;
mod device_binding;
pub mod devices;
pub mod extender;
pub mod features;
pub mod groups;
mod metrics;
pub mod node;
pub mod pod;
mod pod_resources;
pub mod preemption;
pub mod profile;
pub mod queue;
mod ranking;
pub mod relations;
pub mod rows;
pub mod schedule;
mod scheduler;
pub mod snapshot;
pub mod storage;
mod volume_binding;
pub mod volumes;
mod watch;

use tokio_util::sync::CancellationToken;

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Context as _;
use client::{Client, LeaderElection, LeaderElector};
use component::accepted::AcceptedByAll;
use component::flags::{ElectionFlags, ServingFlags};
use component::{Diagnostics, Page, accepted_flags, ignored_flags};
pub use configuration::Configuration;
use k8s_openapi::api::core::v1::Pod;
use serde_json::json;

const NAME: &str = "kube-scheduler";
/// Upstream's port for health and metrics.
const PORT: u16 = 10259;

accepted_flags! {
    /// These flags request behaviour that always applies.
    Accepted:
    "master", "unsupported-kube-api-over-localhost",
}

ignored_flags! {
    WithoutEffect:
    "pod-max-in-unschedulable-pods-duration", "write-config-to",
}

/// Upstream's flags.
#[derive(Clone, Debug, clap::Args)]
pub struct Flags {
    /// Kubeconfig for connecting to the API server
    #[arg(long, value_name = "FILE")]
    pub kubeconfig: Option<PathBuf>,
    /// KubeSchedulerConfiguration file; overrides all other flags except the serving flags
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Enable leader election: run only while holding a lease
    #[arg(long, num_args = 0..=1, default_missing_value = "true", value_name = "BOOL")]
    pub leader_elect: Option<bool>,
    #[command(flatten)]
    pub election: ElectionFlags,
    #[command(flatten)]
    pub serving: ServingFlags,
    #[command(flatten)]
    pub accepted_by_all: AcceptedByAll,
    #[command(flatten)]
    pub accepted: Accepted,
    #[command(flatten)]
    pub without_effect: WithoutEffect,
}

impl Flags {
    pub fn configuration(&self) -> anyhow::Result<Configuration> {
        for flag in &self.without_effect.given {
            tracing::warn!("--{flag} is not supported and has no effect");
        }
        let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
        let identity = format!("{}_{}", host.trim(), apimachinery::names::uid());
        let serving = self.serving.serving(PORT);
        if let Some(path) = &self.config {
            let text = std::fs::read(path).with_context(|| format!("--config {}", path.display()))?;
            let configuration = Configuration::parse(&text, &identity)
                .with_context(|| format!("--config {}", path.display()))?;
            return Ok(Configuration { serving, ..configuration });
        }
        let election = LeaderElection { identity, ..self.election.election(NAME) };
        let leader_election = Some(election).filter(|_| self.leader_elect.unwrap_or(true));
        Ok(Configuration { leader_election, serving, ..Configuration::default() })
    }
}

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

/// Schedules pods as configured until `shutdown`; with leader election, while holding the lease. Losing the lease is an
/// error: the caller decides whether to start over.
pub async fn run_configured(
    mut configuration: Configuration,
    client: Client,
    shutdown: CancellationToken,
) -> anyhow::Result<()> {
    let metrics = Arc::new(metrics::Metrics::default());
    let (serving, election) = (configuration.serving.take(), configuration.leader_election.take());
    let profiles: Vec<&str> = configuration.profiles.iter().map(|profile| &*profile.name).collect();
    let diagnostics = Diagnostics {
        families: metrics.families.clone(),
        refresh: {
            let metrics = metrics.clone();
            Arc::new(move || metrics.refresh())
        },
        configuration: json!({"kubescheduler.config.k8s.io": {
            "LeaderElection": {"LeaderElect": election.is_some()},
            "Profiles": profiles.iter().map(|name| json!({"SchedulerName": name})).collect::<Vec<_>>(),
        }}),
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
    component::serve_beside(serving, client.clone(), diagnostics, shutdown.clone(), work).await
}
