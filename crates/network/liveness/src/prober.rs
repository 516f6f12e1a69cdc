//! Runs the detector's rounds on a node, and publishes the result.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};

use client::{Client, Projection};
use futures::FutureExt;
use k8s_openapi::api::core::v1::Node;
use metrics::Family;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

use crate::config::Config;
use crate::detector::{Detector, NodeId, ProvenNodes, ROUND, Standing};
use crate::sockets::Sockets;
use crate::targets::{self, NodeAddresses};
use crate::verdicts::{Diagnoses, Names, Verdicts, whole_nodes};
use crate::{heartbeats, memory};

/// Updating the targets visits all nodes, so it does not follow each change.
const ROUNDS_PER_UPDATE: u32 = 4;
/// Bounds the size of a server's report.
const DIAGNOSES_MAX: usize = 128;

/// Probes the other nodes until `shutdown`. Without other nodes, it has no socket and no timer. `client` must be
/// allowed to read Nodes.
pub async fn probe(config: Config, client: Client, shutdown: CancellationToken) -> anyhow::Result<()> {
    let (report_beating, beating) = watch::channel(Names::default());
    let heartbeats = heartbeats::follow(&client, config.verdicts.subscribe(), report_beating);
    let proven = watch::Sender::<ProvenNodes>::new(memory::read(&config.proven_file));
    let records = memory::keep_proven(&config.proven_file, proven.subscribe());

    tokio::select! {
        outcome = run(&config, &client, beating, proven, &shutdown) => outcome,
        _ = futures::future::join(heartbeats, records) => Ok(()),
    }
}

async fn run(
    config: &Config,
    client: &Client,
    beating: watch::Receiver<Names>,
    proven: watch::Sender<ProvenNodes>,
    shutdown: &CancellationToken,
) -> anyhow::Result<()> {
    // This comes before any wait, so that the Services' first rules avoid these nodes too.
    let mut remembered: BTreeSet<String> = memory::read(&config.memory_file);
    config.verdicts.publish(Names::new(remembered.clone()));

    let changed = Arc::new(Notify::new());
    let wake = {
        let changed = changed.clone();
        move || changed.notify_one()
    };
    let nodes = client.informer::<Node>().project(NodeAddresses::of, wake);

    loop {
        let has_work = async {
            client.informer::<Node>().synced().await;
            while nodes.values().len() < 2 && remembered.is_empty() {
                changed.notified().await;
            }
        };
        if shutdown.run_until_cancelled(has_work).await.is_none() {
            return Ok(());
        }

        let rounds = Rounds {
            config: config.clone(),
            nodes: nodes.clone(),
            changed: changed.clone(),
            beating: beating.clone(),
            proven: proven.clone(),
        };
        rounds.run_in_thread(std::mem::take(&mut remembered), shutdown).await?;
        if shutdown.run_until_cancelled(changed.notified()).await.is_none() {
            return Ok(());
        }
    }
}

/// The inputs and outputs of the rounds.
struct Rounds {
    config: Config,
    nodes: Arc<Projection<NodeAddresses>>,
    /// Notified when `nodes` changes.
    changed: Arc<Notify>,
    beating: watch::Receiver<Names>,
    proven: watch::Sender<ProvenNodes>,
}

impl Rounds {
    /// Returns at `shutdown`, or when no peer is left. A timer of the runtime would wake its workers in each round,
    /// which costs more than the round itself.
    async fn run_in_thread(
        self,
        remembered: BTreeSet<String>,
        shutdown: &CancellationToken,
    ) -> anyhow::Result<()> {
        let (keep_running, stop) = mpsc::channel();
        let mut thread = erased::spawn_blocking(move || self.run(&remembered, &stop));
        if let Some(outcome) = shutdown.run_until_cancelled(&mut thread).await {
            return Ok(outcome?);
        }

        drop(keep_running);
        Ok(thread.await?)
    }

    /// Blocks until the sender of `stop` is dropped, or no peer is left.
    fn run(mut self, remembered: &BTreeSet<String>, stop: &mpsc::Receiver<()>) {
        let mut publisher = Publisher::new(&self.config);
        let mut sockets = Sockets::new(&self.config.metrics, Some(NodeId::of(&self.config.node_name)));
        let mut detector = Detector::new(&self.config.node_name, self.config.dns_port);
        self.update_targets(&mut detector);
        detector.expect_answers(&self.proven.borrow());
        detector.resume_silence(remembered);

        while !detector.is_alone() {
            let mut has_changed = false;
            for _ in 0..ROUNDS_PER_UPDATE {
                detector.run_round(&mut sockets);
                if detector.take_change() {
                    publisher.publish(&detector);
                    has_changed = true;
                }

                // Not an interval, which would catch up after a pause and leave no time for answers.
                if stop.recv_timeout(ROUND) != Err(RecvTimeoutError::Timeout) {
                    return;
                }
            }

            if self.beating.has_changed().unwrap_or(false) {
                self.beating.borrow_and_update().iter().for_each(|node| detector.note_heartbeats(node));
            }
            if has_changed {
                self.record_proven(&detector);
            }
            if self.changed.notified().now_or_never().is_some() {
                self.update_targets(&mut detector);
            }
        }

        publisher.publish(&detector);
        self.record_proven(&detector);
    }

    fn update_targets(&self, detector: &mut Detector) {
        let targets =
            targets::of_peers(&self.config.node_name, self.config.has_flannel, &self.nodes.values());
        tracing::debug!(nodes = targets.len(), "updating the addresses to probe");
        detector.set_targets(targets);
    }

    fn record_proven(&self, detector: &Detector) {
        let proven = detector.proven_nodes();
        if *self.proven.borrow() != proven {
            self.proven.send_replace(proven);
        }
    }
}

/// Takes the detector's result to the components, the log and the metrics.
struct Publisher {
    verdicts: Verdicts,
    memory_file: PathBuf,
    node_name: String,
    peers: Arc<Family>,
    peer_silent: Arc<Family>,
    silences: Arc<Family>,
}

impl Publisher {
    fn new(Config { verdicts, metrics, memory_file, node_name, .. }: &Config) -> Publisher {
        let silences =
            metrics.counter("isopod_liveness_silences_total", "How often a node fell silent.", &[]);
        silences.add(&[], 0.0);

        let peer_silent = metrics.gauge("isopod_liveness_peer_silent", "1 for each silent node.", &["peer"]);
        for node in &whole_nodes(&verdicts.subscribe().current()) {
            peer_silent.set(&[node], 1.0);
        }

        Publisher {
            memory_file: memory_file.clone(),
            node_name: node_name.clone(),
            verdicts: verdicts.clone(),
            peers: metrics.gauge("isopod_liveness_peers", "The nodes that this node probes.", &["state"]),
            peer_silent,
            silences,
        }
    }

    fn publish(&mut self, detector: &Detector) {
        for (state, standing) in [
            ("unproven", Standing::Unproven),
            ("answering", Standing::Answering),
            ("silent", Standing::Silent),
        ] {
            self.peers.set(&[state], detector.nodes(standing).count() as f64);
        }

        self.publish_diagnoses(detector);
        let returning = detector.returning();
        if *self.verdicts.returning.borrow() != returning {
            self.verdicts.returning.send_replace(returning);
        }

        let avoided_before = self.verdicts.subscribe().current();
        let avoided = Names::new(detector.avoided());
        if avoided == avoided_before {
            return;
        }

        let before = whole_nodes(&avoided_before);
        let silent = whole_nodes(&avoided);
        for node in silent.difference(&before) {
            tracing::warn!(node, "a node has stopped answering probes; avoiding its endpoints");
            self.peer_silent.set(&[node], 1.0);
            self.silences.inc(&[]);
        }
        for node in before.difference(&silent) {
            tracing::info!(node, "a node is no longer silent");
            self.peer_silent.forget(|labels| labels.contains(node));
        }
        self.verdicts.publish(avoided.clone());
        memory::write(&self.memory_file, &*avoided);
    }

    fn publish_diagnoses(&self, detector: &Detector) {
        let mut diagnoses = Diagnoses::new();
        for (node, range, fault) in detector.faults().take(DIAGNOSES_MAX) {
            diagnoses.entry(node.clone()).or_default().push(fault.describe(&self.node_name, node, range));
        }
        if *self.verdicts.diagnoses.borrow() == diagnoses {
            return;
        }

        let before = self.verdicts.diagnoses.send_replace(diagnoses.clone());
        for (node, faults) in diagnoses.iter().filter(|(node, faults)| before.get(*node) != Some(*faults)) {
            tracing::warn!(node, "probes of the pod network fail: {}", faults.join("; "));
        }
    }
}
