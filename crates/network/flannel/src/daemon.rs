//! The daemon: takes the node's pod CIDR as its lease, announces it, prepares the node, watches the other nodes.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Context;
use client::{Api, Client, Delta, Informer, WorkQueue};
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node as ApiNode;
use kube::api::{Patch, PatchParams};
use netlink::route::Netlink;
use tokio_util::sync::CancellationToken;
use tracing::Instrument;

use crate::backend::{self, Network};
use crate::config::Config;
use crate::family::Family;
use crate::lease::{Node, Peer, SITE_LABEL};
use crate::links::{Event, Links};
use crate::rules::Rules;
use crate::sites::Position;
use crate::{files, forwarding, pod_bridge};

/// Debounce delay: adding or removing a link causes a burst of events.
const DEBOUNCE: Duration = Duration::from_millis(200);
/// How long a node waits for its Node before it uses its last lease, which the cluster may have changed since.
const SERVER_ANSWERS_WITHIN: Duration = Duration::from_secs(10);

/// Runs until `shutdown`. Devices, routes and rules stay in place so that pods keep their network; see
/// [`crate::cleanup`].
pub async fn run(config: Config, client: Client, shutdown: CancellationToken) -> anyhow::Result<()> {
    let nodes: Informer<ApiNode> = client.informer();
    let queue: WorkQueue<String> = WorkQueue::new();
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

    let synced = async {
        if tokio::time::timeout(SERVER_ANSWERS_WITHIN, nodes.synced()).await.is_err()
            && let Err(error) = start_without_server(&config).await
        {
            tracing::warn!("failed to set up the pod network without a server: {error:#}");
        }
        nodes.synced().await;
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
    let mut rules = Rules::new(config.cluster_cidrs.clone(), config.ip_masq);
    let mut daemon =
        Daemon { api: client.all(), config, nodes, pod_network: None, failures: BTreeMap::new() };
    daemon.catch_up(&mut rules).await;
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
            _ = settings_check.tick() => {
                daemon.restore_forwarding();
                continue;
            }
            () = pod_links.changed(|event| matches!(event, Event::Link(_) | Event::Address(_))) => {
                tokio::time::sleep(DEBOUNCE).await;
                pod_links.skip();
                daemon.restore_bridge();
                continue;
            }
            () = links.changed(matters) => {
                tokio::time::sleep(DEBOUNCE).await;
                links.skip();
                daemon.repair();
                // A new tunnel address must be announced, and a deleted network recreated.
                queue.add(daemon.config.node_name.clone());
                continue;
            }
        };
        let Some(name) = key else { return Ok(()) };
        let span = tracing::debug_span!("sync_node", node = %name);
        match daemon.sync_node(&name, &mut rules).instrument(span).await {
            Ok(()) => {
                daemon.failures.remove(&name);
                queue.forget(&name);
            }
            Err(error) => {
                tracing::warn!(
                    node = name,
                    error = format!("{error:#}"),
                    "failed to sync the pod network for a node; will retry"
                );
                daemon.failures.insert(name.clone(), format!("{error:#}"));
                queue.add_rate_limited(name.clone());
            }
        }
        queue.done(&name);
    }
}

/// Lets static pods start after a boot. There are no routes to the pods of other nodes yet.
async fn start_without_server(config: &Config) -> anyhow::Result<()> {
    let Some((leases, mtu)) = files::last_leases(config).filter(|_| !config.subnet_env.exists()) else {
        return Ok(());
    };

    let mut netlink = Netlink::open().context("opening netlink")?;
    for lease in &leases {
        forwarding::enable(Family::of(lease.addr()), &mut netlink)?;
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
    pod_network: Option<PodNetwork>,
    /// The error of each node whose last sync has failed.
    failures: BTreeMap<String, String>,
}

impl Daemon {
    fn report(&self, rules: &Rules) {
        if let Some(error) = rules.failure.as_ref().or(self.failures.values().next()) {
            self.config.attempts.failed(error);
        } else if self.pod_network.is_some() {
            self.config.attempts.succeeded();
        }
    }

    fn node(&self, name: &str) -> Option<Node> {
        self.nodes.get("", name).and_then(|o| Node::decode(&o))
    }

    async fn sync_node(&mut self, name: &str, rules: &mut Rules) -> anyhow::Result<()> {
        if name == self.config.node_name {
            self.sync_own_node(rules).await?;
        }
        self.follow_position()?;

        // Synced again once this node has its lease.
        let Some(pod_network) = &self.pod_network else { return Ok(()) };
        let position = pod_network.position.clone();
        self.sync_peer(name, &position)
    }

    fn position(&self, own: &Node) -> Position {
        let nodes = || self.nodes.list(None).iter().filter_map(|node| Node::decode(node)).collect();
        Position::of(own, self.config.backend, nodes)
    }

    /// Syncs all other nodes if this node's site or its relay has changed.
    fn follow_position(&mut self) -> anyhow::Result<()> {
        let Some(own) = self.node(&self.config.node_name) else { return Ok(()) };
        let position = self.position(&own);
        if self.pod_network.as_ref().is_none_or(|have| have.position == position) {
            return Ok(());
        }

        for other in self.nodes.list(None) {
            self.sync_peer(other.name(), &position)?;
        }
        if let Some(pod_network) = &mut self.pod_network {
            pod_network.position = position;
        }
        Ok(())
    }

    fn sync_peer(&mut self, name: &str, position: &Position) -> anyhow::Result<()> {
        let node = self.node(name).filter(|_| name != self.config.node_name && !self.config.is_offline);
        let Some(pod_network) = &mut self.pod_network else { return Ok(()) };
        for network in &mut pod_network.families {
            let peer = node.as_ref().and_then(|n| position.peer(n, self.config.backend, network.family));
            network.set(name, peer)?;
        }
        Ok(())
    }

    /// Syncs all nodes, starting with this one.
    async fn catch_up(&mut self, rules: &mut Rules) {
        if let Err(error) = self.sync_own_node(rules).await {
            // It is in the queue as well and will be retried from there.
            tracing::warn!(
                error = format!("{error:#}"),
                "failed to set up this node's pod network; will retry"
            );
        }
    }

    /// The node's pod CIDRs, in the families of the cluster's network.
    fn leases(&self, node: &Node) -> Vec<IpNet> {
        let families = Family::ALL.into_iter().filter(|family| self.config.cluster_cidr(*family).is_some());
        families.filter_map(|family| node.subnet(family)).collect()
    }

    async fn sync_own_node(&mut self, rules: &mut Rules) -> anyhow::Result<()> {
        let Some(node) = self.node(&self.config.node_name) else { return Ok(()) };
        let leases = self.leases(&node);
        if leases.is_empty() {
            tracing::debug!("this node has no podCIDR yet");
            return Ok(());
        }
        if self.pod_network.as_ref().is_none_or(|have| have.leases != leases) {
            self.prepare(&node, leases, rules).await?;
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
            self.api
                .patch_status(&self.config.node_name, &PatchParams::default(), &Patch::Strategic(&patch))
                .await
                .context("announcing the lease on the node")?;
        }
        Ok(())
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

    /// After links, addresses or routes changed.
    fn repair(&mut self) {
        let Some(pod_network) = &mut self.pod_network else { return };
        for network in &mut pod_network.families {
            if let Err(error) = network.repair() {
                tracing::warn!(
                    error = format!("{error:#}"),
                    "failed to repair this node's pod network after an interface or route changed; recreating it"
                );
                self.pod_network = None;
                return;
            }
        }
        if pod_network.families.len() == pod_network.leases.len() {
            return;
        }
        let node =
            self.nodes.get("", &self.config.node_name).and_then(|o| Node::decode(&o)).unwrap_or_default();
        let found = |lease: &IpNet| {
            let mut netlink = Netlink::open().ok()?;
            backend::find_external(&mut netlink, &self.config, &node, Family::of(lease.addr())).ok()
        };
        if pod_network.leases.iter().all(|lease| found(lease).is_some()) {
            self.pod_network = None;
        }
    }

    /// Everything on this node that depends on its leases.
    async fn prepare(&mut self, node: &Node, leases: Vec<IpNet>, rules: &mut Rules) -> anyhow::Result<()> {
        let config = self.config.clone();
        self.pod_network = None;
        let position = self.position(node);
        if node.site().is_some() && position == Position::default() {
            tracing::warn!(
                "the label {SITE_LABEL} has no effect: nodes behind NAT need the wireguard backend"
            );
        }

        let mut families = vec![];
        let mut missing = None;
        for lease in &leases {
            let family = Family::of(lease.addr());
            let mut netlink = Netlink::open().context("opening netlink")?;
            let external = match backend::find_external(&mut netlink, &config, node, family) {
                Ok(external) => external,
                Err(error) => {
                    missing = Some(error);
                    continue;
                }
            };
            forwarding::enable(family, &mut netlink)?;
            let mac = node.tunnel_mac(family);
            let mut network = Network::start(netlink, config.backend, config.tuning, external, *lease, mac)?;
            for other in self.nodes.list(None) {
                if other.name() == config.node_name || config.is_offline {
                    continue;
                }
                let peer = Node::decode(&other).and_then(|n| position.peer(&n, config.backend, family));
                network.set(other.name(), peer)?;
            }
            let cluster =
                config.cluster_cidr(family).context("the lease is outside the configured networks")?;
            network.sweep(cluster)?;
            families.push(network);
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
        self.pod_network = Some(PodNetwork { leases, position, families });
        self.restore_bridge();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::{Duration, Instant};

    use serde_json::json;
    use testkit::fake_api::FakeApi;

    use super::*;
    use testkit::netns::{Namespace, privileged};

    #[test]
    fn acquires_its_lease_and_tracks_other_nodes() {
        if !privileged() {
            return;
        }
        let (node, dir) = (Namespace::new(), tempfile::tempdir().unwrap());
        let wire = Namespace::new();
        let far = wire.path.clone();
        node.run(move || {
            let ns = std::fs::File::open(far).unwrap();
            let mut netlink = Netlink::open().unwrap();
            netlink.create_veth("eth0", None, 1500, "eth0", None, std::os::fd::AsFd::as_fd(&ns)).unwrap();
            let eth0 = netlink.link("eth0").unwrap().unwrap().index;
            netlink.add_address(eth0, "192.0.2.1/24".parse().unwrap()).unwrap();
            netlink.add_address(eth0, "2001:db8::1/64".parse().unwrap()).unwrap();
        });
        let at = |name: &str| dir.path().join(name);
        let config = Config {
            cni_conf_dir: at("net.d"),
            cni_bin_dir: at("bin"),
            subnet_env: at("subnet.env"),
            cni_state_dir: at("state"),
            ..Config::of("n1", vec!["10.244.0.0/16".parse().unwrap(), "fd00:1::/56".parse().unwrap()])
        };
        let api = Arc::new(FakeApi::default());
        let own = |number: Option<u8>| {
            let cidrs = number.map(|n| [format!("10.244.{n}.0/24"), format!("fd00:1:0:{n}::/64")]);
            json!({"metadata": {"name": "n1"}, "spec": {"podCIDR": cidrs.as_ref().map(|c| &c[0]), "podCIDRs": cidrs},
                "status": {"addresses": [{"type": "InternalIP", "address": "192.0.2.1"}]}})
        };
        let other = |number: u8| {
            let cidrs = [format!("10.244.{number}.0/24"), format!("fd00:1:0:{number}::/64")];
            json!({"metadata": {"name": "n2", "annotations": {
                "flannel.alpha.coreos.com/backend-data": "{\"VNI\":1,\"VtepMAC\":\"0e:11:22:33:44:55\"}",
                "flannel.alpha.coreos.com/backend-type": "vxlan",
                "flannel.alpha.coreos.com/kube-subnet-manager": "true",
                "flannel.alpha.coreos.com/public-ip": "192.0.2.2",
                "flannel.alpha.coreos.com/backend-v6-data": "{\"VNI\":1,\"VtepMAC\":\"0e:11:22:33:44:66\"}",
                "flannel.alpha.coreos.com/public-ipv6": "2001:db8::2"}},
                "spec": {"podCIDR": cidrs[0], "podCIDRs": cidrs}})
        };
        api.put("nodes", &own(None));
        api.put("nodes", &other(2));
        let stop = CancellationToken::new();
        let (daemon_api, daemon_stop, daemon_config) = (api.clone(), stop.clone(), config.clone());
        let daemon = node.run(move || {
            std::thread::spawn(move || {
                let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
                runtime.block_on(async {
                    let client = daemon_api.client(&daemon_stop);
                    run(daemon_config, client, daemon_stop).await.unwrap();
                });
            })
        });
        let eventually = |what: &str, check: &dyn Fn() -> bool| {
            let begin = Instant::now();
            while !check() {
                assert!(begin.elapsed() < Duration::from_secs(5), "{what}");
                std::thread::sleep(Duration::from_millis(10));
            }
        };
        let routes = || -> Vec<String> {
            let all = node.run(|| Netlink::open().unwrap().routes().unwrap());
            all.iter().filter(|r| r.gateway.is_some()).map(|r| r.dst.to_string()).collect()
        };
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
        stop.cancel();
        daemon.join().unwrap();
    }
}
