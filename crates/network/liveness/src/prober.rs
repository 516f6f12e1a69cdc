//! Runs the detector's rounds on a node, and publishes the result.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

use client::Client;
use futures::FutureExt;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use metrics::Family;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

use crate::config::Config;
use crate::detector::{Detector, LostPods, ProvenNodes, ROUND, Standing};
use crate::sockets::Sockets;
use crate::targets::{self, NodeAddresses};
use crate::verdicts::{Names, Verdicts};
use crate::{heartbeats, memory};

/// Updating the targets visits all endpoints, so it does not follow each change.
const ROUNDS_PER_UPDATE: u32 = 4;

/// Probes the other nodes until `shutdown`. Without other nodes, it has no socket and no timer. `client` must be
/// allowed to read Nodes and EndpointSlices.
pub async fn probe(config: Config, client: Client, shutdown: CancellationToken) -> anyhow::Result<()> {
    let (report_beating, beating) = watch::channel(Names::default());
    let heartbeats = heartbeats::follow(&client, config.verdicts.subscribe(), report_beating);
    let proven = watch::Sender::<ProvenNodes>::new(memory::read(&config.proven_file));
    let records = memory::keep_proven(&config.proven_file, proven.subscribe());

    let rounds = run(&config, &client, beating, proven);
    shutdown.run_until_cancelled(futures::future::join3(rounds, heartbeats, records)).await;
    Ok(())
}

async fn run(
    config: &Config,
    client: &Client,
    mut beating: watch::Receiver<Names>,
    proven: watch::Sender<ProvenNodes>,
) {
    // This comes before any wait, so that the Services' first rules avoid these nodes too.
    let mut remembered: BTreeSet<String> = memory::read(&config.memory_file);
    config.verdicts.publish(Names::new(remembered.clone()));

    let changed = Arc::new(Notify::new());
    let wake = {
        let changed = changed.clone();
        move || changed.notify_one()
    };
    let nodes = client.informer::<Node>().project(NodeAddresses::of, wake.clone());
    client.informer::<Node>().synced().await;
    while nodes.values().len() < 2 && remembered.is_empty() {
        changed.notified().await;
    }

    let endpoints =
        client.informer::<EndpointSlice>().project(|slice| Some(targets::ready_endpoints(slice)), wake);
    // Lost pods are recognized by their addresses.
    client.informer::<EndpointSlice>().synced().await;

    let mut proven_earlier = proven.borrow().clone();
    let mut publisher = Publisher::new(config);
    let mut detector = Detector::new(rand::random(), config.dns_port);
    let mut sockets = Sockets::new(&config.metrics);
    loop {
        let endpoints = endpoints.values().into_iter().flatten();
        let targets = targets::of_peers(&config.node_name, config.has_flannel, &nodes.values(), endpoints);
        tracing::debug!(nodes = targets.len(), "updating the addresses to probe");
        detector.set_targets(targets);
        detector.expect_answers(&std::mem::take(&mut proven_earlier));
        for node in std::mem::take(&mut remembered) {
            detector.resume_silence(&node, publisher.lost_pods.get(&node));
        }

        if detector.is_alone() {
            publisher.publish(&detector);
            sockets = Sockets::new(&config.metrics);
            changed.notified().await;
            continue;
        }

        loop {
            for _ in 0..ROUNDS_PER_UPDATE {
                detector.run_round(&mut sockets);
                publisher.publish(&detector);
                // Not an interval, which would catch up after a pause and leave no time for answers.
                tokio::time::sleep(ROUND).await;
            }
            if beating.has_changed().unwrap_or(false) {
                beating.borrow_and_update().iter().for_each(|node| detector.note_heartbeats(node));
            }

            let proven_now = detector.proven_nodes();
            if *proven.borrow() != proven_now {
                proven.send_replace(proven_now);
            }

            if detector.is_alone() || changed.notified().now_or_never().is_some() {
                break;
            }
        }
    }
}

/// Takes the detector's result to the components, the log and the metrics.
struct Publisher {
    verdicts: Verdicts,
    memory_file: PathBuf,
    /// As in their file.
    lost_pods: BTreeMap<String, LostPods>,
    peers: Arc<Family>,
    peer_silent: Arc<Family>,
    silences: Arc<Family>,
}

impl Publisher {
    fn new(Config { verdicts, metrics, memory_file, .. }: &Config) -> Publisher {
        let silences =
            metrics.counter("isopod_liveness_silences_total", "How often a node fell silent.", &[]);
        silences.add(&[], 0.0);

        let peer_silent = metrics.gauge("isopod_liveness_peer_silent", "1 for each silent node.", &["peer"]);
        for node in verdicts.subscribe().current().iter() {
            peer_silent.set(&[node], 1.0);
        }

        Publisher {
            memory_file: memory_file.clone(),
            lost_pods: memory::read(&memory::pods_file(memory_file)),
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

        let lost_pods = detector.lost_pods();
        if lost_pods != self.lost_pods {
            memory::write(&memory::pods_file(&self.memory_file), &lost_pods);
            self.lost_pods = lost_pods;
        }

        let before = self.verdicts.subscribe().current();
        if detector.nodes(Standing::Silent).eq(before.iter()) {
            return;
        }

        let silent = Names::new(detector.nodes(Standing::Silent).cloned().collect());
        for node in silent.difference(&before) {
            tracing::warn!(node, "a node has stopped answering probes; avoiding its endpoints");
            self.peer_silent.set(&[node], 1.0);
            self.silences.inc(&[]);
        }
        for node in before.difference(&silent) {
            tracing::info!(node, "a node is no longer silent");
            self.peer_silent.forget(|labels| labels.contains(node));
        }
        self.verdicts.publish(silent.clone());
        memory::write(&self.memory_file, &*silent);
    }
}
