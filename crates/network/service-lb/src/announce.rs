//! Announces load balancer IPs on the local network: one node answers for each pool address.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use client::{Client, EventRecorder, Informer, Projection, SERVICE_INDEX, reference};
use ip_family::IpFamily;
use k8s_openapi::api::core::v1::{Node, ObjectReference, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use liveness::{Failover, SilentNodes};
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

use crate::backends::{Backend, targets};
use crate::claim::{HAND_OVER_WITHIN, Place};
use crate::controller::{indexed_services, load_balancers};
use crate::frames::Mac;
use crate::hand_over::{self, HandOvers};
use crate::interfaces::{Interface, interfaces, leading_to, peer};
use crate::links::Wiring;
use crate::plan::{Mode, Serving, hash};
use crate::pool::Pool;
use crate::responder::Responder;
use crate::rules::{Balancer, Peer, Target};
use crate::service::{addresses_now, affinity_s, is_local, key};
use crate::spread::{Spreader, cleanup, remove_tables};
use crate::survey::Survey;

const BATCH_PERIOD: Duration = Duration::from_millis(50);
/// Nothing here reports that an interface has changed.
const LOOK_AGAIN: Duration = Duration::from_secs(30);
/// `why` believes the Event about a conflict only while it is repeated. Events that come more often are dropped.
const REPORT_AGAIN: Duration = Duration::from_secs(5 * 60);
/// After a hand-over, the time for the successor to repeat its announcement.
const LINGER: Duration = Duration::from_secs(1);

#[derive(Clone, Debug)]
pub struct Config {
    pub node_name: String,
    pub node_ips: Vec<IpAddr>,
    pub pools: Vec<Pool>,
    /// All nodes share it.
    pub mode: Mode,
    pub failover: Failover,
    pub silent: SilentNodes,
    /// Whether this node's Ingress proxy fails its checks.
    pub is_proxy_unresponsive: watch::Receiver<bool>,
}

impl Config {
    /// Announces addresses of `pools`. No node counts as silent, and no Ingress proxy as unresponsive.
    pub fn new(node_name: impl Into<String>, node_ips: Vec<IpAddr>, pools: Vec<Pool>) -> Config {
        Config {
            node_name: node_name.into(),
            node_ips,
            pools,
            mode: Mode::default(),
            failover: Failover::default(),
            silent: SilentNodes::default(),
            is_proxy_unresponsive: watch::channel(false).1,
        }
    }
}

struct Announcer {
    config: Config,
    services: Informer<Service>,
    slices: Informer<EndpointSlice>,
    /// All nodes; `None` stands for one that takes no traffic.
    nodes: Arc<Projection<Option<Serving>>>,
    events: EventRecorder,
    responder: Responder,
    hand_overs: HandOvers,
    spreader: Option<Spreader>,
    /// Until then, the rules of the previous process stay.
    has_decided: bool,
    is_leaving: bool,
    reported: BTreeMap<IpAddr, ReportedConflict>,
}

/// The latest Event about another machine that answers for an address.
struct ReportedConflict {
    service: ObjectReference,
    at: Instant,
}

/// Runs until `shutdown` on a node. The rules of [`Mode::Spread`] outlast it; see [`cleanup`].
///
/// `is_leaving` is awaited after `shutdown`. If it is true, other nodes take this one's addresses before the function
/// returns. Otherwise they wait for a restart.
pub async fn run(
    config: Config,
    client: Client,
    is_leaving: impl Future<Output = bool>,
    shutdown: CancellationToken,
) -> anyhow::Result<()> {
    let changed = Arc::new(Notify::new());
    let (services, slices, nodes): (Informer<Service>, Informer<EndpointSlice>, Informer<Node>) =
        (indexed_services(&client), client.informer(), client.informer());
    for informer in [services.raw(), slices.raw()] {
        let wake = changed.clone();
        informer.subscribe(move |_| wake.notify_one());
    }
    let wake = changed.clone();
    let serving = nodes.project(|node| Some(Serving::of(node)), move || wake.notify_one());
    tokio::select! {
        () = shutdown.cancelled() => return Ok(()),
        ((), (), ()) = async { tokio::join!(services.synced(), slices.synced(), nodes.synced()) } => {}
    }

    let in_use = |family: &IpFamily| config.pools.iter().any(|pool| IpFamily::of(pool.first()) == *family);
    let spreader = (config.mode == Mode::Spread).then(|| Spreader::new(in_use));
    let removed = if spreader.is_some() { remove_tables(hand_over::TABLE).await } else { cleanup().await };
    if let Err(error) = removed {
        tracing::warn!(%error, "failed to remove old nftables rules of load balancers");
    }

    let mut announcer = Announcer {
        events: client.recorder("load-balancers", config.node_name.clone()),
        config,
        services,
        slices,
        nodes: serving,
        responder: Responder::start()?,
        hand_overs: HandOvers::default(),
        spreader,
        has_decided: false,
        is_leaving: false,
        reported: BTreeMap::new(),
    };
    let pulse = announcer.responder.pulse();
    tokio::select! {
        outcome = announcer.follow(&changed, &shutdown) => outcome?,
        never = pulse.beat() => match never {},
    }
    pulse.set_needed(false);

    if announcer.holds_any() && announcer.has_successors() && is_leaving.await {
        tokio::time::timeout(HAND_OVER_WITHIN * 2, announcer.hand_over()).await??;
    }
    announcer.pass_back(vec![]).await;
    announcer.responder.stop().await;
    Ok(())
}

impl Announcer {
    /// Decides again after each change, until `shutdown`.
    async fn follow(&mut self, changed: &Notify, shutdown: &CancellationToken) -> io::Result<()> {
        loop {
            let has_addresses = self.sync().await?;
            tokio::select! {
                () = shutdown.cancelled() => return Ok(()),
                () = changed.notified() => tokio::time::sleep(BATCH_PERIOD).await,
                _ = self.config.silent.changed() => {}
                Ok(()) = self.config.is_proxy_unresponsive.changed() => {}
                outcome = self.responder.changed() => outcome?,
                () = damaged(self.spreader.as_mut()), if self.has_decided => {}
                () = tokio::time::sleep(LOOK_AGAIN), if has_addresses => {}
            }
        }
    }

    /// Returns whether any Service has a pool address.
    async fn sync(&mut self) -> io::Result<bool> {
        let services = load_balancers(&self.services);
        let all_nodes = if services.is_empty() { vec![] } else { self.nodes.values() };
        let interfaces = if services.is_empty() { BTreeMap::new() } else { interfaces()? };
        let statuses = self.responder.statuses();
        let silent = self.config.silent.current();

        let Config { node_name, node_ips, pools, mode, failover, .. } = &self.config;
        let is_alone = all_nodes.len() == 1;
        let mut nodes: Vec<Serving> = all_nodes.into_iter().flatten().collect();
        nodes.retain(|node| !self.is_leaving || node.name != *node_name);
        for node in &mut nodes {
            // Without a quorum, this node cannot update its own condition.
            if node.name == *node_name {
                node.is_proxy_unresponsive = *self.config.is_proxy_unresponsive.borrow();
            }
            node.is_proxy_unresponsive &= failover.is_fast();
        }

        let ready = Survey::ready(&nodes);
        let survey = Survey {
            node_name,
            nodes: &nodes,
            ready,
            silent: &silent,
            mode: *mode,
            failover: *failover,
            is_alone,
        };

        let slices: Vec<Vec<EndpointSlice>> =
            services.iter().map(|service| self.slices.by_index_typed(SERVICE_INDEX, &key(service))).collect();
        let mut by_address: BTreeMap<IpAddr, Vec<Backend<'_>>> = BTreeMap::new();
        for (service, slices) in services.iter().zip(&slices) {
            let addresses = addresses_now(service).into_iter();
            for address in addresses.filter(|ip| pools.iter().any(|pool| pool.contains(*ip))) {
                by_address.entry(address).or_default().push(Backend { service, slices });
            }
        }

        let mut views = vec![];
        let mut of_proxy = BTreeSet::new();
        let mut balancers = vec![];
        let mut predecessors = vec![];
        let mut conflicts = vec![];
        for (address, backends) in by_address {
            let status = statuses.get(&address);
            if let Some(mac) = status.and_then(|status| status.conflict) {
                conflicts.extend(backends.first().map(|backend| (backend.service, address, mac)));
            }

            let mut view = survey.view(address, &backends);
            view.is_prepared = status.is_some_and(|status| status.place == Place::Here);
            if *mode == Mode::Spread && backends.iter().any(|backend| is_local(backend.service)) {
                let affinity_s = backends.iter().filter_map(|backend| affinity_s(backend.service)).max();
                let mut balancer = Balancer { address, affinity_s, interfaces: vec![], targets: vec![] };
                if view.is_prepared {
                    let targets = targets(address, &backends, &nodes, &silent);
                    add_targets(&mut balancer, &targets, &self.config, &interfaces);
                }
                balancers.push(balancer);
            } else if let Some(predecessor) = status.and_then(|status| status.predecessor)
                && let Some(node) = nodes.iter().find(|node| hash(&node.name) == predecessor)
                && !silent.contains(&node.name)
            {
                predecessors
                    .extend(peer(address, &node.all_addresses, &interfaces).map(|peer| (address, peer)));
            }
            of_proxy.extend(survey.depends_on_own_proxy(&backends).then_some(address));
            views.push(view);
        }

        let addresses: BTreeSet<IpAddr> = views.iter().map(|view| view.address).collect();
        let wiring = Wiring::new(addresses.iter().copied(), node_ips, &interfaces);
        self.has_decided |= addresses
            .iter()
            .all(|address| statuses.get(address).is_some_and(|status| status.place != Place::Undecided));

        // The rules come first, so that they are in place when an announcement draws traffic.
        self.spread(&balancers).await;
        self.pass_back(predecessors).await;
        self.responder.update(views, of_proxy, wiring);
        self.report(&conflicts);
        Ok(!addresses.is_empty())
    }

    async fn spread(&mut self, balancers: &[Balancer]) {
        if let Some(spreader) = self.spreader.as_mut().filter(|_| self.has_decided)
            && let Err(error) = spreader.sync(balancers).await
        {
            tracing::error!(
                %error,
                "failed to apply the rules that spread load balancer connections over nodes; will retry"
            );
        }
    }

    async fn pass_back(&mut self, predecessors: Vec<(IpAddr, Peer)>) {
        if let Err(error) = self.hand_overs.sync(predecessors).await {
            tracing::warn!(%error, "failed to update the rules that keep connections open while an address moves");
        }
    }

    fn report(&mut self, conflicts: &[(&Service, IpAddr, Mac)]) {
        self.reported.retain(|address, reported| {
            let lasts = conflicts.iter().any(|(_, other, _)| other == address);
            if !lasts {
                let message = format!("No other machine is known to answer for {address}.");
                self.events.normal(&reported.service, "AddressFree", message);
            }
            lasts && reported.at.elapsed() < REPORT_AGAIN
        });

        for &(service, address, mac) in conflicts {
            self.reported.entry(address).or_insert_with(|| {
                tracing::warn!(service = key(service), %address, %mac, "another machine answers for a load balancer's address");
                let message = format!(
                    "Another machine ({mac}) answers for {address}. Free the address, or take it out of --load-balancer-pool"
                );
                self.events.warning(&reference(service), "AddressInUse", message);
                ReportedConflict { service: reference(service), at: Instant::now() }
            });
        }
    }

    fn holds_any(&mut self) -> bool {
        self.responder.statuses().values().any(|status| status.place == Place::Here)
    }

    fn has_successors(&self) -> bool {
        let is_other =
            |node: &Serving| node.name != self.config.node_name && !self.config.silent.contains(&node.name);
        self.config.failover.is_fast() && self.nodes.values().iter().flatten().any(is_other)
    }

    async fn hand_over(&mut self) -> io::Result<()> {
        tracing::info!("this node is leaving; handing its load balancer addresses over");
        self.is_leaving = true;
        self.sync().await?;
        while self.holds_any() {
            self.responder.changed().await?;
        }

        // The successor may pass connections to this node, which must not pass them back.
        self.sync().await?;
        tokio::time::sleep(LINGER).await;
        Ok(())
    }
}

/// Completes a load balancer that this node announces. Nodes behind a router are left out.
fn add_targets(
    balancer: &mut Balancer,
    nodes: &[(&Serving, bool)],
    config: &Config,
    interfaces: &BTreeMap<String, Interface>,
) {
    let announcing = leading_to(balancer.address, &config.node_ips, interfaces);
    balancer.interfaces = announcing.iter().map(|interface| interface.index).collect();

    for &(node, draining) in nodes {
        if node.name == config.node_name {
            balancer.targets.push(Target { peer: None, draining });
        } else if let Some(peer) = peer(balancer.address, &node.all_addresses, interfaces) {
            balancer.targets.push(Target { peer: Some(peer), draining });
        } else {
            tracing::debug!(address = %balancer.address, node = node.name, "no shared link to spread connections over");
        }
    }
}

async fn damaged(spreader: Option<&mut Spreader>) {
    match spreader {
        Some(spreader) => spreader.damaged().await,
        None => std::future::pending().await,
    }
}
