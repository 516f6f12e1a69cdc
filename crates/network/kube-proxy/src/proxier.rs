//! The sync loop: turns service changes into nftables transactions.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use apimachinery::object::Encoded;
use client::{Client, EventRecorder, Informer, SERVICE_INDEX, Selection};
use component::feature_gates::Component;
use component::plain;
use ip_family::IpFamily;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, Service as ApiService};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use liveness::{Names, SilentNodes};
use netwatch::netlink::nft_sets;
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
use crate::host::{ROUTE_LOCALNET, local_ips, set_parameter};
use crate::metrics::Metrics;
use crate::model::{HEADLESS_LABEL, SERVICE_NAME_LABEL, Service, Slice, node_reference, service_reference};
use crate::programming::Programming;
use crate::ruleset::{CLUSTER_IPS, Context, Frontend, service_rules};
use crate::table::{Base, TABLE, Table};

const FAMILIES: [IpFamily; 2] = [IpFamily::V4, IpFamily::V6];
/// How many Services are decoded at a time, which bounds the memory of a sync.
const DECODE_BATCH: usize = 250;
/// The delay before retrying a health check port that was in use, or a failed deletion of conntrack flows.
const RETRY: Duration = Duration::from_secs(5);
/// The taint with which the cluster autoscaler marks a node for deletion. Such a node is no longer eligible for load
/// balancer traffic.
const DELETION_TAINT: &str = "ToBeDeletedByClusterAutoscaler";

/// The changes that the next sync has to process. Its size is bounded by the number of Services.
#[derive(Default)]
struct Dirty {
    /// The `namespace/name` keys of the Services whose rules may have changed.
    keys: Mutex<HashSet<String>>,
    /// True if this node's Node object may have changed.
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

/// The `namespace/name` key of an EndpointSlice's Service. `None` if the slice names no Service, or a headless one.
fn service_of_slice(slice: &Encoded) -> Option<String> {
    // Headless Services are not proxied.
    if slice.attributes.label(HEADLESS_LABEL).is_some() {
        return None;
    }
    let name = slice.attributes.label(SERVICE_NAME_LABEL)?;
    Some(format!("{}/{name}", slice.namespace()))
}

/// Runs kube-proxy until `shutdown`. Its rules stay in the kernel afterwards, so that traffic goes on; see
/// [`crate::cleanup`].
pub async fn run(config: Config, client: Client, shutdown: CancellationToken) -> anyhow::Result<()> {
    run_avoiding(config, SilentNodes::default(), client, shutdown).await
}

/// Like [`run`], but avoids the endpoints on `silent` nodes (nodes that have stopped answering their peers), unless a
/// Service's port has no other usable endpoint.
pub async fn run_avoiding(
    config: Config,
    silent: SilentNodes,
    client: Client,
    shutdown: CancellationToken,
) -> anyhow::Result<()> {
    let (health, metrics) = (Arc::new(Health::default()), Arc::new(Metrics::default()));
    config.feature_gates.activate(Component::Proxy, &metrics.families)?;
    let mut servers = JoinSet::new();
    let page = metrics.handler(client.request_metrics().clone());
    if let Some(port) = &config.cluster_metrics {
        servers.spawn(plain::serve(
            port.listener(config.metrics_bind_address),
            page.clone(),
            shutdown.clone(),
        ));
    }
    for (endpoint, address, handler) in [
        ("healthz", config.healthz_bind_address, health.handler()),
        ("metrics", config.metrics_bind_address, page),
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
    events.normal(&node_reference(&config.node_name), "Starting", "Starting kube-proxy.");
    let service_health = ServiceHealth::new(health.clone(), events.clone(), shutdown.clone());
    let mut proxier = Proxier {
        context: Context {
            place: Place::default(),
            node_ips: vec![],
            local_traffic: config.local_traffic.clone(),
        },
        silent,
        avoided: Names::default(),
        tables: vec![],
        unchecked: FAMILIES
            .into_iter()
            .map(|family| (family, conntrack::frontends_in_kernel(family)))
            .collect(),
        conntrack_fails: false,
        events,
        driver: Driver::new(TABLE, "for services"),
        config,
        services,
        slices,
        nodes,
        dirty,
        health,
        metrics,
        programming: Programming::new(Timestamp::now()),
        service_health,
    };

    proxier.dirty.node();
    proxier.run(shutdown).await;
    while servers.join_next().await.is_some() {}
    Ok(())
}

/// Raises the conntrack table's size to the configured one if it is smaller, and applies the configured timeouts. The
/// sysctls exist only after rules have loaded the kernel module.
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

/// A Service's key, with the Service and its EndpointSlices as they are now. `None` if it is deleted or not proxied.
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

/// Whether the kernel has IPv6 rules for Services, which must be replaced even if no such Service exists any more.
fn kernel_has_ipv6_services() -> bool {
    nft_sets::elements(true, TABLE, CLUSTER_IPS).is_ok_and(|cluster_ips| !cluster_ips.is_empty())
}

/// The state of kube-proxy's sync loop.
struct Proxier {
    config: Config,
    services: Informer<ApiService>,
    slices: Informer<EndpointSlice>,
    nodes: Informer<Node>,
    dirty: Arc<Dirty>,
    context: Context,
    /// The live set of nodes that have stopped answering their peers.
    silent: SilentNodes,
    /// The nodes that had stopped answering their peers at the last sync, and whose endpoints the current tables avoid.
    avoided: Names,
    /// The desired nftables table of each IP family that is in use.
    tables: Vec<(IpFamily, Table)>,
    /// The UDP frontends (Service addresses and node ports) that have appeared, changed or gone, and whose stale
    /// conntrack flows have yet to be deleted.
    unchecked: BTreeMap<IpFamily, BTreeSet<Frontend>>,
    /// True if the last deletion of stale conntrack flows failed. Failures of the retries are then not logged.
    conntrack_fails: bool,
    driver: Driver,
    events: EventRecorder,
    health: Arc<Health>,
    metrics: Arc<Metrics>,
    programming: Programming,
    service_health: ServiceHealth,
}

impl Proxier {
    /// Syncs whenever something changes or a retry is due, until `shutdown`.
    async fn run(&mut self, shutdown: CancellationToken) {
        if kernel_has_ipv6_services() {
            self.tables.push((IpFamily::V6, Table::new(self.base(IpFamily::V6))));
        }

        let mut tracking_configured = false;
        loop {
            let begin = Instant::now();
            tokio::select! {
                () = shutdown.cancelled() => return,
                () = self.sync().instrument(tracing::debug_span!("sync_services")) => {}
            }

            // Change the sysctls only once the rule that guards the loopback addresses is in place.
            if !tracking_configured && self.driver.is_in_sync(IpFamily::V4.nft_name()) {
                configure_connection_tracking(&self.config);
                if self.config.localhost_node_ports {
                    set_parameter(ROUTE_LOCALNET, "1");
                }
                tracking_configured = true;
            }

            // After a slow transaction, pause equally long to leave CPU for other work.
            let pause = begin.elapsed().min(Duration::from_secs(1)).max(self.config.min_sync_period);
            tokio::select! {
                () = shutdown.cancelled() => return,
                () = tokio::time::sleep(pause) => {}
            }

            // Wait for work. A change starts the next sync at once, even while a retry is pending.
            let has_failures = self.conntrack_fails || self.service_health.has_failures();
            let retry = has_failures.then(|| Instant::now() + RETRY);
            while self.dirty.is_empty() {
                let due = self.tables.iter().filter_map(|(_, t)| t.next_sweep()).min();
                tokio::select! {
                    () = shutdown.cancelled() => return,
                    () = self.dirty.wake.notified() => {}
                    () = sleep_until(due) => self.sweep().await,
                    () = sleep_until(retry) => break,
                    () = self.driver.due() => break,
                    _ = self.silent.changed() => break,
                }
            }
        }
    }

    /// Sends the rules of the changed Services to the kernel.
    async fn sync(&mut self) {
        let (begin, slices_revision) = (Instant::now(), self.slices.revision());

        // A change of this node, or of the set of silent nodes, can affect every Service.
        let node_changed = self.dirty.node.swap(false, Ordering::AcqRel) && self.sync_node();
        let mut keys = std::mem::take(&mut *self.dirty.keys.lock());
        let avoided_before = std::mem::replace(&mut self.avoided, self.silent.current());
        if node_changed || avoided_before != self.avoided {
            keys.extend(self.services.list(None).iter().map(|s| s.key()));
        }
        self.health.behind();

        let mut scripts = FAMILIES.map(|_| String::new());
        let bases = FAMILIES.map(|family| self.base(family));
        let keys: Vec<String> = keys.into_iter().collect();

        // The empty first batch updates the rules that belong to no Service.
        let batches = std::iter::once(&[][..]).chain(keys.chunks(DECODE_BATCH));
        for keys in batches {
            let changes = self.decode(keys);
            changes.iter().for_each(log_change);
            for (base, script) in bases.iter().zip(&mut scripts) {
                self.stage_changes(base, &changes, begin, script);
            }
        }

        self.programming.noted_up_to(slices_revision);

        // Apply the changes of each IP family together.
        let mut all_applied = true;
        for (family, script) in FAMILIES.into_iter().zip(scripts) {
            let is_applied = self.apply(family, &script, begin).await;
            if is_applied {
                let times = self.programming.applied(family, Timestamp::now());
                times.for_each(|took| self.metrics.programmed(family, took));
            }
            all_applied &= is_applied;
        }
        self.forget_stale_flows().await;
        if all_applied {
            self.health.updated();
            self.config.attempts.succeeded();
        }

        self.report().await;
    }

    /// Reads the Services with these `keys` and their EndpointSlices from the informers' caches.
    fn decode(&mut self, keys: &[String]) -> Vec<Change> {
        let decode = |key: &String| {
            let service = self.services.get_key(key).and_then(|o| Service::decode(&o));
            let state = service.map(|service| {
                let slices = self.slices.by_index(SERVICE_INDEX, key);
                let node = &self.config.node_name;
                // The index is shared within the process and includes slices that are not proxied.
                let slices = slices.iter().filter(|slice| slice.attributes.label(HEADLESS_LABEL).is_none());
                let slices = slices.filter_map(|object| {
                    let slice = Slice::decode(object, node, &self.avoided)?;
                    self.programming.note(|| object.key(), object.resource_version, &slice);
                    Some(slice)
                });
                (service, slices.collect())
            });
            (key.clone(), state)
        };
        keys.iter().map(decode).collect()
    }

    /// Applies `changes` to the desired table of `base`'s IP family, in memory. Appends the nftables commands for them
    /// to `script`, unless the kernel's table is going to be replaced as a whole. `begin` is when this sync began.
    fn stage_changes(&mut self, base: &Base, changes: &[Change], begin: Instant, script: &mut String) {
        let family = base.family;
        let at = match self.tables.iter().position(|(f, _)| *f == family) {
            Some(at) => at,
            None => {
                // A cluster without IPv6 services has no table for them.
                let used = |state: &Option<(Service, Vec<Slice>)>| {
                    state
                        .as_ref()
                        .is_some_and(|(s, _)| s.cluster_ips.iter().any(|ip| IpFamily::of(*ip) == family))
                };
                if family == IpFamily::V6 && !changes.iter().any(|(_, state)| used(state)) {
                    return;
                }
                self.tables.push((family, Table::new(base.clone())));
                self.tables.len() - 1
            }
        };
        let table = &mut self.tables[at].1;
        if table.set_base(base.clone()) {
            self.driver.invalidate(family.nft_name());
        }

        let unchecked = self.unchecked.entry(family).or_default();
        let no_mappings = BTreeSet::new();
        let mut updates = Vec::with_capacity(changes.len());
        for (key, state) in changes {
            let rules = state.as_ref().map(|(s, slices)| service_rules(s, slices, family, &self.context));
            let old = table.services().get(key).map_or(&no_mappings, |facts| &facts.udp);
            let new = rules.as_ref().map_or(&no_mappings, |rules| &rules.udp);
            unchecked.extend(old.symmetric_difference(new).map(|mapping| mapping.frontend));
            updates.push((key.clone(), rules));
        }

        let difference = table.update(updates, begin);
        if self.driver.is_in_sync(family.nft_name()) {
            script.push_str(&difference);
        }
    }

    /// Syncs a family's rules in the kernel with its desired table: by `script`, the commands for this sync's changes,
    /// or else by replacing the table. Services whose rules nftables refuses are left out. Returns whether the sync
    /// succeeded, which it does too if the family has no table. `begin` is when this sync began, for the metrics.
    async fn apply(&mut self, family: IpFamily, script: &str, begin: Instant) -> bool {
        let Some((_, table)) = self.tables.iter_mut().find(|(f, _)| *f == family) else { return true };
        let mut outcome = self.driver.sync_keeping_addresses(family.nft_name(), script, table.rules()).await;

        // The table is replaced unless the difference was applied, and flows may have begun without rules.
        if !matches!(outcome, Ok(Applied::Nothing | Applied::Difference)) {
            self.unchecked.entry(family).or_default().extend(table.udp().map(|mapping| mapping.frontend));
        }
        if outcome.is_err() && leave_out_refused(table, &self.events).await {
            outcome = self.driver.sync_keeping_addresses(family.nft_name(), "", table.rules()).await;
        }

        self.metrics.sync_failures.store(self.driver.failures(), Ordering::Relaxed);
        match outcome {
            Ok(Applied::Nothing) => true,
            Ok(applied) => {
                let full = applied == Applied::Whole;
                self.metrics.synced(family, begin.elapsed(), full);
                tracing::debug!(
                    family = family.name(),
                    full,
                    took = ?begin.elapsed(),
                    "applied the rules for Services"
                );
                true
            }
            Err(error) => {
                tracing::error!(
                    family = family.name(),
                    %error,
                    "failed to apply the nftables rules for Services; will retry"
                );
                self.config.attempts.failed(error);
                false
            }
        }
    }

    /// Deletes the conntrack entries of UDP flows that the current rules no longer allow, such as those to a removed
    /// endpoint. Looks at the Service addresses and node ports in `self.unchecked`, in each IP family whose rules are
    /// in effect.
    async fn forget_stale_flows(&mut self) {
        let failed_before = std::mem::take(&mut self.conntrack_fails);
        for (family, table) in &self.tables {
            let unchecked = self.unchecked.entry(*family).or_default();
            if unchecked.is_empty() || !self.driver.is_in_sync(family.nft_name()) {
                continue;
            }

            let (family, changed, pods) = (*family, unchecked.clone(), self.config.local_traffic.clone());
            let services: Vec<_> = table.udp().cloned().collect();
            let forget = move || conntrack::forget_stale(family, &changed, &services, &pods);
            match tokio::task::spawn_blocking(forget).await.unwrap_or_else(|panic| Err(panic.into())) {
                Ok(flows) => {
                    tracing::debug!(flows, "deleted stale UDP conntrack entries");
                    unchecked.clear();
                }
                Err(error) => {
                    self.conntrack_fails = true;
                    if !failed_before {
                        tracing::warn!(
                            %error,
                            "failed to delete stale UDP conntrack entries, so clients may keep sending to removed endpoints; will retry"
                        );
                    }
                }
            }
        }
    }

    /// Deletes the chains that have been out of use for long enough from the kernel.
    async fn sweep(&mut self) {
        for (_, table) in &mut self.tables {
            if !self.driver.sweep(&table.sweep(Instant::now())).await {
                self.metrics.cleanup_failures.fetch_add(1, Ordering::Relaxed);
            }
        }
    }

    /// Reads this node's zone and addresses from its Node object into `self.context`, and tells the health check
    /// whether the node is being deleted. Returns whether the context has changed, so that all Services' rules must be
    /// computed again.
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

    /// The settings for the rules of one IP family that belong to no Service.
    fn base(&self, family: IpFamily) -> Base {
        let selected = self.config.node_port_addresses.select(&self.context.node_ips, local_ips);
        Base {
            family,
            local_traffic: self.config.local_traffic.clone(),
            masquerade_all: self.config.masquerade_all,
            masquerade_mark: 0x4000,
            node_port_ips: selected
                .map(|ips| ips.into_iter().filter(|ip| IpFamily::of(*ip) == family).collect()),
            localhost_node_ports: self.config.localhost_node_ports,
            service_cidrs: self.config.service_cidrs.clone(),
        }
    }

    /// Updates the Services' health check node ports, and the metrics of Services without local endpoints, from the
    /// tables.
    async fn report(&mut self) {
        let (mut checks, mut internal, mut external) = (BTreeMap::new(), 0, 0);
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

/// Takes the Services whose rules nftables refuses out of `table`, until they change. Returns whether there were any.
async fn leave_out_refused(table: &mut Table, events: &EventRecorder) -> bool {
    let refused = nftables::refused_parts(table.rules()).await;
    for (service, error) in &refused {
        tracing::error!(service, %error, "nftables refused the Service's rules; this node does not forward its traffic");
        let message = format!("nftables refused the Service's rules: {error}");
        events.warning(&service_reference(service), "FailedToApplyRules", message);
        table.update(vec![(service.clone(), None)], Instant::now());
    }
    !refused.is_empty()
}

async fn sleep_until(due: Option<Instant>) {
    match due {
        Some(due) => tokio::time::sleep_until(due.into()).await,
        None => std::future::pending().await,
    }
}
