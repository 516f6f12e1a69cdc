//! The sync loop: turns service changes into nftables transactions.

use std::collections::{BTreeSet, HashSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use apimachinery::object::Encoded;
use client::{Client, Informer, SERVICE_INDEX, Selection};
use component::feature_gates::Component;
use component::plain;
use k8s_openapi::api::core::v1::{Node, Service as ApiService};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use liveness::{Names, SilentNodes};
use nftables::{Applied, Driver};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tracing::Instrument;

use crate::categorize::Place;
use crate::config::Config;
use crate::conntrack;
use crate::health::{Health, ServiceHealth};
use crate::host::{ROUTE_LOCALNET, set_parameter};
use crate::metrics::Metrics;
use crate::model::{Family, HEADLESS_LABEL, SERVICE_NAME_LABEL, Service, Slice};
use crate::ruleset::{Context, UdpService, service_rules};
use crate::table::{Base, NodePortAddresses, TABLE, Table};

const FAMILIES: [Family; 2] = [Family::V4, Family::V6];
/// How many services are decoded at a time.
const DECODE_BATCH: usize = 250;
const DELETION_TAINT: &str = "ToBeDeletedByClusterAutoscaler";

/// Services whose rules may have changed. Bounded by the number of services.
#[derive(Default)]
struct Dirty {
    keys: Mutex<HashSet<String>>,
    node: std::sync::atomic::AtomicBool,
    wake: Notify,
}

impl Dirty {
    fn add(&self, key: String) {
        self.keys.lock().insert(key);
        self.wake.notify_one();
    }

    fn node(&self) {
        self.node.store(true, Ordering::Release);
        self.wake.notify_one();
    }

    fn is_empty(&self) -> bool {
        self.keys.lock().is_empty() && !self.node.load(Ordering::Acquire)
    }
}

fn service_of_slice(slice: &Encoded) -> Option<String> {
    // These are not proxied.
    if slice.attributes.label(HEADLESS_LABEL).is_some() {
        return None;
    }
    let name = slice.attributes.label(SERVICE_NAME_LABEL)?;
    Some(format!("{}/{name}", slice.namespace()))
}

/// Runs until `shutdown`. The rules stay, so that traffic goes on; see [`crate::cleanup`].
pub async fn run(config: Config, client: Client, shutdown: CancellationToken) -> anyhow::Result<()> {
    run_avoiding(config, SilentNodes::default(), client, shutdown).await
}

/// Like [`run`], and avoids the endpoints of `silent` nodes unless a service has no others.
pub async fn run_avoiding(
    config: Config,
    silent: SilentNodes,
    client: Client,
    shutdown: CancellationToken,
) -> anyhow::Result<()> {
    let (health, metrics) = (Arc::new(Health::default()), Arc::new(Metrics::default()));
    config.feature_gates.activate(Component::Proxy, &metrics.families)?;
    let mut servers = JoinSet::new();
    for (endpoint, address, handler) in [
        ("healthz", config.healthz_bind_address, health.handler()),
        ("metrics", config.metrics_bind_address, metrics.handler()),
    ] {
        if let Some(address) = address {
            // Keep proxying even if the port is in use.
            match plain::bind(address).await {
                Ok(listener) => {
                    servers.spawn(plain::serve(listener, handler, shutdown.clone()));
                }
                Err(error) => {
                    tracing::warn!(
                        %address,
                        %error,
                        "failed to listen on kube-proxy's {endpoint} address; Services work, but /{endpoint} is not served"
                    )
                }
            }
        }
    }

    let dirty = Arc::new(Dirty::default());
    let services: Informer<ApiService> = client.informer();
    let slices: Informer<EndpointSlice> = client.informer();
    let own = Selection::all().with_fields(format!("metadata.name={}", config.node_name));
    let nodes: Informer<Node> = client.informer_selected(own);
    let (queue, counts) = (dirty.clone(), metrics.clone());
    services.subscribe(move |delta| {
        counts.service_changes.fetch_add(1, Ordering::Relaxed);
        queue.add(delta.key());
    });
    let (queue, counts) = (dirty.clone(), metrics.clone());
    slices.subscribe(move |delta| {
        counts.endpoint_changes.fetch_add(1, Ordering::Relaxed);
        let before = delta.old().and_then(|o| service_of_slice(o));
        let after = service_of_slice(delta.object());
        if before != after {
            before.into_iter().for_each(|key| queue.add(key));
        }
        after.into_iter().for_each(|key| queue.add(key));
    });
    let queue = dirty.clone();
    nodes.subscribe(move |_| queue.node());
    tokio::select! {
        () = shutdown.cancelled() => return Ok(()),
        ((), (), ()) = async { tokio::join!(services.synced(), slices.synced(), nodes.synced()) } => {}
    }

    let events = client.recorder("kube-proxy", config.node_name.clone());
    let service_health = ServiceHealth::new(health.clone(), events, shutdown.clone());
    let mut proxier = Proxier {
        context: Context {
            place: Place::default(),
            node_ips: vec![],
            local_traffic: config.local_traffic.clone(),
        },
        silent,
        avoided: Names::default(),
        tables: vec![],
        driver: Driver::new(TABLE, "for services"),
        config,
        services,
        slices,
        nodes,
        dirty,
        health,
        metrics,
        service_health,
    };
    proxier.dirty.node();
    proxier.run(shutdown).await;
    while servers.join_next().await.is_some() {}
    Ok(())
}

/// Applies the configured conntrack table size and timeouts. The sysctls exist only after rules have loaded the
/// kernel module.
fn configure_connection_tracking(config: &Config) {
    let cpus = std::thread::available_parallelism().map_or(1, |n| n.get() as u32);
    let wanted = config.conntrack_min.max(config.conntrack_max_per_core.saturating_mul(cpus));
    let have = std::fs::read_to_string("/proc/sys/net/netfilter/nf_conntrack_max");
    let have: u32 = have.ok().and_then(|t| t.trim().parse().ok()).unwrap_or(u32::MAX);
    if config.conntrack_max_per_core > 0 && have < wanted {
        set_parameter("net/netfilter/nf_conntrack_max", &wanted.to_string());
    }
    for (name, value) in config.conntrack.parameters() {
        set_parameter(&format!("net/netfilter/{name}"), &value.to_string());
    }
}

/// A service's key with its current state and endpoints.
type Change = (String, Option<(Service, Vec<Slice>)>);

fn log_change((key, state): &Change) {
    let Some((service, slices)) = state else {
        tracing::debug!(service = key, "the Service needs no rules: it is deleted or not proxied");
        return;
    };

    let endpoints = || slices.iter().flat_map(|slice| &slice.endpoints);
    tracing::debug!(
        service = key,
        cluster_ips = ?service.cluster_ips,
        endpoints = endpoints().count(),
        ready = endpoints().filter(|endpoint| endpoint.ready).count(),
        on_this_node = endpoints().filter(|endpoint| endpoint.local).count(),
        on_silent_nodes = endpoints().filter(|endpoint| endpoint.silent).count(),
        "syncing the Service's rules"
    );
}

/// Changes of one IP family that have not been applied yet.
#[derive(Default)]
struct Pending {
    script: String,
    /// UDP services that may have stale conntrack entries.
    udp: BTreeSet<UdpService>,
}

struct Proxier {
    config: Config,
    services: Informer<ApiService>,
    slices: Informer<EndpointSlice>,
    nodes: Informer<Node>,
    dirty: Arc<Dirty>,
    context: Context,
    silent: SilentNodes,
    /// The silent nodes that the tables were computed with.
    avoided: Names,
    tables: Vec<(Family, Table)>,
    driver: Driver,
    health: Arc<Health>,
    metrics: Arc<Metrics>,
    service_health: ServiceHealth,
}

impl Proxier {
    async fn run(&mut self, shutdown: CancellationToken) {
        let mut tracking_configured = false;
        loop {
            let begin = Instant::now();
            let fine = tokio::select! {
                () = shutdown.cancelled() => return,
                fine = self.sync().instrument(tracing::debug_span!("sync_services")) => fine,
            };
            if fine && !tracking_configured {
                configure_connection_tracking(&self.config);
                // Not before the rule that guards the loopback addresses is in place.
                if self.config.localhost_node_ports && self.tables.iter().any(|(f, _)| *f == Family::V4) {
                    set_parameter(ROUTE_LOCALNET, "1");
                }
                tracking_configured = true;
            }
            if !fine {
                tokio::select! {
                    () = shutdown.cancelled() => return,
                    () = self.driver.due() => continue,
                }
            }
            // After a slow transaction, pause equally long to leave CPU for other work.
            let pause = begin.elapsed().min(Duration::from_secs(1)).max(self.config.min_sync_period);
            tokio::select! {
                () = shutdown.cancelled() => return,
                () = tokio::time::sleep(pause) => {}
            }
            while self.dirty.is_empty() {
                let due = self.tables.iter().filter_map(|(_, t)| t.next_sweep()).min();
                tokio::select! {
                    () = shutdown.cancelled() => return,
                    () = self.dirty.wake.notified() => {}
                    () = sleep_until(due) => self.sweep().await,
                    () = self.driver.due() => break,
                    _ = self.silent.changed() => break,
                }
            }
        }
    }

    /// Sends the rules of the changed Services to the kernel. Returns `false` if a retry is needed.
    async fn sync(&mut self) -> bool {
        let begin = Instant::now();

        // A change of this node, or of the set of dead nodes, can affect every Service.
        let node_changed = self.dirty.node.swap(false, Ordering::AcqRel) && self.sync_node();
        let mut keys = std::mem::take(&mut *self.dirty.keys.lock());
        let avoided_before = std::mem::replace(&mut self.avoided, self.silent.current());
        if node_changed || avoided_before != self.avoided {
            keys.extend(self.services.list(None).iter().map(|s| s.key()));
        }
        self.health.behind();

        let mut pending = FAMILIES.map(|_| Pending::default());
        let bases = FAMILIES.map(|family| self.base(family));
        let keys: Vec<String> = keys.into_iter().collect();

        // The empty first portion updates the rules that belong to no Service.
        let portions = std::iter::once(&[][..]).chain(keys.chunks(DECODE_BATCH));
        for keys in portions {
            let changes = self.decode(keys);
            changes.iter().for_each(log_change);
            for (base, pending) in bases.iter().zip(&mut pending) {
                self.stage_changes(base, &changes, begin, pending);
            }
        }

        // Apply the changes of each IP family together.
        let mut fine = true;
        for (family, pending) in FAMILIES.into_iter().zip(pending) {
            fine &= self.apply(family, pending, begin).await;
        }
        if fine {
            self.health.updated();
            self.config.attempts.succeeded();
        }

        self.report().await;
        fine
    }

    /// The services of `keys` as they are now.
    fn decode(&self, keys: &[String]) -> Vec<Change> {
        let decode = |key: &String| {
            let service = self.services.get_key(key).and_then(|o| Service::decode(&o));
            let state = service.map(|service| {
                let slices = self.slices.by_index(SERVICE_INDEX, key);
                let node = &self.config.node_name;
                // The index is shared within the process and includes slices that are not proxied.
                let slices = slices.iter().filter(|slice| slice.attributes.label(HEADLESS_LABEL).is_none());
                let slices = slices.filter_map(|s| Slice::decode(s, node, &self.avoided)).collect();
                (service, slices)
            });
            (key.clone(), state)
        };
        keys.iter().map(decode).collect()
    }

    /// Applies changes to a family's desired table and records the resulting kernel updates in `pending`.
    fn stage_changes(&mut self, base: &Base, changes: &[Change], begin: Instant, pending: &mut Pending) {
        let family = base.family;
        let at = match self.tables.iter().position(|(f, _)| *f == family) {
            Some(at) => at,
            None => {
                // A cluster without IPv6 services has no table for them.
                let used = |state: &Option<(Service, Vec<Slice>)>| {
                    state
                        .as_ref()
                        .is_some_and(|(s, _)| s.cluster_ips.iter().any(|ip| Family::of(*ip) == family))
                };
                if family == Family::V6 && !changes.iter().any(|(_, state)| used(state)) {
                    return;
                }
                self.tables.push((family, Table::new(base.clone())));
                self.tables.len() - 1
            }
        };
        let table = &mut self.tables[at].1;
        if table.set_base(base.clone()) {
            self.driver.invalidate(family.name());
        }
        let mut updates = Vec::with_capacity(changes.len());
        for (key, state) in changes {
            let rules = state.as_ref().map(|(s, slices)| service_rules(s, slices, family, &self.context));
            let old = table.services().get(key);
            if let Some(new) = &rules {
                let known = |u: &&UdpService| !old.is_some_and(|o| o.udp.contains(*u));
                pending.udp.extend(new.udp.iter().filter(known).cloned());
            }
            if let Some(old) = old {
                // The service no longer has this address, so all flows to it are stale.
                let kept = |u: &UdpService| {
                    rules.as_ref().is_some_and(|r| r.udp.iter().any(|n| (n.ip, n.port) == (u.ip, u.port)))
                };
                let gone = old.udp.iter().filter(|u| !kept(u));
                pending.udp.extend(gone.map(|u| UdpService { endpoints: BTreeSet::new(), ..u.clone() }));
            }
            updates.push((key.clone(), rules));
        }
        let script = table.update(updates, begin);
        if self.driver.is_in_sync(family.name()) {
            pending.script.push_str(&script);
        }
    }

    /// Syncs a family's rules in the kernel with its desired table.
    async fn apply(&mut self, family: Family, pending: Pending, begin: Instant) -> bool {
        let Some((_, table)) = self.tables.iter_mut().find(|(f, _)| *f == family) else { return true };
        let outcome = self.driver.sync(family.name(), &pending.script, || table.full()).await;
        self.metrics.sync_failures.store(self.driver.failures(), Ordering::Relaxed);
        match outcome {
            Ok(Applied::Nothing) => true,
            Ok(applied) => {
                let full = applied == Applied::Whole;
                self.metrics.synced(begin.elapsed(), full);
                tracing::debug!(
                    family = family.label(),
                    full,
                    took = ?begin.elapsed(),
                    "applied the rules for Services"
                );
                self.forget_stale(family, pending.udp).await;
                true
            }
            Err(error) => {
                tracing::error!(
                    family = family.label(),
                    %error,
                    "failed to apply the nftables rules for Services; will retry"
                );
                self.config.attempts.failed(error);
                false
            }
        }
    }

    async fn forget_stale(&self, family: Family, udp: BTreeSet<UdpService>) {
        if udp.is_empty() {
            return;
        }
        let services: Vec<UdpService> = udp.into_iter().collect();
        let node_ips = self.context.node_ips.clone();
        let outcome =
            tokio::task::spawn_blocking(move || conntrack::forget_stale(family, &services, &node_ips)).await;
        match outcome {
            Ok(Ok(0)) | Err(_) => {}
            Ok(Ok(flows)) => tracing::debug!(flows, "deleted stale UDP conntrack entries"),
            Ok(Err(error)) => {
                tracing::warn!(%error, "failed to delete stale UDP conntrack entries; UDP clients of Services may keep sending to removed endpoints")
            }
        }
    }

    async fn sweep(&mut self) {
        for (_, table) in &mut self.tables {
            if !self.driver.sweep(&table.sweep(Instant::now())).await {
                self.metrics.cleanup_failures.fetch_add(1, Ordering::Relaxed);
            }
        }
    }

    /// Reads the Node object. Returns whether anything that the rules depend on changed.
    fn sync_node(&mut self) -> bool {
        let node = self.nodes.get_typed("", &self.config.node_name);
        let mut place = Place { node: self.config.node_name.clone(), zone: String::new() };
        let mut node_ips: Vec<IpAddr> = self.config.node_ip.into_iter().collect();
        let mut eligible = true;
        if let Some(node) = node {
            let labels = node.metadata.labels.unwrap_or_default();
            place.zone = labels.get("topology.kubernetes.io/zone").cloned().unwrap_or_default();
            let addresses = node.status.and_then(|s| s.addresses).unwrap_or_default();
            if node_ips.is_empty() {
                let ips = addresses.iter().filter(|a| a.type_ == "InternalIP" || a.type_ == "ExternalIP");
                node_ips.extend(ips.filter_map(|a| a.address.parse::<IpAddr>().ok()));
            }
            let taints = node.spec.and_then(|s| s.taints).unwrap_or_default();
            eligible =
                node.metadata.deletion_timestamp.is_none() && !taints.iter().any(|t| t.key == DELETION_TAINT);
        }
        self.health.set_eligible(eligible);
        let context = Context { place, node_ips, local_traffic: self.config.local_traffic.clone() };
        let changed = context != self.context;
        self.context = context;
        changed
    }

    fn base(&self, family: Family) -> Base {
        let of_family = |ips: Vec<IpAddr>| ips.into_iter().filter(|ip| Family::of(*ip) == family).collect();
        Base {
            family,
            local_traffic: self.config.local_traffic.clone(),
            masquerade_all: self.config.masquerade_all,
            masquerade_mark: 0x4000,
            node_port_ips: match &self.config.node_port_addresses {
                NodePortAddresses::All => None,
                NodePortAddresses::Primary => Some(of_family(self.context.node_ips.clone())),
                NodePortAddresses::Cidrs(cidrs) => Some(of_family(
                    local_ips().into_iter().filter(|ip| cidrs.iter().any(|c| c.contains(ip))).collect(),
                )),
            },
            localhost_node_ports: self.config.localhost_node_ports,
            service_cidrs: self.config.service_cidrs.clone(),
        }
    }

    /// Health checks and counts that follow from the applied rules.
    async fn report(&mut self) {
        let (mut checks, mut internal, mut external) = (std::collections::BTreeMap::new(), 0, 0);
        for (_, table) in &self.tables {
            for (key, rules) in table.services() {
                internal += u64::from(rules.no_local.internal);
                external += u64::from(rules.no_local.external);
                if rules.health_check_port != 0 {
                    let local = checks.entry((rules.health_check_port, key.clone())).or_insert(0);
                    *local = rules.local_ready.max(*local);
                }
            }
        }
        self.metrics.set_without_local_endpoints(internal, external);
        let checks = checks.into_iter().map(|((port, key), local)| (port, key, local)).collect();
        self.service_health.set(checks).await;
    }
}

async fn sleep_until(due: Option<Instant>) {
    match due {
        Some(due) => tokio::time::sleep_until(due.into()).await,
        None => std::future::pending().await,
    }
}

/// The addresses of this node, loopback left out.
fn local_ips() -> Vec<IpAddr> {
    let Ok(interfaces) = nix::ifaddrs::getifaddrs() else { return vec![] };
    let ips = interfaces.filter_map(|i| {
        let address = i.address?;
        if let Some(v4) = address.as_sockaddr_in() {
            return Some(IpAddr::V4(v4.ip()));
        }
        address.as_sockaddr_in6().map(|v6| IpAddr::V6(v6.ip()))
    });
    ips.filter(|ip| !ip.is_loopback()).collect()
}
