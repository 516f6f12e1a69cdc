//! The sync loop: turns object changes into nftables transactions.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use client::{Client, Informer, Projection, Selection};
use component::Attempts;
use k8s_openapi::api::core::v1::{Namespace, Node, Pod as ApiPod};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use nftables::{Applied, Driver, Table};
use tokio_util::sync::CancellationToken;
use tracing::Instrument;

use crate::dirty::{Dirty, Kind};
use crate::model::{Labels, Pod, Policy};
use crate::other_pods::OtherPods;
use crate::port_filter::{self, PortFilter};
use crate::ruleset::{Cluster, Guard, PodNetwork, TABLE, TABLE_NAME, base};
use crate::tunnels::{self, Tunnel};
use crate::watch::ClusterPolicies;

/// The minimum interval between transactions. The first change after an idle period is never delayed.
const SYNC_PERIOD_MIN: Duration = Duration::from_millis(50);

#[derive(Clone, Debug)]
pub struct Config {
    /// The node for whose pods policies are enforced.
    pub node_name: String,
    /// Service addresses of the cluster's DNS, which every pod may reach.
    pub cluster_dns: Vec<IpAddr>,
    /// Gets the outcome of each attempt to apply the rules.
    pub attempts: Attempts,
}

impl Config {
    /// Enforces the policies of a node's pods, with no exception for DNS.
    pub fn new(node_name: impl Into<String>) -> Config {
        Config { node_name: node_name.into(), cluster_dns: Vec::new(), attempts: Attempts::default() }
    }
}

/// Runs until `shutdown`. The rules stay, so that what was denied stays denied; see [`cleanup`].
pub async fn run(config: Config, client: Client, shutdown: CancellationToken) -> anyhow::Result<()> {
    run_with(config, None, client, shutdown).await
}

/// Like [`run`], on flannel's `network`. There a pod passes no traffic before its policies apply.
pub async fn run_with(
    config: Config,
    network: Option<PodNetwork>,
    client: Client,
    shutdown: CancellationToken,
) -> anyhow::Result<()> {
    let base = base(&config.cluster_dns, network.as_ref().map_or(&[][..], |network| &network.ranges[..]));

    // After a boot, pods may start before the policies are known.
    if let Some(network) = &network
        && !nftables::exists("inet", TABLE_NAME).await
    {
        let mut closed = Table::new(TABLE, base.clone());
        closed.update(vec![Guard::AllAddresses.change(&network.bridge)], Instant::now());
        nftables::apply(&closed.full().concat()).await?;
    }
    if network.is_none() {
        port_filter::remove().await?;
    }

    let dirty = Arc::new(Dirty::default());
    let tunnels = network.is_some().then(|| {
        let queue = dirty.clone();
        let changed = move || queue.add(Kind::Tunnels, String::new());
        client.informer::<Node>().project(|node| Some(tunnels::of_node(node)), changed)
    });
    let own = Selection::all().with_fields(format!("spec.nodeName={}", config.node_name));
    let pods: Informer<ApiPod> = client.informer_selected(own);
    let namespaces: Informer<Namespace> = client.informer();
    let policies: Informer<NetworkPolicy> = client.informer();
    let queue = dirty.clone();
    pods.subscribe(move |delta| queue.add(Kind::Pod, delta.key()));
    let queue = dirty.clone();
    namespaces.subscribe(move |delta| queue.add(Kind::Namespace, delta.key()));
    let queue = dirty.clone();
    policies.subscribe(move |delta| queue.add(Kind::Policy, delta.key()));
    let mut cluster_policies = ClusterPolicies::new(&client, &dirty);
    tokio::select! {
        () = shutdown.cancelled() => return Ok(()),
        ((), (), (), ()) = async {
            tokio::join!(pods.synced(), namespaces.synced(), policies.synced(), cluster_policies.synced())
        } => {}
    }
    let mut controller = Controller {
        other_pods: OtherPods::new(client.shared_source(), &config.node_name, dirty.clone()),
        cluster: Cluster::new(config.node_name, network.is_some()),
        ports: network.as_ref().map(PortFilter::new),
        tunnels,
        table: Table::new(TABLE, base),
        driver: Driver::new(TABLE_NAME, "for network policies"),
        attempts: config.attempts,
        dirty,
        pods,
        namespaces,
        policies,
        cluster_policies,
    };

    // The rules of an earlier run stay until these are complete, so that a restart denies nothing that is allowed.
    controller.read_changes();
    if shutdown.run_until_cancelled(controller.other_pods.loaded()).await.is_some() {
        controller.run(shutdown).await;
    }
    Ok(())
}

/// Removes all rules. Safe to repeat.
pub async fn cleanup() -> anyhow::Result<()> {
    nftables::apply(&format!("add table {TABLE}\ndelete table {TABLE}\n")).await?;
    port_filter::remove().await?;
    Ok(())
}

struct Controller {
    cluster: Cluster,
    ports: Option<PortFilter>,
    table: Table,
    driver: Driver,
    attempts: Attempts,
    dirty: Arc<Dirty>,
    /// This node's pods.
    pods: Informer<ApiPod>,
    other_pods: OtherPods,
    namespaces: Informer<Namespace>,
    policies: Informer<NetworkPolicy>,
    cluster_policies: ClusterPolicies,
    tunnels: Option<Arc<Projection<Vec<Tunnel>>>>,
}

impl Controller {
    async fn run(&mut self, shutdown: CancellationToken) {
        loop {
            let fine = tokio::select! {
                () = shutdown.cancelled() => return,
                fine = self.sync().instrument(tracing::debug_span!("sync_policies")) => fine,
            };
            if !fine {
                tokio::select! {
                    () = shutdown.cancelled() => return,
                    () = self.driver.due() => continue,
                }
            }
            tokio::select! {
                () = shutdown.cancelled() => return,
                () = tokio::time::sleep(SYNC_PERIOD_MIN) => {}
            }
            while self.dirty.is_empty() {
                let due = self.table.next_sweep();
                tokio::select! {
                    () = shutdown.cancelled() => return,
                    () = self.dirty.added() => {}
                    () = sleep_until(due) => {
                        self.driver.sweep(&self.table.sweep(Instant::now())).await;
                    }
                    () = self.driver.due() => break,
                    () = self.other_pods.expired() => break,
                    () = ports_due(self.ports.as_mut()) => break,
                }
            }
        }
    }

    /// Brings `cluster` up to date with the informer caches.
    fn read_changes(&mut self) {
        for (kind, key) in self.dirty.take() {
            match kind {
                Kind::Pod => {
                    let pod = self.pods.get_key(&key).and_then(|o| Pod::decode(&o));
                    self.cluster.set_pod(&key, pod);
                }
                // They are read below, once it is known whether they are needed.
                Kind::OtherPods => {}
                Kind::Namespace => {
                    let labels = self.namespaces.get_key(&key).map(|o| {
                        o.attributes
                            .labels
                            .iter()
                            .map(|(k, v)| (k.to_string(), v.to_string()))
                            .collect::<Labels>()
                    });
                    self.cluster.set_namespace(&key, labels);
                }
                Kind::Policy => {
                    let policy = self.policies.get_key(&key).and_then(|o| Policy::decode(&o));
                    self.cluster.set_policy(&key, policy);
                }
                Kind::Definition(kind) => self.cluster_policies.watch_if_served(kind),
                Kind::ClusterPolicy(kind) => {
                    let policy = self.cluster_policies.policy(kind, &key);
                    self.cluster.set_cluster_policy(&format!("{} {key}", kind.name()), policy);
                }
                Kind::Tunnels => {
                    self.cluster
                        .set_tunnels(self.tunnels.iter().flat_map(|t| t.values()).flatten().collect());
                }
                // No pod has such a key.
                Kind::Node => self.cluster.set_pod(&format!("/{key}"), self.cluster_policies.node(&key)),
            }
        }
        self.other_pods.update(&mut self.cluster);
    }

    /// Syncs the kernel with the informer caches. Returns `false` if a retry is needed.
    async fn sync(&mut self) -> bool {
        let begin = Instant::now();
        self.read_changes();

        // The ports come first: an address must be tied to its pod before the policies believe it.
        let mut changes = self.cluster.take_changes();
        for (object, part) in &changes.policies {
            tracing::debug!(object, removed = part.is_none(), "syncing the object's network policy rules");
        }
        if let Some(ports) = &mut self.ports {
            let guard = ports.sync(self.cluster.has_policies(), changes.ports).await;
            changes.policies.push(guard.change(&ports.bridge));
        }

        let difference = self.table.update(changes.policies, begin);
        // In one transaction: a table without its elements would deny what is allowed.
        let outcome = self.driver.sync("inet", &difference, || vec![self.table.full().concat()]).await;
        match &outcome {
            Ok(Applied::Nothing) => {}
            Ok(applied) => {
                tracing::debug!(?applied, took = ?begin.elapsed(), "applied the network policy rules")
            }
            Err(error) => {
                tracing::error!(%error, "failed to apply the nftables rules for network policies; will retry");
                self.attempts.failed(error);
                return false;
            }
        }
        self.attempts.succeeded();
        true
    }
}

async fn ports_due(ports: Option<&mut PortFilter>) {
    match ports {
        Some(ports) => ports.due().await,
        None => std::future::pending().await,
    }
}

async fn sleep_until(due: Option<Instant>) {
    match due {
        Some(due) => tokio::time::sleep_until(due.into()).await,
        None => std::future::pending().await,
    }
}
