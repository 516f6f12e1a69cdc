//! Real packets from a neighbour, to machines whose daemons run against a fake API server.

use std::sync::Arc;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use testkit::fake_api::FakeApi;
use testkit::netns::{Namespace, privileged};
use tokio_util::sync::CancellationToken;

use super::*;

/// How long a connection that should be dropped is given.
const SILENCE: Duration = Duration::from_millis(400);
const POD: [&str; 2] = ["10.244.1.2:80", "[fd00:1:0:1::2]:80"];
const SERVICE: [&str; 2] = ["10.96.0.5:80", "[fd00:96::5]:80"];
const FURTHER_SERVICE: [&str; 2] = ["10.200.0.5:80", "[fd00:200::5]:80"];
const NODE_PORT: [&str; 2] = ["192.0.2.1:30080", "[2001:db8::1]:30080"];

/// Stands in for kube-proxy on the first machine.
const TRANSLATIONS: &str = "table inet proxy { chain services { type nat hook prerouting priority -100;
    ip daddr { 10.96.0.5, 10.200.0.5 } dnat ip to 10.244.1.2
    ip6 daddr { fd00:96::5, fd00:200::5 } dnat ip6 to fd00:1:0:1::2
    meta nfproto ipv4 tcp dport 30080 dnat ip to 10.244.1.2:80
    meta nfproto ipv6 tcp dport 30080 dnat ip6 to [fd00:1:0:1::2]:80
}; }";

fn networks(list: &str) -> Vec<IpNet> {
    list.split_whitespace().map(|network| network.parse().unwrap()).collect()
}

#[track_caller]
fn eventually(what: &str, check: impl Fn() -> bool) {
    let begin = Instant::now();
    while !check() {
        assert!(begin.elapsed() < Duration::from_secs(60), "{what}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

fn reached(from: &Namespace, targets: [&str; 2]) -> Vec<bool> {
    from.reaches(&targets.map(str::to_owned), SILENCE)
}

#[track_caller]
fn await_open(from: &Namespace, targets: [&str; 2]) {
    eventually(&format!("{targets:?} answer"), || reached(from, targets) == [true; 2]);
}

#[track_caller]
fn await_closed(from: &Namespace, targets: [&str; 2]) {
    eventually(&format!("{targets:?} are closed"), || reached(from, targets) == [false; 2]);
}

/// A LAN. Its bridge belongs to the neighbour, which has 192.0.2.9 and 2001:db8::9, and is the machines' router.
struct Lan {
    api: Arc<FakeApi>,
    backend: Backend,
    neighbour: Namespace,
}

/// A node with one pod. Its daemon runs until this is dropped.
struct Machine {
    host: Namespace,
    pod: Namespace,
    _dir: tempfile::TempDir,
    stop: CancellationToken,
    daemon: Option<std::thread::JoinHandle<()>>,
}

impl Lan {
    fn new(backend: Backend) -> Lan {
        let neighbour = Namespace::new();
        neighbour.sh("echo 0 >/proc/sys/net/ipv6/conf/default/accept_dad
            ip link add lan address 02:00:00:00:00:09 up type bridge
            ip address add 192.0.2.9/24 dev lan; ip address add 2001:db8::9/64 dev lan nodad
            ip route add 10.0.0.0/8 via 192.0.2.1; ip route add fd00::/16 via 2001:db8::1");
        Lan { api: Arc::default(), backend, neighbour }
    }

    /// The Node of the machine `number`, as its daemon announces it.
    fn node(&self, number: u8) -> Value {
        let data = json!({"VNI": 1, "VtepMAC": format!("0e:11:22:33:44:0{number}")}).to_string();
        json!({"metadata": {"name": format!("n{number}"), "annotations": {
            "flannel.alpha.coreos.com/backend-data": data,
            "flannel.alpha.coreos.com/backend-v6-data": data,
            "flannel.alpha.coreos.com/backend-type": self.backend.name(),
            "flannel.alpha.coreos.com/kube-subnet-manager": "true",
            "flannel.alpha.coreos.com/public-ip": format!("192.0.2.{number}"),
            "flannel.alpha.coreos.com/public-ipv6": format!("2001:db8::{number}")}},
            "spec": {"podCIDRs": [format!("10.244.{number}.0/24"), format!("fd00:1:0:{number}::/64")]},
            "status": {"addresses": [
                {"type": "InternalIP", "address": format!("192.0.2.{number}")},
                {"type": "InternalIP", "address": format!("2001:db8::{number}")}]}})
    }

    /// Starts a machine. The kernel prefers other addresses of its interface to those in its Node.
    fn join(&self, number: u8, allowed_networks: &str) -> Machine {
        let (host, pod, dir) = (Namespace::new(), Namespace::new(), tempfile::tempdir().unwrap());
        host.sh(&format!(
            "echo 0 >/proc/sys/net/ipv6/conf/default/accept_dad
            ip link add eth0 up type veth peer name to-{number} netns {lan}
            ip address add 192.0.2.10{number}/24 dev eth0; ip address add 192.0.2.{number}/24 dev eth0
            ip address add 2001:db8::{number}/64 dev eth0 nodad preferred_lft 0
            ip address add 2001:db8::10{number}/64 dev eth0 nodad
            ip route add default via 192.0.2.9; ip route add default via 2001:db8::9
            ip link add cni0 up type bridge; ip link add pod up master cni0 type veth peer name eth0 netns {pod}
            ip address add 10.244.{number}.1/24 dev cni0; ip address add fd00:1:0:{number}::1/64 dev cni0 nodad",
            lan = self.neighbour.tid,
            pod = pod.tid
        ));
        self.neighbour.sh(&format!("ip link set to-{number} master lan up"));
        pod.sh(&format!(
            "ip link set eth0 up
            ip address add 10.244.{number}.2/24 dev eth0; ip address add fd00:1:0:{number}::2/64 dev eth0 nodad
            ip route add default via 10.244.{number}.1; ip route add default via fd00:1:0:{number}::1"
        ));
        pod.serve(80, "pod");
        if number == 1 {
            host.nft(TRANSLATIONS.into());
        }

        let at = |name: &str| dir.path().join(name);
        let config = Config {
            backend: self.backend,
            guard: Some(GuardConfig {
                service_cidrs: networks("10.96.0.0/16 fd00:96::/112"),
                allowed_networks: networks(allowed_networks),
            }),
            cni_conf_dir: at("net.d"),
            cni_bin_dir: at("bin"),
            subnet_env: at("subnet.env"),
            cni_state_dir: at("state"),
            ..Config::of(format!("n{number}"), networks("10.244.0.0/16 fd00:1::/56"))
        };
        self.api.put("nodes", &self.node(number));
        let (attempts, stop) = (config.attempts.clone(), CancellationToken::new());
        let (api, shutdown) = (self.api.clone(), stop.clone());
        let daemon = host.run(move || {
            std::thread::spawn(move || {
                let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
                runtime
                    .block_on(async { crate::run(config, api.client(&shutdown), shutdown).await.unwrap() });
            })
        });
        eventually("the pod network", || attempts.last() == component::Attempt::Succeeded);
        Machine { host, pod, _dir: dir, stop, daemon: Some(daemon) }
    }

    /// Makes the neighbour send to the cluster from these addresses.
    fn pose_as(&self, ipv4: &str, ipv6: &str) {
        self.neighbour.sh(&format!(
            "ip address add {ipv4}/32 dev lan; ip address add {ipv6}/128 dev lan nodad
            ip route replace 10.0.0.0/8 via 192.0.2.1 src {ipv4}
            until ip route replace fd00::/16 via 2001:db8::1 src {ipv6}; do sleep 0.05; done"
        ));
    }
}

impl Machine {
    fn stop_daemon(&mut self) {
        self.stop.cancel();
        let outcome = self.daemon.take().map_or(Ok(()), |daemon| daemon.join());
        assert!(outcome.is_ok() || std::thread::panicking());
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        self.stop_daemon();
    }
}

#[test]
fn a_neighbour_reaches_only_what_is_published() {
    if !privileged() {
        return;
    }
    for backend in [Backend::default(), Backend::HostGw] {
        let lan = Lan::new(backend);
        let mut machine = lan.join(1, "198.51.100.0/24 198.51.100.128/25 2001:db8:5::/64");
        await_open(&lan.neighbour, NODE_PORT);
        for closed in [POD, SERVICE] {
            assert_eq!(reached(&lan.neighbour, closed), [false; 2], "{backend:?} {closed:?}");
        }
        lan.neighbour.serve(80, "neighbour");
        await_open(&machine.pod, ["192.0.2.9:80", "[2001:db8::9]:80"]);
        await_open(&machine.host, POD);

        await_open(&lan.neighbour, FURTHER_SERVICE);
        let spec = json!({"clusterIPs": ["10.200.0.5", "fd00:200::5"]});
        lan.api.put("services", &json!({"metadata": {"namespace": "shop", "name": "db"}, "spec": spec}));
        await_closed(&lan.neighbour, FURTHER_SERVICE);

        machine.host.nft(format!("flush ruleset\n{TRANSLATIONS}"));
        await_closed(&lan.neighbour, POD);
        machine.stop_daemon();

        lan.pose_as("10.244.77.2", "fd00:1:0:77::2");
        for closed in [POD, SERVICE, FURTHER_SERVICE] {
            assert_eq!(reached(&lan.neighbour, closed), [false; 2], "{backend:?} {closed:?} as a pod");
        }

        lan.pose_as("198.51.100.7", "2001:db8:5::7");
        for open in [POD, SERVICE, FURTHER_SERVICE] {
            await_open(&lan.neighbour, open);
        }
    }
}

#[test]
fn nodes_with_several_addresses_and_their_pods_reach_each_other() {
    if !privileged() {
        return;
    }
    for backend in [Backend::default(), Backend::HostGw] {
        let lan = Lan::new(backend);
        let (_first, second) = (lan.join(1, ""), lan.join(2, ""));
        await_open(&second.pod, POD);
        await_open(&second.host, POD);

        // A subnet that overlaps another must not keep later changes from the kernel.
        let spec = json!({"podCIDRs": ["10.244.2.0/23", "fd00:1:0:2::/63"]});
        lan.api.put("nodes", &json!({"metadata": {"name": "overlapping"}, "spec": spec}));
        await_open(&lan.join(4, "").pod, POD);
    }
}

#[test]
fn a_server_without_a_node_reaches_pods_while_it_is_listed() {
    if !privileged() {
        return;
    }
    let lan = Lan::new(Backend::default());
    let _machine = lan.join(1, "");
    let slice = json!({"apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "addressType": "IPv4",
        "metadata": {"namespace": "default", "name": "kubernetes"}, "endpoints": [{"addresses": ["192.0.2.9"]}]});

    lan.api.put("endpointslices", &slice);
    eventually("the server is admitted", || reached(&lan.neighbour, SERVICE)[0]);
    lan.api.delete("endpointslices", "default", "kubernetes");
    await_closed(&lan.neighbour, SERVICE);
}

#[test]
fn vxlan_is_accepted_only_from_the_addresses_of_nodes() {
    if !privileged() {
        return;
    }
    let lan = Lan::new(Backend::default());
    let _machine = lan.join(1, "");
    lan.neighbour.sh("ip link add tunnel up type vxlan id 1 remote 192.0.2.1 dstport 8472 dev lan
        ip route add 10.244.1.2 dev tunnel src 192.0.2.9
        ip neighbour add 10.244.1.2 lladdr 0e:11:22:33:44:01 dev tunnel");
    let gets_in = || reached(&lan.neighbour, POD)[0];
    await_open(&lan.neighbour, NODE_PORT);
    assert!(!gets_in());

    let behind_nat = json!([{"type": "InternalIP", "address": "172.16.0.2"}, {"type": "ExternalIP", "address": "192.0.2.9"}]);
    lan.api.put("nodes", &json!({"metadata": {"name": "new"}, "status": {"addresses": behind_nat}}));
    eventually("the node is admitted", gets_in);
    lan.api.delete("nodes", "", "new");
    eventually("the former node is refused", || !gets_in());
}

#[test]
fn a_neighbour_with_a_pods_address_is_not_masqueraded_as_a_node() {
    if !privileged() {
        return;
    }
    let lan = Lan::new(Backend::default());
    let (first, second) = (lan.join(1, ""), lan.join(2, ""));
    let targets = ["192.0.2.2:80", "[2001:db8::2]:80"];
    second.host.serve(80, "node");
    await_open(&first.pod, targets);

    lan.pose_as("10.244.77.2", "fd00:1:0:77::2");
    lan.neighbour.sh("ip route add 192.0.2.2 via 192.0.2.1 src 10.244.77.2
        ip route add 2001:db8::2 via 2001:db8::1 src fd00:1:0:77::2");
    assert_eq!(reached(&lan.neighbour, targets), [false; 2]);
}

#[test]
fn with_wireguard_the_address_of_a_node_admits_nothing_outside_the_tunnel() {
    if !privileged() {
        return;
    }
    let lan = Lan::new(Backend::default());
    let mut machine = lan.join(1, "");
    machine.stop_daemon();

    for (backend, is_admitted) in [(Backend::HostGw, true), (Backend::Wireguard(Default::default()), false)] {
        let [pods, lease] = ["10.244.0.0/16", "10.244.1.0/24"].map(|network| network.parse().unwrap());
        let layout = Layout { pods, lease, external_ip: None, backend, has_plain_routes: false };
        let mut table = Table::new(format!("ip {TABLE}"), layout.base(&GuardConfig::default()));
        let neighbour = [IpAddr::from([192, 0, 2, 9])];
        let parts = [NODES, SERVERS].map(|set| (set.to_owned(), Some(layout.part(set, neighbour))));
        table.update(parts.into(), Instant::now());
        machine.host.nft(table.full().concat());

        eventually(backend.name(), || reached(&lan.neighbour, POD)[0] == is_admitted);
    }
}
