//! Requests spares for the stateless pods of a dead node. It deletes no pod: the node may return, and a spare may
//! never start. The ReplicaSet controller creates the spares, and keeps the copy that is ready first.
//!
//! Every server runs this, without a leader, because the dead machine may have been the leader. `suspects` decides
//! about nodes and `stateless` about pods; `dead_node` acts.

mod dead_node;
mod stateless;
mod suspects;

use std::sync::Arc;
use std::time::{Duration, Instant};

use client::{Client, EventRecorder};
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::Node;
use kube::ResourceExt;
use kube::api::{DeleteParams, ListParams, Patch, PatchParams};
use metrics::Family;
use tokio_util::sync::CancellationToken;

use self::dead_node::DeadNode;
use self::suspects::{DELETED, READ_EVERY, Suspects};
use crate::config::Config;
use crate::report::{self, Report};
use crate::verdicts::whole_nodes;

const SERVER_LABEL: &str = "node-role.kubernetes.io/control-plane";
const NODE_LEASES: &str = "kube-node-lease";
const COMPONENT: &str = "isopod-liveness";
/// Also bounds the age of the facts on which a step acts.
const STEP_TIMEOUT: Duration = Duration::from_secs(5);
/// Fewer failures in a row are usual while the servers elect a leader.
const FAILURES_TO_WARN: usize = 10;

/// Runs on a server's node until `shutdown`. It has no timer while no node is silent.
///
/// `has_link` tells whether the server's own network link is up. Without it every other node is silent, dead or not, so
/// the server requests no spares.
pub async fn replace_pods(
    config: Config,
    client: Client,
    has_link: impl Fn() -> anyhow::Result<bool> + Send + Sync + 'static,
    shutdown: CancellationToken,
) -> anyhow::Result<()> {
    let help = "Stateless pods of dead nodes for which this server requested a spare.";
    let server = Server {
        events: client.recorder(COMPONENT, config.node_name.clone()),
        spares: config.metrics.counter("isopod_liveness_evictions_total", help, &[]),
        config,
        client,
        has_link: Box::new(has_link),
        suspects: Suspects::default(),
        published: None,
    };
    server.spares.add(&[], 0.0);

    shutdown.run_until_cancelled(server.run()).await;
    Ok(())
}

struct Server {
    config: Config,
    client: Client,
    events: EventRecorder,
    spares: Arc<Family>,
    has_link: Box<dyn Fn() -> anyhow::Result<bool> + Send + Sync>,
    suspects: Suspects,
    /// `None` if it is unknown what the store holds.
    published: Option<Report>,
}

impl Server {
    async fn run(mut self) {
        let mut silent = self.config.verdicts.subscribe();
        let mut diagnoses = self.config.verdicts.diagnoses.subscribe();
        let mut returning = self.config.verdicts.returning.subscribe();
        let mut failures: usize = 0;
        loop {
            self.suspects.follow(&whole_nodes(&silent.current()), Instant::now());
            let mut candidates = self.suspects.candidates(Instant::now());
            // A node whose pods use up a step's time, as behind a slow webhook, must not always come first.
            let first = failures.checked_rem(candidates.len()).unwrap_or(0);
            candidates.rotate_left(first);
            let outcome = tokio::time::timeout(STEP_TIMEOUT, self.step(&candidates)).await;

            match outcome.unwrap_or_else(|timeout| Err(timeout.into())) {
                Ok(()) => failures = 0,
                Err(error) => {
                    failures += 1;
                    tracing::debug!(%error, failures, ?candidates, "a step for silent nodes failed");
                    if failures == FAILURES_TO_WARN {
                        tracing::warn!(%error, "failed to report silent nodes or to replace their pods; will retry");
                    }
                }
            }

            if failures == 0 && candidates.is_empty() {
                tokio::select! {
                    _ = silent.changed() => {}
                    _ = diagnoses.changed() => {}
                    _ = returning.changed() => {}
                }
            } else {
                tokio::time::sleep(READ_EVERY).await;
            }
        }
    }

    async fn step(&mut self, candidates: &[String]) -> anyhow::Result<()> {
        if !candidates.is_empty() {
            self.read_heartbeats(candidates).await?;
        }

        let pod_network = self.config.verdicts.diagnoses.borrow().clone();
        let returning = self.config.verdicts.returning.borrow().clone();
        let own = Report { pod_network, returning, ..self.suspects.report(&self.config.node_name) };
        if self.published.as_ref() != Some(&own) {
            self.published = None;
            self.publish(&own).await?;
            self.published = Some(own.clone());
        }

        let mut outcome = Ok(());
        for node in candidates {
            if self.suspects.is_due(node) {
                outcome = self.act_if_agreed(node, &own).await.and(outcome);
            }
        }
        Ok(outcome?)
    }

    async fn read_heartbeats(&mut self, candidates: &[String]) -> anyhow::Result<()> {
        if !(self.has_link)()? {
            tracing::debug!(?candidates, "this server's own link is down, so no silent node counts as dead");
            self.suspects.note_link_down();
            return Ok(());
        }

        for node in candidates {
            let lease = self.client.namespaced::<Lease>(NODE_LEASES).get_opt(node).await?;
            if lease.is_none() && self.client.all::<Node>().get_opt(node).await?.is_none() {
                self.suspects.note_deleted(node);
            } else {
                self.suspects.note_lease(node, lease);
            }
        }
        Ok(())
    }

    async fn publish(&self, report: &Report) -> kube::Result<()> {
        let leases = self.client.namespaced::<Lease>(report::NAMESPACE);
        let name = format!("{COMPONENT}-{}", report.server);
        if !report.silent.is_empty() || !report.pod_network.is_empty() {
            let owner = self.client.all::<Node>().get(&report.server).await?;
            let lease = report.to_lease(&name, &owner);
            leases.patch(&name, &PatchParams::apply(COMPONENT).force(), &Patch::Apply(lease)).await?;
        } else if leases.get_opt(&name).await?.is_some() {
            leases.delete(&name, &DeleteParams::default()).await?;
        }
        Ok(())
    }

    async fn act_if_agreed(&mut self, node: &str, own: &Report) -> kube::Result<()> {
        let labelled = |label| ListParams::default().labels(label);
        let servers = self.client.all::<Node>().list(&labelled(SERVER_LABEL)).await?;
        let servers: Vec<String> = servers.iter().map(Node::name_any).collect();
        let leases =
            self.client.namespaced::<Lease>(report::NAMESPACE).list(&labelled(report::LABEL)).await?;
        let reports: Vec<Report> = leases.iter().filter_map(Report::of).collect();

        let Some(witnesses) = suspects::majority(node, own, &reports, &servers) else {
            tracing::debug!(node, ?servers, ?reports, "no majority of the servers finds the node dead");
            return Ok(());
        };

        if witnesses.len() == 1 && self.suspects.needs_second_witness(node) {
            tracing::debug!(node, "several nodes are silent, so this server may be the one that is cut off");
            return Ok(());
        }

        let is_deleted = own.late.get(node).is_some_and(|version| version == DELETED);
        let dead = DeadNode {
            client: &self.client,
            events: &self.events,
            spares: &self.spares,
            name: node,
            is_deleted,
            skips_ready_pods: !is_deleted && self.suspects.is_in_first_passes(node),
            witnesses: witnesses.join(", "),
        };
        if dead.advance().await? {
            self.suspects.note_pass(node);
        }
        Ok(())
    }
}
