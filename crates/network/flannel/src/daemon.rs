//! The daemon: takes the node's pod CIDR as its lease, announces it, prepares the node, watches the other nodes.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Context;
use client::{Api, Client, Delta, Informer, WorkQueue};
use ip_family::IpFamily;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node as ApiNode;
use kube::api::{Patch, PatchParams};
use netlink::route::Netlink;
use tokio_util::sync::CancellationToken;
use tracing::Instrument;

use crate::backend::{self, Network};
use crate::config::Config;
use crate::guard::Guard;
use crate::lease::{Node, Peer, SITE_LABEL};
use crate::links::{Event, Links};
use crate::rules::Rules;
use crate::sites::Position;
use crate::{files, forwarding, pod_bridge};

/// Debounce delay: adding or removing a link causes a burst of events.
const DEBOUNCE: Duration = Duration::from_millis(200);
/// How long a node waits for its Node before it uses its last lease, which the cluster may have changed since.
const SERVER_ANSWERS_WITHIN: Duration = Duration::from_secs(10);
/// How long a node's announcement may keep the daemon from following other nodes and repairing routes.
const ANNOUNCE_WITHIN: Duration = Duration::from_secs(10);
/// The shortest and the longest delay before this node's own network is set up again after a failure.
const RETRY_OWN: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(30));
/// How often failed routes are tried again, besides after each change of the node or of an interface.
const RETRY_ROUTES: Duration = Duration::from_secs(5);

/// Runs until `shutdown`. Devices, routes and rules stay in place so that pods keep their network; see
/// [`crate::cleanup`].
pub async fn run(config: Config, client: Client, shutdown: CancellationToken) -> anyhow::Result<()> {
    let nodes: Informer<ApiNode> = client.informer();
    let queue: WorkQueue<String> = WorkQueue::with_backoff(RETRY_OWN.0, RETRY_OWN.1);
    let enqueue = queue.clone();
    nodes.subscribe(move |delta| {
        // Heartbeats update nodes constantly, but rarely the fields used here.
        if let Delta::Updated { old, new } = delta
            && old.body == new.body
        {
            return;
        }
        enqueue.add(delta.object().name().to_owned());
    });

    let mut guard = Guard::new(&config, &client);
    let synced = async {
        if tokio::time::timeout(SERVER_ANSWERS_WITHIN, nodes.synced()).await.is_err()
            && let Err(error) = start_without_server(&config, guard.as_mut()).await
        {
            tracing::warn!("failed to set up the pod network without a server: {error:#}");
        }
        nodes.synced().await;
        if let Some(guard) = &guard {
            guard.synced().await;
        }
    };
    if shutdown.run_until_cancelled(synced).await.is_none() {
        return Ok(());
    }

    crate::launchers::install(&config)?;
    let mut links = Links::open();
    // Every new pod causes events here, which must not make the daemon check its routes to all nodes.
    let mut pod_links = Links::open();
    let mut settings_check = tokio::time::interval(forwarding::CHECK_INTERVAL);
    settings_check.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut route_retries = tokio::time::interval(RETRY_ROUTES);
    route_retries.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut rules = Rules::new(config.cluster_cidrs.clone(), config.ip_masq);
    let mut daemon = Daemon {
        api: client.all(),
        config,
        nodes,
        guard,
        pod_network: None,
        tunnel_entries: Links::default(),
        own_failure: None,
        unrouted: BTreeMap::new(),
    };

    // The queue has this node too, but maybe behind all others.
    daemon.sync_own_node(&mut rules, &queue).await;
    loop {
        daemon.report(&rules);

        let matters = |event: &Event| match &daemon.pod_network {
            Some(pod_network) => pod_network.is_affected_by(event),
            // A new address may let the network start.
            None => matches!(event, Event::Address(_)),
        };
        let key = tokio::select! {
            () = shutdown.cancelled() => return Ok(()),
            key = queue.next() => key,
            () = rules.changed() => {
                let answered_probes = rules.answers_probes();
                let had_failed = rules.failure.is_some();
                rules.restore().await;
                if rules.answers_probes() != answered_probes || had_failed && rules.failure.is_none() {
                    queue.add(daemon.config.node_name.clone());
                }
                continue;
            }
            Some(()) = guard_changed(daemon.guard.as_mut()) => {
                daemon.sync_guard().await;
                continue;
            }
            _ = settings_check.tick() => {
                daemon.restore_forwarding();
                daemon.report_bridge_filter();
                continue;
            }
            _ = route_retries.tick(), if !daemon.unrouted.is_empty() => {
                daemon.retry_routes();
                continue;
            }
            () = pod_links.changed(|event| matches!(event, Event::Link(_) | Event::Address(_))) => {
                tokio::time::sleep(DEBOUNCE).await;
                pod_links.skip();
                daemon.restore_bridge();
                continue;
            }
            () = either_changed(&mut links, &mut daemon.tunnel_entries, matters) => {
                tokio::time::sleep(DEBOUNCE).await;
                links.skip();
                daemon.tunnel_entries.skip();
                daemon.repair();
                daemon.retry_routes();
                // A new tunnel address must be announced, and a deleted network recreated.
                queue.add(daemon.config.node_name.clone());
                continue;
            }
        };
        let Some(name) = key else { return Ok(()) };
        let span = tracing::debug_span!("sync_node", node = %name);
        if name == daemon.config.node_name {
            daemon.sync_own_node(&mut rules, &queue).instrument(span.clone()).await;
        }
        span.in_scope(|| {
            daemon.follow_position();
            daemon.sync_peer(&name);
        });
        queue.done(&name);
    }
}

async fn either_changed(first: &mut Links, second: &mut Links, matters: impl Fn(&Event) -> bool) {
    tokio::select! {
        () = first.changed(&matters) => {}
        () = second.changed(&matters) => {}
    }
}

/// Waits until the guard has something to do. Returns `None` at once if there is no guard.
async fn guard_changed(guard: Option<&mut Guard>) -> Option<()> {
    guard?.changed().await;
    Some(())
}

/// Lets static pods start after a boot. There are no routes to the pods of other nodes yet.
async fn start_without_server(config: &Config, guard: Option<&mut Guard>) -> anyhow::Result<()> {
    let Some((leases, mtu)) = files::last_leases(config).filter(|_| !config.subnet_env.exists()) else {
        return Ok(());
    };

    if let Some(guard) = guard {
        guard.apply(&leases, &[]).await.context("guarding the pod network")?;
    }

    let mut netlink = Netlink::open().context("opening netlink")?;
    for lease in &leases {
        forwarding::enable(IpFamily::of(lease.addr()), &mut netlink)?;
    }
    let mut rules = Rules::new(config.cluster_cidrs.clone(), config.ip_masq);
    rules.apply(&leases).await.context("applying the masquerading rules")?;

    crate::launchers::install(config)?;
    files::write_subnet_env(config, &leases, mtu)?;
    crate::conflist::write(config)?;
    tracing::info!(?leases, "no server answers, so static pods use this node's last pod subnet");
    Ok(())
}

/// The pod network of this node.
struct PodNetwork {
    leases: Vec<IpNet>,
    position: Position,
    /// One of each family in which the node reaches the others.
    families: Vec<Network>,
}

impl PodNetwork {
    fn is_affected_by(&self, event: &Event) -> bool {
        // A new address may give an IP family connectivity to the other nodes.
        let incomplete = self.families.len() < self.leases.len() && matches!(event, Event::Address(_));
        incomplete || self.families.iter().any(|network| network.is_affected_by(event))
    }
}

struct Daemon {
    config: Config,
    api: Api<ApiNode>,
    nodes: Informer<ApiNode>,
    guard: Option<Guard>,
    pod_network: Option<PodNetwork>,
    /// Watches the entries of the pod network's VXLAN devices.
    tunnel_entries: Links,
    /// Why this node's network is not set up or not announced.
    own_failure: Option<String>,
    /// The nodes to whose pods a route is missing, each with the error.
    unrouted: BTreeMap<String, String>,
}

impl Daemon {
    fn report(&self, rules: &Rules) {
        let of_guard = self.guard.as_ref().and_then(|guard| guard.failure.as_ref());
        if let Some(error) = rules.failure.as_ref().or(of_guard).or(self.own_failure.as_ref()) {
            self.config.attempts.failed(error);
        } else if let Some((node, error)) = self.unrouted.first_key_value() {
            let others = match self.unrouted.len() - 1 {
                0 => String::new(),
                count => format!(" and of {count} more"),
            };
            self.config.attempts.failed(format!(
                "this node runs its pods, but has no route to the pods of Node {node}{others}: {error}"
            ));
        } else if self.pod_network.is_some() {
            self.config.attempts.succeeded();
        }
    }

    async fn sync_guard(&mut self) {
        if let Some(guard) = &mut self.guard
            && let Err(error) = guard.sync().await
        {
            tracing::error!(%error, "failed to update the nftables rules that guard the pod network; will retry");
        }
    }

    fn node(&self, name: &str) -> Option<Node> {
        self.nodes.get("", name).and_then(|o| Node::decode(&o))
    }

    fn position(&self, own: &Node) -> Position {
        let nodes = || self.nodes.list(None).iter().filter_map(|node| Node::decode(node)).collect();
        Position::of(own, self.config.backend, nodes)
    }

    /// Syncs all other nodes if this node's site or its relay has changed.
    fn follow_position(&mut self) {
        let Some(own) = self.node(&self.config.node_name) else { return };
        let position = self.position(&own);
        if let Some(pod_network) = self.pod_network.as_mut().filter(|have| have.position != position) {
            pod_network.position = position;
            self.sync_peers();
        }
    }

    fn sync_peers(&mut self) {
        for node in self.nodes.list(None) {
            self.sync_peer(node.name());
        }
    }

    fn retry_routes(&mut self) {
        for name in self.unrouted.keys().cloned().collect::<Vec<_>>() {
            self.sync_peer(&name);
        }
    }

    /// Sets or removes the routes to a node's pods, and records a failure in `unrouted`. Does nothing until this node
    /// has its own network.
    fn sync_peer(&mut self, name: &str) {
        let node = self.node(name).filter(|_| name != self.config.node_name && !self.config.is_offline);
        let Some(PodNetwork { position, families, .. }) = &mut self.pod_network else { return };

        let mut outcome = Ok(());
        for network in families {
            let peer = node.as_ref().and_then(|n| position.peer(n, self.config.backend, network.family));
            outcome = outcome.and(network.set(name, peer));
        }

        let Err(error) = outcome else {
            self.unrouted.remove(name);
            return;
        };
        let error = format!("{error:#}");
        if self.unrouted.get(name) != Some(&error) {
            tracing::warn!(node = name, error, "failed to set the route to a node's pods; will retry");
            self.unrouted.insert(name.to_owned(), error);
        }
    }

    /// Sets this node's network up and announces it. A failure is recorded, and retried through `queue`.
    async fn sync_own_node(&mut self, rules: &mut Rules, queue: &WorkQueue<String>) {
        self.own_failure = self.set_up_and_announce(rules).await.err().map(|error| format!("{error:#}"));
        if let Some(error) = &self.own_failure {
            tracing::warn!(error, "failed to set up this node's pod network; will retry");
            queue.add_rate_limited(self.config.node_name.clone());
        } else {
            queue.forget(&self.config.node_name);
        }
    }

    /// The node's pod CIDRs, in the families of the cluster's network.
    fn leases(&self, node: &Node) -> Vec<IpNet> {
        let families = IpFamily::ALL.into_iter().filter(|family| self.config.cluster_cidr(*family).is_some());
        families.filter_map(|family| node.subnet(family)).collect()
    }

    async fn set_up_and_announce(&mut self, rules: &mut Rules) -> anyhow::Result<()> {
        let Some(node) = self.node(&self.config.node_name) else { return Ok(()) };
        let leases = self.leases(&node);
        if leases.is_empty() {
            tracing::debug!("this node has no podCIDR yet");
            return Ok(());
        }
        if self.pod_network.as_ref().is_none_or(|have| have.leases != leases) {
            self.prepare(&node, leases, rules).await?;
            self.sync_peers();
            self.sweep();
        }
        let Some(pod_network) = &self.pod_network else { return Ok(()) };
        let own = pod_network.families.iter().map(|network| {
            let configured = self.config.public_ip(network.family);
            let public_ip =
                node.public_ip_overwrite(network.family).or(configured).unwrap_or(network.external.ip);
            Peer { subnet: network.lease, public_ip, end: network.end }
        });
        let now = k8s_openapi::jiff::Timestamp::now();
        let now = k8s_openapi::jiff::Timestamp::from_second(now.as_second()).unwrap_or(now).to_string();
        if let Some(patch) =
            node.patch(self.config.backend, &own.collect::<Vec<_>>(), rules.answers_probes(), &now)
        {
            tracing::debug!(pod_cidrs = ?pod_network.leases, "publishing the pod network on the Node");
            let (params, patch) = (PatchParams::default(), Patch::Strategic(&patch));
            let request = self.api.patch_status(&self.config.node_name, &params, &patch);
            tokio::time::timeout(ANNOUNCE_WITHIN, request)
                .await
                .context("announcing the lease on the node")?
                .context("announcing the lease on the node")?;
        }
        Ok(())
    }

    /// Removes what an earlier run left for deleted nodes, which is in no pod's way.
    fn sweep(&mut self) {
        for network in self.pod_network.iter_mut().flat_map(|pod_network| &mut pod_network.families) {
            if let Some(cluster) = self.config.cluster_cidr(network.family)
                && let Err(error) = network.sweep(cluster)
            {
                tracing::warn!(error = format!("{error:#}"), "failed to remove the routes to deleted nodes");
            }
        }
    }

    fn restore_forwarding(&self) {
        for network in self.pod_network.iter().flat_map(|pod_network| &pod_network.families) {
            if let Err(error) = forwarding::restore(network.family) {
                tracing::warn!(
                    error = format!("{error:#}"),
                    "failed to turn the IP forwarding sysctls on again; pod traffic may be dropped"
                );
            }
        }
    }

    fn report_bridge_filter(&self) {
        let Some(pod_network) = &self.pod_network else { return };
        match forwarding::check_bridge_filter(&pod_network.leases) {
            Ok(()) => self.config.bridge_filter.succeeded(),
            Err(error) => self.config.bridge_filter.failed(error),
        }
    }

    fn restore_bridge(&self) {
        if let Some(pod_network) = &self.pod_network
            && let Err(error) = pod_bridge::restore(&pod_network.leases)
        {
            tracing::warn!(
                error = format!("{error:#}"),
                bridge = cni::BRIDGE,
                "failed to restore the pods' bridge; pods on this node may be unreachable"
            );
        }
    }

    /// After links, addresses, routes or the tunnel's entries changed.
    fn repair(&mut self) {
        let Some(pod_network) = &mut self.pod_network else { return };
        for network in &mut pod_network.families {
            match network.repair() {
                // The retry that follows finds the error, if it lasts.
                Ok(unrouted) => {
                    for node in unrouted {
                        self.unrouted.entry(node).or_insert_with(|| "the route was deleted".to_owned());
                    }
                }
                Err(error) => {
                    tracing::warn!(
                        error = format!("{error:#}"),
                        "failed to repair this node's pod network after an interface or route changed; recreating it"
                    );
                    self.pod_network = None;
                    return;
                }
            }
        }
        if pod_network.families.len() == pod_network.leases.len() {
            return;
        }
        let node =
            self.nodes.get("", &self.config.node_name).and_then(|o| Node::decode(&o)).unwrap_or_default();
        let found = |lease: &IpNet| {
            let mut netlink = Netlink::open().ok()?;
            backend::find_external(&mut netlink, &self.config, &node, IpFamily::of(lease.addr())).ok()
        };
        if pod_network.leases.iter().all(|lease| found(lease).is_some()) {
            self.pod_network = None;
        }
    }

    /// Everything on this node that depends on its leases.
    async fn prepare(&mut self, node: &Node, leases: Vec<IpNet>, rules: &mut Rules) -> anyhow::Result<()> {
        let config = self.config.clone();
        self.pod_network = None;
        self.unrouted.clear();
        let position = self.position(node);
        if node.site().is_some() && position == Position::default() {
            tracing::warn!(
                "the label {SITE_LABEL} has no effect: nodes behind NAT need the wireguard backend"
            );
        }

        let mut externals = vec![];
        let mut missing = None;
        let mut netlink = Netlink::open().context("opening netlink")?;
        for lease in &leases {
            match backend::find_external(&mut netlink, &config, node, IpFamily::of(lease.addr())) {
                Ok(external) => externals.push((*lease, external)),
                Err(error) => missing = Some(error),
            }
        }

        if let Some(guard) = &mut self.guard {
            let external_ips: Vec<_> = externals.iter().map(|(_, external)| external.ip).collect();
            guard.apply(&leases, &external_ips).await.context("guarding the pod network")?;
        }

        let mut families = vec![];
        for (lease, external) in externals {
            let family = IpFamily::of(lease.addr());
            let mut netlink = Netlink::open().context("opening netlink")?;
            forwarding::enable(family, &mut netlink)?;
            let mac = node.tunnel_mac(family);
            families.push(Network::start(netlink, config.backend, config.tuning, external, lease, mac)?);
        }
        match missing {
            Some(error) if families.is_empty() => return Err(error),
            Some(error) => tracing::warn!(
                error = format!("{error:#}"),
                "this node has an address in only one IP family; its pods reach other nodes in that family only"
            ),
            None => {}
        }
        rules.apply(&leases).await.context("applying the masquerading rules")?;
        pod_bridge::remove_former_gateways(&config.cluster_cidrs, &leases)?;
        let mtu = families.iter().map(|network| network.mtu).min().unwrap_or(1500);
        files::write_subnet_env(&config, &leases, mtu)?;
        // Written last: once this file exists, the runtime reports the network as ready.
        crate::conflist::write(&config)?;
        rules.start_answering_probes().await;
        let shown: Vec<String> = leases.iter().map(ToString::to_string).collect();
        let interface = families.first().map(|network| network.external.name.as_str());
        tracing::info!(
            lease = shown.join(","),
            backend = config.backend.name(),
            interface,
            "the pod network is up"
        );

        let tunnels: Vec<u32> = families.iter().filter_map(Network::vxlan_device).collect();
        self.tunnel_entries = Links::of_tunnel_entries(&tunnels);
        self.pod_network = Some(PodNetwork { leases, position, families });
        self.restore_bridge();
        self.report_bridge_filter();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;
    use std::sync::Arc;
    use std::time::{Duration, Instant};

    use serde_json::json;
    use testkit::fake_api::FakeApi;

    use super::*;
    use crate::config::Backend;
    use testkit::netns::{Namespace, privileged};

    /// A node whose daemon runs until this is dropped. It has 192.0.2.1/24 and 2001:db8::1/64 on `eth0`.
    struct Running {
        node: Namespace,
        _wire: Namespace,
        dir: tempfile::TempDir,
        attempts: component::Attempts,
        stop: CancellationToken,
        daemon: Option<std::thread::JoinHandle<()>>,
    }

    impl Running {
        fn start(backend: Backend, api: &Arc<FakeApi>) -> Running {
            let (node, wire, dir) = (Namespace::new(), Namespace::new(), tempfile::tempdir().unwrap());
            node.sh(&format!(
                "ip link add eth0 up type veth peer name eth0 netns {}
                ip address add 192.0.2.1/24 dev eth0; ip address add 2001:db8::1/64 dev eth0 nodad",
                wire.tid
            ));
            wire.sh("ip link set eth0 up");

            let at = |name: &str| dir.path().join(name);
            let config = Config {
                backend,
                cni_conf_dir: at("net.d"),
                cni_bin_dir: at("bin"),
                subnet_env: at("subnet.env"),
                cni_state_dir: at("state"),
                ..Config::of("n1", vec!["10.244.0.0/16".parse().unwrap(), "fd00:1::/56".parse().unwrap()])
            };
            let (attempts, stop) = (config.attempts.clone(), CancellationToken::new());
            let (api, shutdown) = (api.clone(), stop.clone());
            let daemon = node.run(move || {
                std::thread::spawn(move || {
                    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
                    runtime.block_on(async { run(config, api.client(&shutdown), shutdown).await.unwrap() });
                })
            });
            Running { node, _wire: wire, dir, attempts, stop, daemon: Some(daemon) }
        }

        /// The destinations of the routes to other nodes' pods.
        fn routes(&self) -> Vec<String> {
            let all = self.node.run(|| Netlink::open().unwrap().routes().unwrap());
            let to_pods = all.iter().filter(|route| route.dst.prefix_len() < route.dst.max_prefix_len());
            let shown = to_pods.map(|route| route.dst.to_string());
            shown.filter(|dst| dst.starts_with("10.244.") || dst.starts_with("fd00:1:")).collect()
        }

        fn reports(&self, text: &str) -> bool {
            matches!(self.attempts.last(), component::Attempt::Failed(error) if error.contains(text))
        }
    }

    impl Drop for Running {
        fn drop(&mut self) {
            self.stop.cancel();
            let outcome = self.daemon.take().unwrap().join();
            assert!(outcome.is_ok() || std::thread::panicking());
        }
    }

    fn eventually(what: &str, check: &dyn Fn() -> bool) {
        let begin = Instant::now();
        while !check() {
            assert!(begin.elapsed() < Duration::from_secs(60), "{what}");
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    fn cidrs(number: u8) -> [String; 2] {
        [format!("10.244.{number}.0/24"), format!("fd00:1:0:{number}::/64")]
    }

    fn own(number: Option<u8>) -> serde_json::Value {
        json!({"metadata": {"name": "n1"}, "spec": {"podCIDRs": number.map_or(vec![], |n| cidrs(n).to_vec())},
            "status": {"addresses": [{"type": "InternalIP", "address": "192.0.2.1"}]}})
    }

    /// A Node that has announced the subnets with this `number`, and these public addresses.
    fn other(name: &str, backend: Backend, number: u8, [v4, v6]: [&str; 2]) -> serde_json::Value {
        let key = netlink::route::Key([number; 32]).to_base64();
        let data = json!({"VNI": 1, "VtepMAC": format!("0e:11:22:33:44:{number:02}"), "PublicKey": key});
        json!({"metadata": {"name": name, "annotations": {
            "flannel.alpha.coreos.com/backend-data": data.to_string(),
            "flannel.alpha.coreos.com/backend-type": backend.name(),
            "flannel.alpha.coreos.com/kube-subnet-manager": "true",
            "flannel.alpha.coreos.com/public-ip": v4,
            "flannel.alpha.coreos.com/backend-v6-data": data.to_string(),
            "flannel.alpha.coreos.com/public-ipv6": v6}},
            "spec": {"podCIDRs": cidrs(number)}})
    }

    #[test]
    fn a_node_without_a_route_fails_alone_in_its_family_and_is_retried() {
        if !privileged() {
            return;
        }
        let api = Arc::new(FakeApi::default());
        api.put("nodes", &own(Some(1)));
        api.put("nodes", &other("far", Backend::HostGw, 2, ["203.0.113.2", "2001:db8::2"]));
        api.put("nodes", &other("near", Backend::HostGw, 3, ["192.0.2.3", "2001:db8::3"]));
        let running = Running::start(Backend::HostGw, &api);

        eventually("the report", &|| running.reports("no route to the pods of Node far"));
        assert!(running.reports("203.0.113.2"));
        assert!(running.dir.path().join("net.d/10-flannel.conflist").exists());
        assert!(!api.patches.lock().is_empty(), "the node was not announced");
        assert_eq!(running.routes(), ["10.244.3.0/24", "fd00:1:0:2::/64", "fd00:1:0:3::/64"]);

        // No event tells the daemon of a new route.
        running.node.sh("ip route add 203.0.113.0/24 dev eth0");
        eventually("the retry", &|| running.attempts.last() == component::Attempt::Succeeded);
        assert_eq!(running.routes()[0], "10.244.2.0/24");

        running
            .node
            .sh("ip route del 10.244.3.0/24; ip route del 203.0.113.0/24; ip route del 10.244.2.0/24");
        eventually("the failed repair", &|| running.reports("Node far"));
        eventually("the other repair", &|| running.routes()[0] == "10.244.3.0/24");

        api.put("nodes", &other("near", Backend::HostGw, 3, ["203.0.113.3", "2001:db8::3"]));
        eventually("both failures", &|| running.reports("Node far and of 1 more"));
        api.delete("nodes", "", "far");
        api.delete("nodes", "", "near");
        eventually("no failure", &|| running.attempts.last() == component::Attempt::Succeeded);
        assert_eq!(running.routes(), [""; 0], "a route to an old address is left");
    }

    #[test]
    fn a_node_with_this_nodes_subnet_is_refused_alone_by_every_backend() {
        if !privileged() {
            return;
        }
        let wireguard = Backend::Wireguard(Default::default());
        for backend in [Backend::default(), Backend::HostGw, wireguard] {
            if backend == wireguard && crate::modules::load_wireguard().is_err() {
                prerequisites::kernel_lacks("WireGuard");
                continue;
            }
            let api = Arc::new(FakeApi::default());
            api.put("nodes", &own(Some(1)));
            api.put("nodes", &other("copy", backend, 1, ["192.0.2.2", "2001:db8::2"]));
            api.put("nodes", &other("near", backend, 3, ["192.0.2.3", "2001:db8::3"]));
            let running = Running::start(backend, &api);

            eventually("the report", &|| running.reports("Node copy"));
            assert!(!api.patches.lock().is_empty(), "{backend:?}: the node was not announced");
            assert_eq!(running.routes(), cidrs(3), "{backend:?}");
        }
    }

    #[test]
    fn missing_and_wrong_entries_and_routes_of_the_tunnel_are_restored() {
        if !privileged() {
            return;
        }
        let api = Arc::new(FakeApi::default());
        api.put("nodes", &own(Some(1)));
        api.put("nodes", &other("n2", Backend::default(), 2, ["192.0.2.2", "2001:db8::2"]));
        let running = Running::start(Backend::default(), &api);
        eventually("the routes", &|| running.routes() == cidrs(2));
        let kernel_state = || {
            let script = "for tunnel in flannel.1 flannel-v6.1; do
                    ip neighbour show dev $tunnel nud permanent; bridge fdb show dev $tunnel
                done
                ip route show 10.244.2.0/24";
            let shown = running.node.run(move || Command::new("sh").args(["-c", script]).output().unwrap());
            String::from_utf8(shown.stdout).unwrap()
        };
        let intact = kernel_state();
        assert_eq!(intact.matches("0e:11:22:33:44:02").count(), 4, "{intact}");

        for damage in [
            "ip neighbour flush dev flannel.1 nud permanent",
            "ip neighbour flush dev flannel-v6.1 nud permanent",
            "ip neighbour replace 10.244.2.0 dev flannel.1 lladdr 02:00:00:00:00:09 nud permanent",
            "ip neighbour replace 10.244.2.0 dev flannel.1 lladdr 0e:11:22:33:44:02 nud stale",
            "bridge fdb delete 0e:11:22:33:44:02 dev flannel.1",
            "bridge fdb delete 0e:11:22:33:44:02 dev flannel-v6.1",
            "bridge fdb replace 0e:11:22:33:44:02 dev flannel.1 dst 192.0.2.9",
            "bridge fdb replace 0e:11:22:33:44:02 dev flannel.1 dst 192.0.2.2 port 9",
            "bridge fdb replace 0e:11:22:33:44:02 dev flannel.1 dst 192.0.2.2 vni 9",
            "ip route replace 10.244.2.0/24 via 192.0.2.9",
        ] {
            running.node.sh(damage);
            eventually(damage, &|| kernel_state() == intact);
        }
    }

    #[test]
    fn acquires_its_lease_and_tracks_other_nodes() {
        if !privileged() {
            return;
        }
        let other = |number: u8| other("n2", Backend::default(), number, ["192.0.2.2", "2001:db8::2"]);
        let api = Arc::new(FakeApi::default());
        api.put("nodes", &own(None));
        api.put("nodes", &other(2));
        let running = Running::start(Backend::default(), &api);
        let at = |name: &str| running.dir.path().join(name);
        let routes = || running.routes();

        eventually("plugin links", &|| at("bin/flannel").is_symlink());
        std::thread::sleep(Duration::from_millis(50));
        assert!(!at("net.d/10-flannel.conflist").exists(), "ready without a lease");
        api.put("nodes", &own(Some(1)));
        eventually("the CNI configuration", &|| at("net.d/10-flannel.conflist").exists());
        eventually("the announcement", &|| !api.patches.lock().is_empty());
        let (path, patch) = api.patches.lock()[0].clone();
        assert_eq!(path, "/api/v1/nodes/n1/status");
        assert_eq!(patch["metadata"]["annotations"]["flannel.alpha.coreos.com/public-ip"], "192.0.2.1");
        assert_eq!(patch["metadata"]["annotations"]["flannel.alpha.coreos.com/public-ipv6"], "2001:db8::1");
        assert_eq!(patch["status"]["conditions"][0]["status"], "False");
        let lease = std::fs::read_to_string(at("subnet.env")).unwrap();
        for line in
            ["FLANNEL_SUBNET=10.244.1.1/24", "FLANNEL_IPV6_SUBNET=fd00:1:0:1::1/64", "FLANNEL_MTU=1430"]
        {
            assert!(lease.contains(line), "{lease}");
        }
        assert_eq!(routes(), ["10.244.2.0/24", "fd00:1:0:2::/64"]);
        // The other node gets another subnet, then leaves.
        api.put("nodes", &other(7));
        eventually("the new route", &|| routes() == ["10.244.7.0/24", "fd00:1:0:7::/64"]);
        api.delete("nodes", "", "n2");
        eventually("no route", &|| routes().is_empty());
        // This node gets another lease.
        api.put("nodes", &own(Some(9)));
        eventually("the new lease", &|| {
            std::fs::read_to_string(at("subnet.env")).unwrap().contains("FLANNEL_SUBNET=10.244.9.1/24")
        });
    }
}
