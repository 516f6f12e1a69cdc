//! Requests spares for the stateless pods of a dead node. It deletes no pod: the node may return, and a spare may
//! never start. The ReplicaSet controller creates the spares, and keeps the copy that is ready first.
//!
//! Every server runs this, without a leader, because the dead machine may have been the leader. `suspects` decides
//! about nodes, `zones` about zones and `stateless` about pods; `dead_node` acts.

mod dead_node;
mod stateless;
mod suspects;
mod zones;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use client::{Client, EventRecorder, Projection};
use futures::future::join_all;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::Node;
use kube::ResourceExt;
use kube::api::{DeleteParams, ListParams, Patch, PatchParams};
use metrics::Family;
use tokio::time::timeout_at;
use tokio_util::sync::CancellationToken;

use self::dead_node::DeadNode;
use self::suspects::{DELETED, Heartbeat, READ_EVERY, Suspects};
use self::zones::ZoneMember;
use crate::config::Config;
use crate::report::{self, Report};
use crate::verdicts::whole_nodes;

const SERVER_LABEL: &str = "node-role.kubernetes.io/control-plane";
const NODE_LEASES: &str = "kube-node-lease";
const COMPONENT: &str = "isopod-liveness";
/// Also bounds the age of the facts on which a step acts.
const STEP_TIMEOUT: Duration = Duration::from_secs(5);
/// A read that hangs leaves the rest of the step to the other nodes.
const READ_TIMEOUT: Duration = Duration::from_secs(3);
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
        zone_members: None,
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
    /// `None` until a node has died.
    zone_members: Option<Arc<Projection<ZoneMember>>>,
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
            let candidates = self.suspects.take_turns(Instant::now());

            match self.step(&candidates).await {
                Ok(()) => failures = 0,
                Err(error) => {
                    failures += 1;
                    tracing::debug!(%error, failures, ?candidates, "a step for silent nodes failed");
                    if failures == FAILURES_TO_WARN {
                        tracing::warn!(%error, "failed to report silent nodes or to replace their pods; will retry");
                    }
                }
            }

            if failures == 0 && !self.suspects.has_candidates(Instant::now()) {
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

    /// Handles each of `candidates` by itself, so that a node whose requests fail or hang holds up no other.
    async fn step(&mut self, candidates: &[String]) -> anyhow::Result<()> {
        let deadline = Deadline::after(STEP_TIMEOUT);
        let mut outcome = Ok(());
        let mut read = Vec::new();
        if self.may_read_heartbeats(candidates)? {
            let early = Deadline::after(READ_TIMEOUT);
            let heartbeats =
                join_all(candidates.iter().map(|node| early.limit(self.read_heartbeat(node)))).await;
            for (node, heartbeat) in candidates.iter().zip(heartbeats) {
                outcome = heartbeat.map(|heartbeat| read.push((node.as_str(), heartbeat))).and(outcome);
            }
            self.suspects.note_heartbeats(&read);
        }

        let pod_network = self.config.verdicts.diagnoses.borrow().clone();
        let returning = self.config.verdicts.returning.borrow().clone();
        let own = Report { pod_network, returning, ..self.suspects.report(&self.config.node_name) };
        if self.published.as_ref() != Some(&own) {
            self.published = None;
            deadline.limit(self.publish(&own)).await?;
            self.published = Some(own.clone());
        }

        let due: Vec<&str> =
            read.iter().map(|(node, _)| *node).filter(|node| self.suspects.is_due(node)).collect();
        if due.is_empty() {
            return outcome;
        }

        let facts = deadline.limit(self.gather_facts(own)).await?;
        let passes = join_all(due.iter().map(|node| deadline.limit(self.act_if_agreed(node, &facts)))).await;
        for (node, pass) in due.into_iter().zip(passes) {
            if matches!(pass, Ok(true)) {
                self.suspects.note_pass(node, Instant::now());
            }
            outcome = pass.and(outcome);
        }
        outcome
    }

    fn may_read_heartbeats(&mut self, candidates: &[String]) -> anyhow::Result<bool> {
        if candidates.is_empty() {
            return Ok(false);
        }

        let has_link = (self.has_link)()?;
        if !has_link {
            tracing::debug!(?candidates, "this server's own link is down, so no silent node counts as dead");
            self.suspects.note_link_down();
        }
        Ok(has_link)
    }

    async fn read_heartbeat(&self, node: &str) -> kube::Result<Heartbeat> {
        Ok(match self.client.namespaced::<Lease>(NODE_LEASES).get_opt(node).await? {
            Some(lease) => Heartbeat::of(lease),
            None if self.client.all::<Node>().get_opt(node).await?.is_some() => Heartbeat::NoLease,
            None => Heartbeat::NodeDeleted,
        })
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

    async fn gather_facts(&mut self, own: Report) -> kube::Result<Facts> {
        let labelled = |label| ListParams::default().labels(label);
        let servers = self.client.all::<Node>().list(&labelled(SERVER_LABEL)).await?;
        let leases =
            self.client.namespaced::<Lease>(report::NAMESPACE).list(&labelled(report::LABEL)).await?;

        let nodes = self.client.informer::<Node>();
        nodes.synced().await;
        let members = self.zone_members.get_or_insert_with(|| nodes.project(ZoneMember::of, || {}));

        Ok(Facts {
            servers: servers.iter().map(Node::name_any).collect(),
            reports: leases.iter().filter_map(Report::of).collect(),
            halted_zones: zones::halted(&members.values(), &own.late, &self.config.eviction_rates),
            own,
        })
    }

    /// Returns whether it got as far as the node's pods.
    async fn act_if_agreed(&self, node: &str, facts: &Facts) -> kube::Result<bool> {
        let Facts { own, servers, reports, halted_zones } = facts;
        let Some(witnesses) = suspects::majority(node, own, reports, servers) else {
            tracing::debug!(node, ?servers, "no majority of the servers finds the node dead");
            return Ok(false);
        };

        if witnesses.len() == 1 && self.suspects.needs_second_witness(node) {
            tracing::debug!(node, "several nodes are silent, so this server may be the one that is cut off");
            return Ok(false);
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
            halted_zones,
        };
        dead.advance().await
    }
}

/// What a step reads once for all nodes.
struct Facts {
    /// This server's report.
    own: Report,
    servers: Vec<String>,
    reports: Vec<Report>,
    halted_zones: BTreeSet<String>,
}

/// The time by which requests must have ended.
#[derive(Clone, Copy)]
struct Deadline(tokio::time::Instant);

impl Deadline {
    fn after(time: Duration) -> Deadline {
        Deadline(tokio::time::Instant::now() + time)
    }

    async fn limit<T>(self, requests: impl Future<Output = kube::Result<T>>) -> anyhow::Result<T> {
        Ok(timeout_at(self.0, requests).await??)
    }
}
