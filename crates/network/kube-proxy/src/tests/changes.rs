//! What becomes of existing clients when Services change, the proxy restarts, or something fails.

use std::net::{TcpListener, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};
use testkit::fake_api::FakeApi;
use testkit::netns::Namespace;

use super::proxy::{Proxy, WAIT, ports, service, slice};
use super::traffic::cluster;

const A: (&str, &str) = ("10.244.0.2", "n1");
const B: (&str, &str) = ("10.244.0.3", "n1");
/// The pod `b`, as if it ran on another node.
const REMOTE_B: (&str, &str) = ("10.244.0.3", "n2");
const CLUSTER_IP: &str = "10.96.0.10";

/// A UDP client that keeps its port, and so its conntrack entry.
struct Flow(UdpSocket);

impl Flow {
    fn open(client: &Namespace, to: &str) -> Flow {
        let socket = client.run(|| UdpSocket::bind("0.0.0.0:0").unwrap());
        socket.connect(to).unwrap();
        Flow(socket)
    }

    /// Asserts which endpoint answers the next datagram.
    #[track_caller]
    fn expect(&self, endpoint: Option<&str>) {
        let timeout = Duration::from_millis(if endpoint.is_some() { 5000 } else { 200 });
        self.0.set_read_timeout(Some(timeout)).unwrap();
        self.0.take_error().unwrap();

        let mut buffer = [0; 16];
        let length = self.0.send(b"?").and_then(|_| self.0.recv(&mut buffer)).ok();
        let answer = length.map(|length| std::str::from_utf8(&buffer[..length]).unwrap());
        assert_eq!(answer, endpoint, "at {}", self.0.peer_addr().unwrap());
    }
}

/// A Service with every kind of address, and the fields of `spec` on top.
fn exposed(mut spec: Value) -> Value {
    spec["type"] = json!("LoadBalancer");
    spec["ports"] = ports(80, 30080);
    spec["externalIPs"] = json!(["203.0.113.1"]);
    let mut service = service("web", CLUSTER_IP, spec);
    service["status"] = json!({"loadBalancer": {"ingress": [{"ip": "203.0.113.2"}]}});
    service
}

/// Flows to each address of an [`exposed`] Service, the cluster IP first.
fn flows_to_exposed(client: &Namespace) -> [Flow; 4] {
    ["10.96.0.10:80", "203.0.113.1:80", "203.0.113.2:80", "192.0.2.1:30080"].map(|to| Flow::open(client, to))
}

#[track_caller]
fn expect_all(flows: &[Flow], endpoint: Option<&str>) {
    for flow in flows {
        flow.expect(endpoint);
    }
}

fn api_with(service: &Value, endpoints: &[(&str, &str)]) -> Arc<FakeApi> {
    let api = Arc::new(FakeApi::default());
    api.put("services", service);
    api.put("endpointslices", &slice(service["metadata"]["name"].as_str().unwrap(), endpoints));
    api
}

#[test]
fn udp_flows_follow_mappings_that_come_change_and_go() {
    let Some(c) = cluster() else { return };
    let api = Arc::new(FakeApi::default());
    let proxy = Proxy::start(&c.node, "n1", &api);
    let flows = flows_to_exposed(&c.outside);
    expect_all(&flows, None);

    api.put("services", &exposed(json!({})));
    for (endpoints, answer) in [(&[A][..], Some("a")), (&[B], Some("b")), (&[], None), (&[A], Some("a"))] {
        api.put("endpointslices", &slice("web", endpoints));
        proxy.settle();
        expect_all(&flows, answer);
    }

    // The external addresses go, then the port, and then the whole Service.
    api.put("services", &service("web", CLUSTER_IP, json!({})));
    proxy.settle();
    flows[0].expect(Some("a"));
    expect_all(&flows[1..], None);

    api.put("services", &service("web", CLUSTER_IP, json!({"ports": ports(81, 0)})));
    proxy.settle();
    flows[0].expect(None);

    api.put("services", &exposed(json!({})));
    proxy.settle();
    expect_all(&flows, Some("a"));
    api.delete("services", "ns", "web");
    proxy.settle();
    expect_all(&flows, None);
}

#[test]
fn udp_flows_follow_what_changed_while_the_proxy_was_stopped() {
    let Some(c) = cluster() else { return };
    let api = api_with(&exposed(json!({})), &[A]);
    let flows = flows_to_exposed(&c.outside);
    drop(Proxy::start(&c.node, "n1", &api));
    expect_all(&flows, Some("a"));

    api.put("endpointslices", &slice("web", &[B]));
    drop(Proxy::start(&c.node, "n1", &api));
    expect_all(&flows, Some("b"));

    api.delete("services", "ns", "web");
    drop(Proxy::start(&c.node, "n1", &api));
    expect_all(&flows, None);
}

#[test]
fn udp_flows_that_began_without_rules_reach_the_restored_service() {
    let Some(c) = cluster() else { return };
    let api = api_with(&exposed(json!({})), &[A]);
    let proxy = Proxy::start(&c.node, "n1", &api);

    // Another table keeps the first datagrams from the proxy's rules, as a gap in them would.
    c.node.nft(
        "table ip gap { chain c { type nat hook prerouting priority -101; dnat to 192.0.2.1; }; }".into(),
    );
    let flows = flows_to_exposed(&c.outside);
    expect_all(&flows, None);

    c.node.nft("delete table ip kube-proxy; flush table ip gap".into());
    proxy.settle();
    expect_all(&flows, Some("a"));
}

#[test]
fn udp_flows_stay_with_a_terminating_endpoint_while_it_serves() {
    let Some(c) = cluster() else { return };
    let api = api_with(&exposed(json!({})), &[A]);
    let proxy = Proxy::start(&c.node, "n1", &api);
    let flows = flows_to_exposed(&c.outside);
    expect_all(&flows, Some("a"));

    for (serving, answer) in [(true, "a"), (false, "b")] {
        let mut slice = slice("web", &[A, B]);
        slice["endpoints"][0]["conditions"] =
            json!({"ready": false, "serving": serving, "terminating": true});
        api.put("endpointslices", &slice);
        proxy.settle();
        expect_all(&flows, Some(answer));
        expect_all(&flows_to_exposed(&c.outside), Some("b"));
    }
}

#[test]
fn a_traffic_policy_moves_only_the_udp_flows_that_it_forbids() {
    let Some(c) = cluster() else { return };
    let api = api_with(&exposed(json!({})), &[REMOTE_B]);
    let proxy = Proxy::start(&c.node, "n1", &api);
    let [outsider, pod, node] = [&c.outside, &c.a, &c.node].map(flows_to_exposed);
    for flows in [&outsider, &pod, &node] {
        expect_all(flows, Some("b"));
    }

    api.put("endpointslices", &slice("web", &[A, REMOTE_B]));
    api.put("services", &exposed(json!({"externalTrafficPolicy": "Local"})));
    proxy.settle();
    expect_all(&outsider[1..], Some("a"));
    for flows in [&outsider[..1], &pod, &node] {
        expect_all(flows, Some("b"));
    }

    api.put("services", &exposed(json!({"internalTrafficPolicy": "Local"})));
    proxy.settle();
    for flows in [&pod, &node] {
        flows[0].expect(Some("a"));
        expect_all(&flows[1..], Some("b"));
    }
}

#[test]
fn a_node_port_takes_its_flows_at_every_address_of_the_node_and_no_others() {
    let Some(c) = cluster() else { return };
    let api = api_with(&service("other", "10.96.0.11", json!({"ports": ports(30080, 0)})), &[B]);
    let proxy = Proxy::start(&c.node, "n1", &api);
    let at_bridge = Flow::open(&c.b, "10.244.0.1:30080");
    let same_number: Vec<Flow> = (0..12).map(|_| Flow::open(&c.node, "10.96.0.11:30080")).collect();
    at_bridge.expect(None);
    expect_all(&same_number, Some("b"));
    api.put("endpointslices", &slice("other", &[A, B]));
    proxy.settle();

    api.put("services", &exposed(json!({})));
    api.put("endpointslices", &slice("web", &[A]));
    proxy.settle();
    at_bridge.expect(Some("a"));
    expect_all(&same_number, Some("b"));
}

#[test]
fn session_affinity_survives_a_restart_and_a_replacement_of_the_table() {
    let Some(c) = cluster() else { return };
    let api = Arc::new(FakeApi::default());
    let addresses: Vec<String> = (1..=16).map(|number| format!("10.96.0.{number}")).collect();
    for (number, ip) in addresses.iter().enumerate() {
        let name = format!("web-{number}");
        api.put("services", &service(&name, ip, json!({"sessionAffinity": "ClientIP"})));
        api.put("endpointslices", &slice(&name, &[A, B]));
    }
    let answers =
        || addresses.iter().map(|ip| c.outside.ask(&format!("{ip}:80")).unwrap()).collect::<Vec<_>>();
    drop(Proxy::start(&c.node, "n1", &api));
    let before = answers();

    let proxy = Proxy::start(&c.node, "n1", &api);
    assert_eq!(answers(), before);

    c.node.nft("flush chain ip kube-proxy services".into());
    proxy.settle();
    assert_eq!(answers(), before);
}

#[test]
fn a_service_that_nftables_refuses_stops_no_other() {
    let Some(c) = cluster() else { return };
    let api = api_with(&service("web", CLUSTER_IP, json!({})), &[A]);
    let put_refused = |name: &str, ip: &str| {
        api.put("services", &service(name, ip, json!({"sessionAffinity": "ClientIP"})));
        api.put("endpointslices", &slice(name, &[B]));
    };
    put_refused("no name", "10.96.0.11");
    let proxy = Proxy::start(&c.node, "n1", &api);
    assert!(c.outside.ask("10.96.0.10:80").unwrap().starts_with("a "));

    put_refused("nor this", "10.96.0.12");
    api.put("endpointslices", &slice("web", &[B]));
    proxy.settle();
    assert!(c.outside.ask("10.96.0.10:80").unwrap().starts_with("b "));

    // Without affinity, the name is in no rule.
    api.put("services", &service("no name", "10.96.0.11", json!({})));
    proxy.settle();
    assert!(c.outside.ask("10.96.0.11:80").unwrap().starts_with("b "));
}

#[test]
fn the_longest_names_fit_and_go_with_the_last_ipv6_service() {
    let Some(c) = cluster() else { return };
    let long = "x".repeat(63);
    let ports = json!([{"name": long, "protocol": "SCTP", "port": 65535}]);
    let mut service = service(&long, "fd00::a60:1", json!({"sessionAffinity": "ClientIP", "ports": ports}));
    let mut slice = slice(&long, &[("fd00:1111:2222:3333:4444:5555:6666:7777", "n1")]);
    slice["ports"] = ports;
    (service["metadata"]["namespace"], slice["metadata"]["namespace"]) = (json!(long), json!(long));
    let api = Arc::new(FakeApi::default());
    api.put("services", &service);
    api.put("endpointslices", &slice);
    let has_rules = || Proxy::start(&c.node, "n1", &api).list("table ip6 kube-proxy").contains("6666:7777");
    assert!(has_rules());

    api.delete("services", &long, &long);
    assert!(!has_rules());
}

#[test]
fn a_family_that_fails_does_not_delay_the_other() {
    let Some(c) = cluster() else { return };
    // No other program can change a table that has an owner.
    let mut owner = c.node.run(|| {
        let mut nft = std::process::Command::new("nft");
        nft.arg("-i").stdin(std::process::Stdio::piped()).stdout(std::process::Stdio::null()).spawn().unwrap()
    });
    let mut input = owner.stdin.take().unwrap();
    std::io::Write::write_all(&mut input, b"add table ip6 kube-proxy { flags owner; }\n").unwrap();
    let api = Arc::new(FakeApi::default());
    let proxy = Proxy::start(&c.node, "n1", &api);
    WAIT.block_until("the owned table", || proxy.list("tables ip6").contains("kube-proxy"));

    // The retries soon come further apart than `settle` waits.
    api.put("services", &service("web", "fd00::a60:1", json!({})));
    for _ in 0..4 {
        proxy.settle();
    }
    assert!(!proxy.list("table ip6 kube-proxy").contains("fd00::a60:1"));

    drop(input);
    owner.wait().unwrap();
    proxy.settle();
    assert!(proxy.list("table ip6 kube-proxy").contains("fd00::a60:1"));
}

#[test]
fn a_health_check_port_is_served_once_it_is_free() {
    let Some(c) = cluster() else { return };
    let occupant = c.node.run(|| TcpListener::bind("0.0.0.0:30999").unwrap());
    let api =
        api_with(&exposed(json!({"externalTrafficPolicy": "Local", "healthCheckNodePort": 30999})), &[A]);
    let _proxy = Proxy::start(&c.node, "n1", &api);

    assert!(c.outside.ask_within("192.0.2.1:30999", Duration::from_millis(500)).is_err());
    drop(occupant);
    let port = ["192.0.2.1:30999".to_owned()];
    WAIT.block_until("the health check", || c.outside.reaches(&port, Duration::from_secs(1))[0]);
}

#[test]
fn an_endpoint_may_have_the_address_of_a_load_balancer_without_local_endpoints() {
    let Some(c) = cluster() else { return };
    c.outside.serve(8080, "host");
    let spec = json!({"type": "LoadBalancer", "externalTrafficPolicy": "Local", "ports": ports(8080, 0)});
    let mut service = service("web", CLUSTER_IP, spec);
    service["status"] = json!({"loadBalancer": {"ingress": [{"ip": "192.0.2.2"}]}});
    let _proxy = Proxy::start(&c.node, "n1", &api_with(&service, &[("192.0.2.2", "n2")]));

    assert_eq!(c.node.ask("10.96.0.10:8080").unwrap(), "host 192.0.2.1");
}

#[test]
fn a_packet_outside_the_window_does_not_reset_the_connection() {
    let Some(c) = cluster() else { return };
    let _proxy = Proxy::start(&c.node, "n1", &api_with(&service("web", CLUSTER_IP, json!({})), &[B]));

    // The endpoint's first attempt at each answer has a sequence number that is far off, in either direction.
    c.b.nft(
        "table ip damage {
            set damaged { type inet_service; flags dynamic; }
            chain output {
                type filter hook output priority 0;
                tcp flags psh tcp dport != @damaged add @damaged { tcp dport } tcp sequence set 1
            }
        }"
        .into(),
    );
    for _ in 0..12 {
        assert_eq!(c.a.ask_within("10.96.0.10:80", Duration::from_secs(10)).unwrap(), "b 10.244.0.2");
    }
}
