//! Tests policies with real packets: a node with pods on one bridge, and an external host.

mod addresses;
mod other_pods;

use std::time::{Duration, Instant};

use netwatch::pod_ports;
use nftables::Table;
use serde_json::{Value, json};
use testkit::netns::{Namespace, privileged};

use crate::cluster_policy::{ClusterKind, ClusterPolicy};
use crate::explain::{Known, describe, read_denied};
use crate::model::{Direction, Labels, Pod, Policy};
use crate::port_rules;
use crate::ruleset::{Cluster, Guard, TABLE, base};

const TIMEOUT: Duration = Duration::from_millis(400);

fn pod(namespace: &str, name: &str, ip: &str, node: &str) -> Pod {
    let object = json!({
        "metadata": {"namespace": namespace, "name": name, "labels": {"pod": name}},
        "spec": {"nodeName": node, "containers": [{"name": "c", "ports": [
            {"name": "serve-80", "containerPort": 80}, {"name": "serve-81", "containerPort": 81, "protocol": "UDP"}]}]},
        "status": {"podIPs": [{"ip": ip}, {"ip": ip.replace("10.244.0.", "fd00::")}]}});
    Pod::of_typed(&apimachinery::object::typed(&object).unwrap()).unwrap()
}

fn policy(namespace: &str, name: &str, spec: &Value) -> Policy {
    let object = json!({"metadata": {"namespace": namespace, "name": name}, "spec": spec});
    Policy::of(&apimachinery::object::typed(&object).unwrap())
}

fn cluster_policy(kind: ClusterKind, name: &str, spec: &Value) -> ClusterPolicy {
    let object = json!({"metadata": {"name": name}, "spec": spec});
    ClusterPolicy::of(kind, apimachinery::object::typed(&object).unwrap()).unwrap()
}

struct Node {
    node: Namespace,
    outside: Namespace,
    pods: Vec<(&'static str, &'static str, Namespace)>,
    cluster: Cluster,
    table: Table,
    ports: Table,
}

/// Pods x/a, x/b, y/a of node n1 on its bridge, and a machine outside.
fn node() -> Option<Node> {
    if !privileged() {
        return None;
    }
    let node = Namespace::new();
    node.sh("ip link add cni0 type bridge; ip addr add 10.244.0.1/24 dev cni0
        ip addr add fd00::1/64 dev cni0 nodad; ip link set cni0 up
        echo 1 > /proc/sys/net/ipv4/ip_forward; echo 1 > /proc/sys/net/ipv6/conf/all/forwarding
        echo 1 > /proc/sys/net/bridge/bridge-nf-call-iptables; echo 1 > /proc/sys/net/bridge/bridge-nf-call-ip6tables");
    let mut pods = vec![];
    let mut cluster = Cluster::new("n1", true);
    cluster.clear_other_pods(true);
    for (number, (namespace, name)) in (2_u8..).zip([("x", "a"), ("x", "b"), ("y", "a")]) {
        let pod_ns = Namespace::new();
        let port = pod_ports::name([10, 244, 0, number].into());
        node.sh(&format!(
            "ip link add {port} type veth peer name eth0 netns {}
            ip link set {port} master cni0 up; bridge link set dev {port} hairpin on",
            pod_ns.tid
        ));
        pod_ns.sh(&format!(
            "ip addr add 10.244.0.{number}/24 dev eth0; ip addr add fd00::{number}/64 dev eth0 nodad
            ip link set eth0 up; ip route add default via 10.244.0.1"
        ));
        for port in [80, 81, 82] {
            pod_ns.serve(port, "pod");
        }
        let key = format!("{namespace}/{name}");
        cluster.set_pod(&key, Some(pod(namespace, name, &format!("10.244.0.{number}"), "n1")));
        pods.push((namespace, name, pod_ns));
    }
    for name in ["x", "y"] {
        cluster.set_namespace(name, Some(Labels::from([("ns".into(), name.into())])));
    }
    let outside = Namespace::new();
    node.sh(&format!("ip link add eth0 type veth peer name eth0 netns {}", outside.tid));
    node.sh("ip addr add 192.0.2.1/24 dev eth0; ip link set eth0 up");
    outside.sh("ip addr add 192.0.2.2/24 dev eth0; ip link set eth0 up; ip route add default via 192.0.2.1");
    outside.serve(80, "outside");
    let ranges: [ipnet::IpNet; 2] = ["10.244.0.0/16", "fd00::/56"].map(|range| range.parse().unwrap());
    let ports = Table::new(port_rules::TABLE, port_rules::base(&ranges));
    let mut table = Table::new(TABLE, base(&["10.96.0.10".parse().unwrap()], &ranges));
    table.update(cluster.take_changes().policies, Instant::now());
    node.nft(table.full().concat());
    Some(Node { node, outside, pods, cluster, table, ports })
}

impl Node {
    fn apply(&mut self) {
        let mut changes = self.cluster.take_changes();
        self.ports.update(changes.ports, Instant::now());
        let mut script = self.ports.full().concat();

        let guard = if !self.cluster.has_policies() {
            script += &format!("delete table {}\n", port_rules::TABLE);
            Guard::Off
        } else if self.node.run(|| pod_ports::are_all_named("cni0").unwrap()) {
            Guard::PodAddresses
        } else {
            Guard::AllAddresses
        };
        changes.policies.push(guard.change("cni0"));
        script += &self.table.update(changes.policies, Instant::now());
        self.node.nft(script);
    }

    fn set(&mut self, name: &str, namespace: &str, spec: Value) {
        let spec = (!spec.is_null()).then(|| policy(namespace, name, &spec));
        self.cluster.set_policy(&format!("{namespace}/{name}"), spec);
        self.apply();
    }

    fn set_cluster_policy(&mut self, kind: ClusterKind, name: &str, spec: Value) {
        let policy = (!spec.is_null()).then(|| cluster_policy(kind, name, &spec));
        self.cluster.set_cluster_policy(&format!("{kind:?} {name}"), policy);
        self.apply();
    }

    fn pod(&self, index: usize) -> &Namespace {
        &self.pods[index].2
    }

    /// Who reaches whom on a TCP port, as two digits, with the pods' places: 0 is x/a, 1 x/b, 2 y/a.
    fn reached(&self, port: u16) -> String {
        let places = 0..self.pods.len();
        let to: Vec<String> = places.clone().map(|p| format!("10.244.0.{}:{port}", p + 2)).collect();
        let reached: Vec<Vec<bool>> = std::thread::scope(|scope| {
            let ask = |from| {
                let to = &to;
                scope.spawn(move || self.pod(from).reaches(to, TIMEOUT))
            };
            let asking: Vec<_> = places.map(ask).collect();
            asking.into_iter().map(|a| a.join().unwrap()).collect()
        });
        let pairs = reached.iter().enumerate().flat_map(|(from, to)| {
            to.iter().enumerate().filter(|(_, reached)| **reached).map(move |(to, _)| format!("{from}{to}"))
        });
        pairs.collect::<Vec<_>>().join(" ")
    }
}

const ALL: &str = "00 01 02 10 11 12 20 21 22";

#[test]
fn policies_allow_matching_traffic_and_deny_the_rest() {
    let Some(mut n) = node() else { return };
    assert_eq!(n.reached(80), ALL);
    let from =
        |peers: Value| json!({"podSelector": {}, "policyTypes": ["Ingress"], "ingress": [{"from": peers}]});
    let a = json!({"matchLabels": {"pod": "a"}});
    let y = json!({"matchLabels": {"ns": "y"}});
    let not_y = json!({"matchExpressions": [{"key": "ns", "operator": "NotIn", "values": ["y"]}]});
    // Policies of namespace x; who reaches whom on port 80.
    let cases = [
        ("deny all", json!({"podSelector": {}, "policyTypes": ["Ingress", "Egress"]}), "00 11 22"),
        ("deny ingress", json!({"podSelector": {}}), "00 02 11 12 22"),
        ("deny egress", json!({"podSelector": {}, "policyTypes": ["Egress"]}), "00 11 20 21 22"),
        ("allow all", json!({"podSelector": {}, "ingress": [{}]}), ALL),
        ("one target", json!({"podSelector": a}), "00 01 02 11 12 21 22"),
        ("pods of the namespace", from(json!([{"podSelector": a}])), "00 01 02 11 12 22"),
        ("all namespaces", from(json!([{"namespaceSelector": {}}])), ALL),
        ("another namespace", from(json!([{"namespaceSelector": y}])), "00 02 11 12 20 21 22"),
        ("not that namespace", from(json!([{"namespaceSelector": not_y}])), "00 01 02 10 11 12 22"),
        (
            "pods of another namespace",
            from(json!([{"namespaceSelector": y, "podSelector": a}])),
            "00 02 11 12 20 21 22",
        ),
        ("either", from(json!([{"namespaceSelector": y}, {"podSelector": a}])), "00 01 02 11 12 20 21 22"),
        ("a range", from(json!([{"ipBlock": {"cidr": "10.244.0.2/31"}}])), "00 01 02 10 11 12 22"),
        (
            "a range without one",
            from(json!([{"ipBlock": {"cidr": "0.0.0.0/0", "except": ["10.244.0.2/32"]}}])),
            "00 02 10 11 12 20 21 22",
        ),
        (
            "an exception with a leading zero, as older clusters have stored it",
            from(json!([{"ipBlock": {"cidr": "0.0.0.0/0", "except": ["10.244.00.2/32"]}}])),
            "00 02 10 11 12 20 21 22",
        ),
        (
            "an exception that cannot be read",
            from(json!([{"ipBlock": {"cidr": "0.0.0.0/0", "except": ["10.244.0.2/33"]}}])),
            "00 02 11 12 22",
        ),
        (
            "an exception of one rule that another allows",
            from(json!([
            {"ipBlock": {"cidr": "0.0.0.0/0", "except": ["10.244.0.2/32"]}}, {"ipBlock": {"cidr": "10.244.0.2/32"}}])),
            ALL,
        ),
        (
            "egress to pods",
            json!({"podSelector": {}, "policyTypes": ["Egress"], "egress": [{"to": [{"podSelector": a}]}]}),
            "00 10 11 20 21 22",
        ),
        (
            "egress to a port",
            json!({"podSelector": {}, "policyTypes": ["Egress"], "egress": [{"ports": [{"port": 80}]}]}),
            ALL,
        ),
        (
            "egress to a named port",
            json!({"podSelector": {}, "policyTypes": ["Egress"],
            "egress": [{"ports": [{"port": "serve-80"}]}]}),
            ALL,
        ),
        (
            "only another port",
            json!({"podSelector": {}, "ingress": [{"ports": [{"port": 81}]}]}),
            "00 02 11 12 22",
        ),
        (
            "a range of ports",
            json!({"podSelector": {}, "ingress": [{"ports": [{"port": 70, "endPort": 80}]}]}),
            ALL,
        ),
        ("a named port", json!({"podSelector": {}, "ingress": [{"ports": [{"port": "serve-80"}]}]}), ALL),
        (
            "a named port of another protocol",
            json!({"podSelector": {}, "ingress": [{"ports": [
            {"port": "serve-80", "protocol": "UDP"}]}]}),
            "00 02 11 12 22",
        ),
        (
            "SCTP alone",
            json!({"podSelector": {}, "ingress": [{"ports": [{"port": 80, "protocol": "SCTP"}]}]}),
            "00 02 11 12 22",
        ),
        (
            "UDP alone",
            json!({"podSelector": {}, "ingress": [{"ports": [{"protocol": "UDP"}]}]}),
            "00 02 11 12 22",
        ),
    ];
    for (name, spec, want) in cases {
        n.set("p", "x", spec);
        assert_eq!(n.reached(80), want, "{name}");
        // The node reaches its pods regardless of policies: probes depend on it.
        assert!(n.node.ask("10.244.0.2:80").is_ok(), "{name}");
    }
    // Policies are additive, and a deleted one no longer allows anything.
    n.set("p", "x", json!({"podSelector": {}}));
    n.set("q", "x", from(json!([{"namespaceSelector": y}])));
    assert_eq!(n.reached(80), "00 02 11 12 20 21 22");
    n.set("q", "x", Value::Null);
    assert_eq!(n.reached(80), "00 02 11 12 22");
    n.set("p", "x", Value::Null);
    assert_eq!(n.reached(80), ALL);
    let script = n.table.sweep(Instant::now() + Duration::from_secs(2));
    n.node.nft(script);
    // The kernel accepts the full table as a replacement for the existing one.
    let script = n.table.full().concat();
    n.node.nft(script);
}

#[test]
fn changes_of_pods_and_namespaces_count_at_once() {
    let Some(mut n) = node() else { return };
    let y = json!({"matchLabels": {"team": "y"}});
    n.set("p", "x", json!({"podSelector": {"matchLabels": {"pod": "a"}},
        "ingress": [{"from": [{"namespaceSelector": y}]}, {"from": [{"podSelector": {"matchLabels": {"ok": "1"}}}]}]}));
    assert_eq!(n.reached(80), "00 01 02 11 12 21 22");
    n.cluster.set_namespace("y", Some(Labels::from([("team".into(), "y".into())])));
    n.apply();
    assert_eq!(n.reached(80), "00 01 02 11 12 20 21 22");
    let mut b = pod("x", "b", "10.244.0.3", "n1");
    b.labels.insert("ok".into(), "1".into());
    n.cluster.set_pod("x/b", Some(b.clone()));
    n.apply();
    assert_eq!(n.reached(80), ALL);
    // It becomes a target itself.
    b.labels = Labels::from([("pod".into(), "a".into())]);
    n.cluster.set_pod("x/b", Some(b));
    n.apply();
    assert_eq!(n.reached(80), "00 02 11 12 20 21 22");
}

#[test]
fn a_pod_whose_address_is_not_known_passes_no_traffic_while_policies_exist() {
    let Some(mut n) = node() else {
        return;
    };
    n.cluster.set_pod("x/b", None);
    n.apply();
    assert_eq!(n.reached(80), ALL);
    n.set("open", "x", json!({"podSelector": {}, "ingress": [{}]}));
    assert_eq!(n.reached(80), "00 02 11 20 22");
    assert!(n.pod(1).ask_within("192.0.2.2:80", TIMEOUT).is_err());
    assert!(n.outside.ask_within("10.244.0.3:80", TIMEOUT).is_err());
    assert!(n.node.ask("10.244.0.3:80").is_ok());
    n.cluster.set_pod("x/b", Some(pod("x", "b", "10.244.0.3", "n1")));
    n.apply();
    assert_eq!(n.reached(80), ALL);
    n.cluster.set_pod("x/b", None);
    n.set("open", "x", Value::Null);
    assert_eq!(n.reached(80), ALL);
}

#[test]
fn link_local_and_broadcast_addresses_do_not_get_around_a_policy() {
    let Some(mut n) = node() else { return };
    n.pod(0).sh("ip addr add fe80::2/64 dev eth0 nodad");
    n.pod(2).sh("ip addr add fe80::4/64 dev eth0 nodad");
    let link =
        n.pod(2).run(|| std::process::Command::new("ip").args(["-o", "link", "show", "eth0"]).output());
    let link = String::from_utf8(link.unwrap().stdout).unwrap();
    let link_local = format!("[fe80::2%{}]:80", link.split(':').next().unwrap());
    let broadcast_is_answered = |n: &Node, within: Duration| {
        n.pod(2).run(move || {
            let socket = std::net::UdpSocket::bind("0.0.0.0:0").unwrap();
            socket.set_broadcast(true).unwrap();
            socket.set_read_timeout(Some(within)).unwrap();
            socket.send_to(b"?", "10.244.0.255:80").unwrap();
            let mut answers = std::iter::from_fn(|| socket.recv_from(&mut [0; 16]).ok());
            answers.any(|(_, from)| from.ip().to_string() == "10.244.0.2")
        })
    };
    n.set("of-others", "x", json!({"podSelector": {"matchLabels": {"pod": "b"}}}));
    assert!(n.pod(2).ask(&link_local).is_ok() && broadcast_is_answered(&n, 10 * TIMEOUT));
    n.set("deny", "x", json!({"podSelector": {}}));
    assert!(n.pod(2).ask_within(&link_local, TIMEOUT).is_err());
    assert!(!broadcast_is_answered(&n, TIMEOUT));
}

#[test]
fn a_policy_that_admits_a_node_admits_its_tunnel() {
    let Some(mut n) = node() else { return };
    // The machine outside plays the tunnel of another node.
    let other = json!({"spec": {"podCIDRs": ["fd00:1::/64", "192.0.2.2/31"]},
        "status": {"addresses": [{"type": "InternalIP", "address": "198.51.100.7"}]}});
    let from = |block: Value| json!({"podSelector": {}, "ingress": [{"from": [{"ipBlock": block}]}]});
    n.set("p", "x", from(json!({"cidr": "198.51.100.0/24"})));
    assert!(n.outside.ask_within("10.244.0.2:80", TIMEOUT).is_err());
    n.cluster.set_tunnels(crate::tunnels::of_node(&apimachinery::object::typed(&other).unwrap()));
    n.apply();
    assert!(n.outside.ask("10.244.0.2:80").is_ok());
    n.set("p", "x", from(json!({"cidr": "198.51.100.0/24", "except": ["198.51.100.7/32"]})));
    assert!(n.outside.ask_within("10.244.0.2:80", TIMEOUT).is_err());
}

#[test]
fn denied_packets_are_read_whether_nft_names_or_numbers_their_protocol() {
    for (listed, name) in [
        (json!("tcp"), "tcp"),
        (json!(6), "tcp"),
        (json!(17), "udp"),
        (json!(132), "sctp"),
        (json!(33), "33"),
    ] {
        let element = json!({"elem": {"val": {"concat": ["10.0.0.1", "10.0.0.2", listed, 80]}}});
        let denied = read_denied(Direction::Ingress, &json!({"nftables": [{"set": {"elem": [element]}}]}));

        let found: Vec<_> = denied.iter().map(|denied| (denied.protocol.as_str(), denied.port)).collect();
        assert_eq!(found, [(name, 80)]);
    }
}

#[test]
fn connections_outlive_a_denial_and_what_is_denied_is_counted() {
    let Some(mut n) = node() else { return };
    n.pod(1).run(|| {
        let listener = std::net::TcpListener::bind("0.0.0.0:90").unwrap();
        std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            let _ = std::io::copy(&mut stream.try_clone().unwrap(), &mut stream);
        });
    });
    let mut stream = n.pod(0).run(|| std::net::TcpStream::connect("10.244.0.3:90").unwrap());
    n.set("deny", "x", json!({"podSelector": {}}));
    n.set("web", "x", json!({"podSelector": {"matchLabels": {"pod": "a"}}, "policyTypes": ["Ingress", "Egress"],
        "ingress": [{"from": [{"podSelector": {}}, {"ipBlock": {"cidr": "192.0.2.0/24", "except": ["192.0.2.9/32"]}}],
            "ports": [{"port": 80}, {"port": "serve-81", "protocol": "UDP"}]}]}));
    let echo = n.pod(0).run(move || {
        use std::io::{Read, Write};
        stream.set_read_timeout(Some(Duration::from_secs(2))).unwrap();
        stream.write_all(b"still").unwrap();
        let mut buffer = [0; 5];
        stream.read_exact(&mut buffer).map(|()| buffer)
    });
    assert_eq!(&echo.unwrap(), b"still");
    // IPv6, UDP and external traffic are filtered the same way.
    assert!(n.pod(1).ask_within("[fd00::2]:80", TIMEOUT).is_ok());
    assert!(n.pod(1).ask_within("[fd00::2]:82", TIMEOUT).is_err());
    assert!(n.pod(1).ask_udp("10.244.0.2:81", TIMEOUT).is_ok());
    assert!(n.pod(1).ask_udp("10.244.0.2:80", TIMEOUT).is_err());
    assert!(n.outside.ask_within("10.244.0.2:80", TIMEOUT).is_ok());
    assert!(n.outside.ask_within("10.244.0.3:80", TIMEOUT).is_err());
    assert!(n.pod(0).ask_within("192.0.2.2:80", TIMEOUT).is_err());

    let mut denied = vec![];
    for direction in Direction::BOTH {
        let set = format!("{}-denied4", direction.name());
        let json = n.node.run(move || {
            let mut list = std::process::Command::new("nft");
            list.args(["-j", "list", "set", "inet", "isopod-network-policy", &set]).output().unwrap().stdout
        });
        denied.extend(read_denied(direction, &serde_json::from_slice(&json).unwrap()));
    }
    let known = Known {
        cluster_policies: vec![],
        policies: vec![
            policy("x", "deny", &json!({"podSelector": {}})),
            policy(
                "x",
                "web",
                &json!({"podSelector": {"matchLabels": {"pod": "a"}}, "policyTypes": ["Ingress", "Egress"],
                "ingress": [{"from": [{"podSelector": {}}, {"ipBlock": {"cidr": "192.0.2.0/24", "except": ["192.0.2.9/32"]}}],
                "ports": [{"port": 80}, {"port": 90, "endPort": 99}, {"port": "serve-81", "protocol": "UDP"}]}]}),
            ),
        ],
        pods: vec![pod("x", "a", "10.244.0.2", "n1"), pod("x", "b", "10.244.0.3", "n1")],
        namespaces: Default::default(),
    };
    assert_eq!(
        describe(&known.pods[0], &known, &denied),
        "Pod x/a (10.244.0.2, fd00::2) on node n1
Ingress: only what these policies allow
  deny: nothing
  web: from all pods of namespace x (x/a, x/b) or 192.0.2.0/24 except 192.0.2.9/32; tcp port 80, tcp ports 90-99, udp port serve-81
  denied lately: from 10.244.0.3 (pod x/b) to udp port 80 (packets: 1)
Egress: only what these policies allow
  web: nothing
  denied lately: to 192.0.2.2 to tcp port 80 (packets: 1)
"
    );
}

#[test]
fn cluster_wide_policies_decide_before_and_after_those_of_namespaces() {
    let Some(mut n) = node() else {
        return;
    };
    let x = json!({"namespaces": {"matchLabels": {"ns": "x"}}});
    let y = json!({"namespaces": {"matchLabels": {"ns": "y"}}});
    let all = json!({"namespaces": {}});
    let a_of_x = json!({"pods": {"namespaceSelector": {"matchLabels": {"ns": "x"}}, "podSelector": {"matchLabels": {"pod": "a"}}}});
    let (admin, baseline, cluster) = (ClusterKind::Admin, ClusterKind::BaselineAdmin, ClusterKind::Cluster);
    let ingress = |subject: &Value, priority: i32, rules: Value| json!({"subject": subject, "priority": priority, "ingress": rules});
    let deny_y = json!([{"action": "Deny", "from": [y]}]);

    // Each case alone, on an otherwise open cluster: who reaches whom on port 80.
    let cases = [
        (admin, "deny a namespace", ingress(&x, 1, deny_y.clone()), "00 01 02 10 11 12 22"),
        (admin, "deny to one pod", ingress(&a_of_x, 1, deny_y.clone()), "00 01 02 10 11 12 21 22"),
        (baseline, "as a baseline", ingress(&x, 0, deny_y.clone()), "00 01 02 10 11 12 22"),
        (
            admin,
            "the first rule that matches decides",
            ingress(&x, 1, json!([{"action": "Allow", "from": [a_of_x]}, {"action": "Deny", "from": [all]}])),
            "00 01 02 11 12 22",
        ),
        (
            admin,
            "a port",
            ingress(
                &x,
                1,
                json!([{"action": "Deny", "from": [y], "ports": [{"portNumber": {"protocol": "TCP", "port": 80}}]}]),
            ),
            "00 01 02 10 11 12 22",
        ),
        (
            admin,
            "another protocol",
            ingress(
                &x,
                1,
                json!([{"action": "Deny", "from": [y], "ports": [{"portRange": {"protocol": "UDP", "start": 1, "end": 99}}]}]),
            ),
            ALL,
        ),
        (
            admin,
            "a named port",
            ingress(&x, 1, json!([{"action": "Deny", "from": [y], "ports": [{"namedPort": "serve-80"}]}])),
            "00 01 02 10 11 12 22",
        ),
        (
            admin,
            "egress to networks",
            json!({"subject": x, "priority": 1, "egress": [{"action": "Deny", "to": [{"networks": ["10.244.0.4/32"]}]}]}),
            "00 01 10 11 20 21 22",
        ),
        (
            admin,
            "an unknown kind of peer denies",
            json!({"subject": x, "priority": 1, "egress": [{"action": "Pass", "to": [{"domainNames": ["example.org"]}]}]}),
            "00 11 20 21 22",
        ),
        (
            cluster,
            "ClusterNetworkPolicy",
            json!({"tier": "Admin", "subject": x, "priority": 1, "ingress": [
                {"action": "Accept", "from": [y], "protocols": [{"tcp": {"destinationPort": {"range": {"start": 70, "end": 80}}}}]},
                {"action": "Deny", "from": [all]}]}),
            "00 02 11 12 20 21 22",
        ),
    ];
    for (kind, name, spec, want) in cases {
        n.set_cluster_policy(kind, "p", spec);
        assert_eq!(n.reached(80), want, "{name}");
        assert!(n.node.ask("10.244.0.2:80").is_ok(), "{name}: the node reaches its pods");
        n.set_cluster_policy(kind, "p", Value::Null);
    }
    assert_eq!(n.reached(80), ALL);

    // The lower number first, whatever the names.
    n.set_cluster_policy(admin, "a", ingress(&x, 20, deny_y.clone()));
    n.set_cluster_policy(admin, "b", ingress(&x, 10, json!([{"action": "Allow", "from": [y]}])));
    assert_eq!(n.reached(80), ALL);
    n.set_cluster_policy(admin, "b", Value::Null);
    assert_eq!(n.reached(80), "00 01 02 10 11 12 22");

    // A NetworkPolicy cannot open what administrators deny, nor close what they allow, and decides what they pass on.
    n.set("open", "x", json!({"podSelector": {}, "ingress": [{}]}));
    assert_eq!(n.reached(80), "00 01 02 10 11 12 22");
    n.set("open", "x", Value::Null);
    n.set("closed", "x", json!({"podSelector": {}}));
    n.set_cluster_policy(admin, "a", ingress(&x, 20, json!([{"action": "Allow", "from": [y]}])));
    assert_eq!(n.reached(80), "00 02 11 12 20 21 22");
    let pass = json!([{"action": "Pass", "from": [y]}, {"action": "Allow", "from": [all]}]);
    n.set_cluster_policy(admin, "a", ingress(&x, 20, pass));
    assert_eq!(n.reached(80), "00 01 02 10 11 12 22");

    // The baseline counts where no NetworkPolicy selects the pod.
    n.set_cluster_policy(baseline, "default", ingress(&x, 0, json!([{"action": "Deny", "from": [all]}])));
    n.set_cluster_policy(admin, "a", Value::Null);
    n.set(
        "closed",
        "x",
        json!({"podSelector": {"matchLabels": {"pod": "a"}}, "ingress": [{"from": [{"podSelector": {}}]}]}),
    );
    assert_eq!(n.reached(80), "00 02 10 11 12 22");
    n.set_cluster_policy(baseline, "default", Value::Null);
    assert_eq!(n.reached(80), "00 01 02 10 11 12 21 22");
}

#[test]
fn nodes_can_be_named_by_cluster_wide_policies() {
    let Some(mut n) = node() else { return };
    // The machine outside plays another node.
    let other = json!({"metadata": {"name": "n2", "labels": {"zone": "b"}}, "status": {"addresses": [
        {"type": "InternalIP", "address": "192.0.2.2"}, {"type": "Hostname", "address": "n2"}]}});
    let other = apimachinery::object::Encoded::new(serde_json::to_vec(&other).unwrap().into(), 1, |_| vec![])
        .unwrap();
    n.cluster.set_pod("/n2", Pod::of_node(&other));
    assert!(n.pod(0).ask_within("192.0.2.2:80", TIMEOUT).is_ok());
    for (zone, reached) in [("b", false), ("c", true)] {
        let to = json!([{"nodes": {"matchLabels": {"zone": zone}}}]);
        let spec =
            json!({"subject": {"namespaces": {}}, "priority": 1, "egress": [{"action": "Deny", "to": to}]});
        n.set_cluster_policy(ClusterKind::Admin, "p", spec);
        assert_eq!(n.pod(0).ask_within("192.0.2.2:80", TIMEOUT).is_ok(), reached, "{zone}");
    }
    // A selector of all pods does not mean nodes.
    let spec = json!({"subject": {"namespaces": {}}, "priority": 1, "egress": [{"action": "Deny", "to": [{"namespaces": {}}]}]});
    n.set_cluster_policy(ClusterKind::Admin, "p", spec);
    assert!(n.pod(0).ask_within("192.0.2.2:80", TIMEOUT).is_ok());
    assert!(n.pod(0).ask_within("10.244.0.3:80", TIMEOUT).is_err());
}

#[test]
fn explains_cluster_wide_policies_in_their_order() {
    let subject = json!({"namespaces": {}});
    let known = Known {
        cluster_policies: vec![
            cluster_policy(
                ClusterKind::Admin,
                "guard",
                &json!({"subject": subject, "priority": 5, "ingress": [
                {"action": "Deny", "from": [{"namespaces": {"matchLabels": {"ns": "y"}}}]},
                {"action": "Pass", "from": [{"namespaces": {}}]}]}),
            ),
            cluster_policy(
                ClusterKind::BaselineAdmin,
                "default",
                &json!({"subject": subject, "egress": [
                {"action": "Deny", "to": [{"networks": ["192.0.2.0/24"]}], "ports": [{"portNumber": {"port": 25}}]}]}),
            ),
        ],
        policies: vec![],
        pods: vec![pod("x", "a", "10.244.0.2", "n1"), pod("y", "b", "10.244.0.3", "n1")],
        namespaces: ["x", "y"].map(|n| (n.into(), Labels::from([("ns".into(), n.into())]))).into(),
    };
    assert_eq!(
        describe(&known.pods[0], &known, &[]),
        "Pod x/a (10.244.0.2, fd00::2) on node n1
Ingress: first what these cluster-wide policies decide
  AdminNetworkPolicy guard: deny from all pods of namespaces ns=y (y/b); every port
  AdminNetworkPolicy guard: leave to the next policies from all pods of all namespaces (x/a, y/b); every port
Ingress: then everything, as no NetworkPolicy selects the pod
Egress: everything but for what the cluster's baseline decides
  BaselineAdminNetworkPolicy default: deny to 192.0.2.0/24; tcp port 25
"
    );
}

#[test]
fn an_annotation_limits_the_ports_that_pods_reach_on_their_own_node() {
    let Some(mut n) = node() else {
        return;
    };
    for port in [53, 80, 6443] {
        n.node.serve(port, "node");
    }
    let to = [53, 80, 6443].map(|port| format!("192.0.2.1:{port}"));
    for name in ["first", "second"] {
        let object = json!({"metadata": {"namespace": "x", "name": name, "annotations": {"isopod.io/own-node-ports": "6443"}},
            "spec": {"podSelector": {}, "policyTypes": ["Egress"]}});
        n.cluster.set_policy(
            &format!("x/{name}"),
            Some(Policy::of(&apimachinery::object::typed(&object).unwrap())),
        );
    }
    n.cluster.set_pod("x/b", None);
    n.apply();
    n.set("first", "x", Value::Null);

    assert_eq!(n.pod(0).reaches(&to, TIMEOUT), [true, false, true]);
    assert_eq!(n.pod(1).reaches(&to[1..], TIMEOUT), [false, false], "its address is not known");
    assert_eq!(n.pod(2).reaches(&to, TIMEOUT), [true; 3]);
    assert_eq!(n.node.reaches(&["10.244.0.2:80".to_owned()], TIMEOUT), [true], "a probe");

    n.set("second", "x", json!({"podSelector": {}, "policyTypes": ["Egress"]}));
    assert_eq!(n.pod(0).reaches(&to, TIMEOUT), [true; 3]);
}
