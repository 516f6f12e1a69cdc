//! A node with two pods on a bridge and a client outside, each a network namespace on a thread of its own.

use std::collections::BTreeSet;
use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use ip_family::IpFamily;
use testkit::fake_api::FakeApi;
use testkit::netns::{Namespace, privileged};

use super::proxy::{Proxy, WAIT};
use super::*;

/// The endpoints that responded to `n` connections.
fn answers(from: &Namespace, to: &str, n: usize) -> BTreeSet<String> {
    (0..n).map(|_| from.ask(to).unwrap().split(' ').next().unwrap().to_owned()).collect()
}

pub struct Cluster {
    pub node: Namespace,
    pub a: Namespace,
    pub b: Namespace,
    pub outside: Namespace,
}

pub fn cluster() -> Option<Cluster> {
    if !privileged() {
        return None;
    }
    let c = Cluster {
        node: Namespace::new(),
        a: Namespace::new(),
        b: Namespace::new(),
        outside: Namespace::new(),
    };
    c.node.sh("ip link add cni0 type bridge; ip addr add 10.244.0.1/24 dev cni0; ip link set cni0 up
        echo 1 > /proc/sys/net/ipv4/ip_forward; echo 1 > /proc/sys/net/ipv4/conf/all/route_localnet
        echo 1 > /proc/sys/net/bridge/bridge-nf-call-iptables");
    for (pod, number) in [(&c.a, 2), (&c.b, 3)] {
        c.node.sh(&format!(
            "ip link add veth{number} type veth peer name eth0 netns {}
            ip link set veth{number} master cni0 up; bridge link set dev veth{number} hairpin on",
            pod.tid
        ));
        pod.sh(&format!(
            "ip addr add 10.244.0.{number}/24 dev eth0; ip link set eth0 up; ip route add default via 10.244.0.1"
        ));
    }
    c.node.sh(&format!("ip link add eth0 type veth peer name eth0 netns {}", c.outside.tid));
    c.node.sh("ip addr add 192.0.2.1/24 dev eth0; ip link set eth0 up; ip route add default via 192.0.2.2");
    c.outside.sh("ip addr add 192.0.2.2/24 dev eth0; ip link set eth0 up
        ip route add 10.96.0.0/16 via 192.0.2.1; ip route add 203.0.113.0/24 via 192.0.2.1");
    c.a.serve(8080, "a");
    c.b.serve(8080, "b");
    Some(c)
}

const BOTH: &[(&str, &str)] = &[("10.244.0.2", "n1"), ("10.244.0.3", "n1")];
const ONLY_B: &[(&str, &str)] = &[("10.244.0.3", "n1")];

fn set<const N: usize>(names: [&str; N]) -> BTreeSet<String> {
    names.into_iter().map(str::to_owned).collect()
}

#[test]
fn service_traffic_reaches_endpoints() {
    let Some(c) = cluster() else { return };
    let mut table = Table::new(base(IpFamily::V4));
    c.node.nft(table.full().concat());
    // A cluster IP alone is the plain case, with rules of its own.
    let plain = service(json!({}), json!([]));
    c.node.nft(change(&mut table, Some(rules(&plain, &[slice("TCP", 8080, BOTH)]))));
    assert_eq!(answers(&c.a, "10.96.0.10:80", 24), set(["a", "b"]));
    assert_eq!(answers(&c.node, "10.96.0.10:80", 24), set(["a", "b"]));
    c.node.nft(change(&mut table, Some(rules(&plain, &[slice("TCP", 8080, ONLY_B)]))));
    assert_eq!(answers(&c.a, "10.96.0.10:80", 8), set(["b"]));

    let node_port = json!({"type": "NodePort", "externalIPs": ["203.0.113.1"],
        "ports": [{"name": "p80", "port": 80, "nodePort": 30080}]});
    let svc = service(node_port.clone(), json!([]));
    c.node.nft(change(&mut table, Some(rules(&svc, &[slice("TCP", 8080, BOTH)]))));

    // A pod, itself among the endpoints; the node; an external client.
    assert_eq!(answers(&c.a, "10.96.0.10:80", 24), set(["a", "b"]));
    assert_eq!(answers(&c.node, "10.96.0.10:80", 24), set(["a", "b"]));
    for to in ["127.0.0.1:30080", "192.0.2.1:30080", "203.0.113.1:80"] {
        assert_eq!(answers(&c.node, to, 24), set(["a", "b"]), "{to}");
    }
    for to in ["192.0.2.1:30080", "203.0.113.1:80", "10.96.0.10:80"] {
        assert_eq!(answers(&c.outside, to, 24), set(["a", "b"]), "{to}");
    }
    // Pods see each other's addresses, and the node's instead of an outsider's.
    assert!((0..24).any(|_| c.a.ask("10.96.0.10:80").unwrap() == "b 10.244.0.2"));
    assert!(c.outside.ask("192.0.2.1:30080").unwrap().ends_with(" 10.244.0.1"));
    // A port the service does not have.
    assert_eq!(c.a.ask("10.96.0.10:81"), Err(ErrorKind::ConnectionRefused));

    // Fewer endpoints, then none, then the service gone.
    c.node.nft(change(&mut table, Some(rules(&svc, &[slice("TCP", 8080, ONLY_B)]))));
    assert_eq!(answers(&c.a, "10.96.0.10:80", 8), set(["b"]));
    c.node.nft(change(&mut table, Some(rules(&svc, &[]))));
    for (from, to) in [(&c.a, "10.96.0.10:80"), (&c.node, "10.96.0.10:80"), (&c.outside, "192.0.2.1:30080")] {
        assert_eq!(from.ask(to), Err(ErrorKind::ConnectionRefused), "{to}");
    }
    c.node.nft(table.sweep(Instant::now() + Duration::from_secs(2)));
    c.node.nft(change(&mut table, None));
    assert_eq!(c.a.ask("10.96.0.10:80"), Err(ErrorKind::TimedOut));

    // An endpoint that is the node itself, as cluster DNS and the API server are.
    c.node.serve(8080, "node");
    c.node.nft(change(&mut table, Some(rules(&svc, &[slice("TCP", 8080, &[("192.0.2.1", "n1")])]))));
    assert_eq!(c.a.ask("10.96.0.10:80").unwrap(), "node 10.244.0.2");
    for (from, to) in
        [(&c.node, "10.96.0.10:80"), (&c.node, "127.0.0.1:30080"), (&c.outside, "192.0.2.1:30080")]
    {
        assert!(from.ask(to).unwrap().starts_with("node "), "{to}");
    }

    // Policy Local keeps the outsider's address.
    let mut local = node_port;
    local["externalTrafficPolicy"] = json!("Local");
    let svc = service(local, json!([]));
    c.node.nft(change(&mut table, Some(rules(&svc, &[slice("TCP", 8080, ONLY_B)]))));
    assert_eq!(c.outside.ask("192.0.2.1:30080").unwrap(), "b 192.0.2.2");
    assert!(c.node.ask("127.0.0.1:30080").unwrap().starts_with("b "));
    // The kernel accepts every other variant of the table.
    let primary =
        Base { node_port_ips: Some(context().node_ips), masquerade_all: true, ..base(IpFamily::V4) };
    for other in [
        base(IpFamily::V6),
        primary,
        Base { local_traffic: LocalTraffic::Bridge("cni0".into()), ..base(IpFamily::V6) },
    ] {
        c.outside.nft(Table::new(other).full().concat());
    }
    c.outside.nft("flush ruleset".into());
    // The whole table again, from memory, over what is there.
    c.node.nft(table.full().concat());
    assert_eq!(c.outside.ask("192.0.2.1:30080").unwrap(), "b 192.0.2.2");

    // Policy Local with endpoints on other nodes only: no answer.
    c.node.nft(change(&mut table, Some(rules(&svc, &[slice("TCP", 8080, &[("10.244.0.3", "n2")])]))));
    assert_eq!(c.outside.ask("192.0.2.1:30080"), Err(ErrorKind::TimedOut));
    assert!(c.a.ask("192.0.2.1:30080").unwrap().starts_with("b "));
}

#[test]
fn session_affinity_and_source_ranges_are_enforced() {
    let Some(c) = cluster() else { return };
    let mut table = Table::new(base(IpFamily::V4));
    let mut spec = json!({"type": "LoadBalancer", "sessionAffinity": "ClientIP",
        "loadBalancerSourceRanges": ["198.51.100.0/24"]});
    let ingress = json!([{"ip": "203.0.113.9"}]);
    let both = [slice("TCP", 8080, BOTH)];
    let mut apply = |spec: &Value| {
        let script = change(&mut table, Some(rules(&service(spec.clone(), ingress.clone()), &both)));
        let full = table.full().concat();
        (script, full)
    };
    c.node.nft(apply(&spec).1);
    assert_eq!(answers(&c.a, "10.96.0.10:80", 12).len(), 1);
    assert_eq!(c.outside.ask("203.0.113.9:80"), Err(ErrorKind::TimedOut));
    // Another timeout replaces the sets under the rules that use them.
    spec["sessionAffinityConfig"] = json!({"clientIP": {"timeoutSeconds": 7}});
    spec["loadBalancerSourceRanges"] = json!(["198.51.100.0/24", "192.0.2.0/24"]);
    c.node.nft(apply(&spec).0);
    assert_eq!(answers(&c.a, "10.96.0.10:80", 12).len(), 1);
    assert_eq!(answers(&c.outside, "203.0.113.9:80", 12).len(), 1);
    // Without affinity, the sets are deleted with the rules that use them.
    spec["sessionAffinity"] = json!("None");
    c.node.nft(apply(&spec).0);
    assert_eq!(answers(&c.a, "10.96.0.10:80", 24), set(["a", "b"]));
}

/// The whole proxy, fed by a stand-in for the API.
#[test]
fn the_proxy_follows_the_api() {
    let Some(c) = cluster() else { return };
    let api = std::sync::Arc::new(FakeApi::default());
    let object = |name: &str, ip: &str, extra: Value| {
        let mut object = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"namespace": "ns", "name": name},
            "spec": {"clusterIP": ip, "clusterIPs": [ip], "ports": [{"name": "p80", "protocol": "TCP", "port": 80}]}});
        for (key, value) in extra.as_object().unwrap() {
            object["spec"][key] = value.clone();
        }
        object
    };
    let slice = |service: &str, endpoints: &[(&str, &str)]| {
        let endpoints: Vec<Value> =
            endpoints.iter().map(|(ip, node)| json!({"addresses": [ip], "nodeName": node})).collect();
        json!({"metadata": {"namespace": "ns", "name": format!("{service}-1"),
                "labels": {"kubernetes.io/service-name": service}},
            "addressType": "IPv4", "ports": [{"name": "p80", "protocol": "TCP", "port": 8080}], "endpoints": endpoints})
    };
    api.put(
        "nodes",
        &json!({"metadata": {"name": "n1"},
        "status": {"addresses": [{"type": "InternalIP", "address": "192.0.2.1"}]}}),
    );
    api.put("services", &object("one", "10.96.0.10", json!({})));
    api.put("endpointslices", &slice("one", ONLY_B));
    let _proxy = Proxy::start(&c.node, "n1", &api);
    let eventually = |what: &str, check: &dyn Fn() -> bool| WAIT.block_until(what, check);
    let answered = |to: &str, by: &str| c.a.ask(to).is_ok_and(|a| a.starts_with(by));
    eventually("the first service", &|| answered("10.96.0.10:80", "b "));
    // Within a moment of each change.
    api.put("endpointslices", &slice("one", &[("10.244.0.2", "n1")]));
    eventually("another endpoint", &|| answered("10.96.0.10:80", "a "));
    api.put(
        "services",
        &object(
            "two",
            "10.96.0.11",
            json!({"type": "LoadBalancer", "externalTrafficPolicy": "Local",
        "healthCheckNodePort": 30999}),
        ),
    );
    eventually("a refusal", &|| c.a.ask("10.96.0.11:80") == Err(ErrorKind::ConnectionRefused));
    let status = |port: u16| {
        c.node.run(move || {
            let mut stream = TcpStream::connect(("127.0.0.1", port)).ok()?;
            stream.write_all(b"GET /healthz HTTP/1.1\r\nHost: x\r\n\r\n").ok()?;
            let mut out = String::new();
            stream.read_to_string(&mut out).ok()?;
            Some(out)
        })
    };
    eventually("a health check without endpoints", &|| {
        status(30999).is_some_and(|s| s.starts_with("HTTP/1.1 503"))
    });
    api.put("endpointslices", &slice("two", ONLY_B));
    eventually("the second service", &|| answered("10.96.0.11:80", "b "));
    eventually("a health check", &|| {
        status(30999).is_some_and(|s| s.starts_with("HTTP/1.1 200") && s.contains("\"localEndpoints\": 1"))
    });
    assert!(status(10256).unwrap().contains("nodeEligible"));
    // After an external flush, the next change restores all rules.
    c.node.nft("flush ruleset".into());
    api.put("endpointslices", &slice("two", BOTH));
    eventually("all rules again", &|| answered("10.96.0.10:80", "a "));
    // Simulates a firewall reload without any change in the API.
    for damage in ["flush ruleset", "delete table ip kube-proxy", "flush chain ip kube-proxy services"] {
        c.node.nft(damage.into());
        eventually(damage, &|| answered("10.96.0.10:80", "a "));
    }
    api.delete("services", "ns", "two");
    api.delete("endpointslices", "ns", "two-1");
    eventually("a port nobody listens at", &|| status(30999).is_none());
    // Endpoints that became headless are no longer proxied.
    let mut headless = slice("one", BOTH);
    headless["metadata"]["labels"]["service.kubernetes.io/headless"] = json!("");
    api.put("endpointslices", &headless);
    eventually("no endpoints", &|| c.a.ask("10.96.0.10:80") == Err(ErrorKind::ConnectionRefused));
}

/// CVE-2020-8558.
#[test]
fn neighbours_never_reach_the_loopback_addresses() {
    let Some(c) = cluster() else { return };
    c.node.serve(9000, "node");
    c.outside.sh("ip addr flush dev lo; echo 1 > /proc/sys/net/ipv4/conf/all/route_localnet
        ip route add 127.0.0.0/8 via 192.0.2.1");
    let reached = || c.outside.ask_within("127.0.0.1:9000", Duration::from_millis(300)).is_ok();
    assert!(c.outside.ask("127.0.0.1:9000").is_ok());
    for localhost_node_ports in [true, false] {
        c.node.nft(Table::new(Base { localhost_node_ports, ..base(IpFamily::V4) }).full().concat());
        assert!(!reached(), "{localhost_node_ports}");
    }
    c.node.run(|| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(crate::cleanup()).unwrap();
    });
    assert!(!reached(), "after the cleanup");
}

#[test]
fn cleanup_leaves_the_table_of_another_kube_proxy() {
    if !privileged() {
        return;
    }
    let node = Namespace::new();
    for theirs in ["chain filter-output-post-dnat { }", "set hairpin-connections { type ipv6_addr; }"] {
        node.nft(format!("flush ruleset\ntable ip6 kube-proxy {{\n{theirs}\n}}"));
        node.nft(Table::new(base(IpFamily::V4)).full().concat());

        node.run(|| {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            runtime.block_on(crate::cleanup()).unwrap();
            assert!(!runtime.block_on(nftables::exists("ip", "kube-proxy")));
            assert!(runtime.block_on(nftables::exists("ip6", "kube-proxy")));
        });
    }
}

#[test]
fn a_service_of_all_ports_forwards_undeclared_ones() {
    let Some(c) = cluster() else { return };
    let mut table = Table::new(base(IpFamily::V4));
    c.node.nft(table.full().concat());
    let ports = json!([{"name": "p80", "port": 80, "appProtocol": "isopod.io/all-ports"}]);
    let svc = service(json!({"ports": ports}), json!([]));

    c.node.nft(change(&mut table, Some(rules(&svc, &[slice("TCP", 80, ONLY_B)]))));
    assert_eq!(c.a.ask("10.96.0.10:8080").unwrap(), "b 10.244.0.2");
    assert_eq!(c.b.ask("10.96.0.10:8080").unwrap(), "b 10.244.0.1");

    c.node.nft(change(&mut table, Some(rules(&svc, &[slice("TCP", 80, &BOTH[..1])]))));
    assert_eq!(c.b.ask("10.96.0.10:8080").unwrap(), "a 10.244.0.3");

    c.node.nft(change(&mut table, Some(rules(&svc, &[]))));
    assert_eq!(c.a.ask("10.96.0.10:8080"), Err(ErrorKind::ConnectionRefused));
}
