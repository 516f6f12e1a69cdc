//! Every kind of client against every kind of Service, on two nodes. `reachability.txt` has the expected outcomes.

use std::fmt::Write as _;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::Arc;
use std::time::{Duration, Instant};

use ip_family::IpFamily;
use serde_json::{Value, json};
use testkit::fake_api::FakeApi;
use testkit::netns::{Namespace, privileged};

use super::proxy::{Proxy, ports, service, slice};

const NODE_1: &str = "192.0.2.1";
const NODE_2: &str = "192.0.2.2";
const OUTSIDER_1: &str = "192.0.2.101";
const ENDPOINT_POD: &str = "10.244.1.2";
/// The addresses that an endpoint sees in place of a client's.
const MASQUERADES: [(&str, &str); 3] = [("node-1", NODE_1), ("node-2", NODE_2), ("bridge", "10.244.1.1")];
/// The columns of the table.
const CLIENTS: [&str; 7] = ["endpoint", "pod-1", "pod-2", "node-1", "node-2", "outsider-1", "outsider-2"];

/// An IPv4 address of this file, or its twin in `fd00::/96`.
fn address(family: IpFamily, ipv4: &str) -> IpAddr {
    let ipv4: Ipv4Addr = ipv4.parse().unwrap();
    match family {
        IpFamily::V4 => ipv4.into(),
        IpFamily::V6 => Ipv6Addr::from_bits(0xfd00 << 112 | u128::from(ipv4.to_bits())).into(),
    }
}

/// An IPv4 range of this file, or its twin.
fn cidr(family: IpFamily, ipv4: &str, prefix: u8) -> String {
    format!("{}/{}", address(family, ipv4), if family == IpFamily::V4 { prefix } else { prefix + 96 })
}

/// Two nodes with pods, and two outsiders, on one network.
struct Machines {
    /// In the order of [`CLIENTS`].
    clients: [Namespace; 7],
    _router: Namespace,
}

impl Machines {
    fn new(family: IpFamily) -> Machines {
        let (router, clients) = (Namespace::new(), CLIENTS.map(|_| Namespace::new()));
        for namespace in clients.iter().chain([&router]) {
            // Addresses work at once, every refusal is sent, and routes stay as they are.
            namespace.sh("cd /proc/sys/net
                echo 0 | tee ipv6/conf/*/accept_dad ipv4/icmp_ratemask ipv6/icmp/ratelimit >/dev/null
                echo 0 | tee ipv?/conf/*/accept_redirects ipv4/conf/*/send_redirects ipv4/conf/*/rp_filter >/dev/null");
        }
        let add_bridge = |host: &Namespace, ip: &str| {
            let ip = cidr(family, ip, 24);
            host.sh(&format!("ip link add br0 up type bridge; ip address add {ip} dev br0"));
        };
        let plug = |host: &Namespace, guest: &Namespace, ip: &str, gateway: &str| {
            let (id, ip, gateway) = (guest.tid, cidr(family, ip, 24), address(family, gateway));
            host.sh(&format!("ip link add v{id} up master br0 type veth peer name eth0 netns {id}"));
            guest.sh(&format!(
                "ip address add {ip} dev eth0; ip link set eth0 up; ip route add default via {gateway}"
            ));
        };

        let [endpoint, pod_1, pod_2, node_1, node_2, outsider_1, outsider_2] = &clients;
        add_bridge(&router, "192.0.2.254");
        plug(&router, outsider_1, OUTSIDER_1, NODE_1);
        plug(&router, outsider_2, "192.0.2.102", NODE_2);
        for (node, ip, bridge) in [(node_1, NODE_1, "10.244.1.1"), (node_2, NODE_2, "10.244.2.1")] {
            plug(&router, node, ip, "192.0.2.254");
            add_bridge(node, bridge);
            node.sh("cd /proc/sys/net
                echo 1 | tee ipv4/ip_forward ipv6/conf/all/forwarding bridge/bridge-nf-call-ip*tables >/dev/null");
        }
        for (node, pods, peer) in [(node_1, "10.244.2.0", NODE_2), (node_2, "10.244.1.0", NODE_1)] {
            node.sh(&format!("ip route add {} via {}", cidr(family, pods, 24), address(family, peer)));
        }
        plug(node_1, endpoint, ENDPOINT_POD, "10.244.1.1");
        plug(node_1, pod_1, "10.244.1.3", "10.244.1.1");
        plug(node_2, pod_2, "10.244.2.2", "10.244.2.1");
        node_1.sh(&format!("bridge link set dev v{} hairpin on", endpoint.tid));

        tell_sources(endpoint, address(family, ENDPOINT_POD));
        tell_sources(node_1, address(family, NODE_1));
        Machines { clients, _router: router }
    }
}

/// Answers connections and datagrams at port 8080 of `ip` with their source address.
fn tell_sources(host: &Namespace, ip: IpAddr) {
    let (tcp, udp) =
        host.run(move || (TcpListener::bind((ip, 8080)).unwrap(), UdpSocket::bind((ip, 8080)).unwrap()));
    std::thread::spawn(move || {
        while let Ok((mut stream, peer)) = tcp.accept() {
            let _ = stream.write_all(peer.ip().to_string().as_bytes());
        }
    });
    std::thread::spawn(move || {
        while let Ok((_, peer)) = udp.recv_from(&mut [0; 8]) {
            let _ = udp.send_to(peer.ip().to_string().as_bytes(), peer);
        }
    });
}

/// A line of the table: one address of a Service of its own.
struct Row {
    /// Makes the Service's name, addresses and ports unique.
    number: u16,
    kind: &'static str,
    target: &'static str,
    endpoint: &'static str,
    internal_policy: &'static str,
    external_policy: &'static str,
    expected: Vec<&'static str>,
}

fn rows() -> Vec<Row> {
    let lines =
        include_str!("reachability.txt").lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    let parse = |(line, number): (&'static str, u16)| {
        let words: Vec<&str> = line.split_whitespace().collect();
        let (&[kind, target, endpoint, internal_policy, external_policy], expected) =
            words.split_first_chunk().unwrap();
        Row { number, kind, target, endpoint, internal_policy, external_policy, expected: expected.to_vec() }
    };
    lines.zip(1..).map(parse).collect()
}

impl Row {
    fn cluster_ip(&self, family: IpFamily) -> IpAddr {
        address(family, &format!("10.96.0.{}", self.number))
    }

    fn destination(&self, family: IpFamily) -> SocketAddr {
        let ip = match self.target {
            "cluster-ip" => self.cluster_ip(family),
            "node-port-1" | "address-of-1" => address(family, NODE_1),
            "node-port-2" | "address-of-2" => address(family, NODE_2),
            _ => address(family, &format!("203.0.113.{}", self.number)),
        };
        SocketAddr::new(ip, self.number + if self.target.starts_with("node-port") { 30000 } else { 1000 })
    }

    /// The Service and its EndpointSlice.
    fn objects(&self, family: IpFamily) -> (Value, Value) {
        let (name, ip) = (format!("row-{}", self.number), self.destination(family).ip().to_string());
        let node_port = if self.kind == "ClusterIP" { 0 } else { 30000 + self.number };
        let spec = json!({"type": self.kind, "ports": ports(1000 + self.number, node_port),
            "internalTrafficPolicy": self.internal_policy, "externalTrafficPolicy": self.external_policy});
        let mut service = service(&name, &self.cluster_ip(family).to_string(), spec);
        match self.target {
            "external-ip" => service["spec"]["externalIPs"] = json!([ip]),
            "cluster-ip" | "node-port-1" | "node-port-2" => {}
            _ => service["status"] = json!({"loadBalancer": {"ingress": [{"ip": ip}]}}),
        }
        if self.target == "restricted" {
            service["spec"]["loadBalancerSourceRanges"] =
                json!([NODE_2, OUTSIDER_1].map(|ip| cidr(family, ip, 32)));
        }

        let slice = match self.endpoint {
            "pod" => slice(&name, &[(&address(family, ENDPOINT_POD).to_string(), "n1")]),
            "host" => slice(&name, &[(&address(family, NODE_1).to_string(), "n1")]),
            _ => slice(&name, &[]),
        };
        (service, slice)
    }
}

/// The client's own address, and the address that the endpoint saw.
type Sources = (IpAddr, String);
type Ask = fn(SocketAddr, Duration) -> io::Result<Sources>;

fn ask_tcp(to: SocketAddr, timeout: Duration) -> io::Result<Sources> {
    let mut stream = TcpStream::connect_timeout(&to, timeout)?;
    stream.set_read_timeout(Some(timeout))?;

    let mut seen = String::new();
    stream.read_to_string(&mut seen)?;
    Ok((stream.local_addr()?.ip(), seen))
}

fn ask_udp(to: SocketAddr, timeout: Duration) -> io::Result<Sources> {
    let socket = UdpSocket::bind(if to.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" })?;
    socket.connect(to)?;
    socket.set_read_timeout(Some(Duration::from_millis(500)))?;

    let (end, mut seen) = (Instant::now() + timeout, [0; 64]);
    while Instant::now() < end {
        // A node's own rules fail the call if they drop or refuse its datagram. A refusal also arrives as an answer.
        if let Err(error) = socket.send(b"?")
            && error.kind() != ErrorKind::PermissionDenied
        {
            return Err(error);
        }
        match socket.recv(&mut seen) {
            Ok(length) => {
                return Ok((socket.local_addr()?.ip(), String::from_utf8_lossy(&seen[..length]).into()));
            }
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            Err(error) => return Err(error),
        }
    }
    Err(ErrorKind::TimedOut.into())
}

/// The table's word for an outcome.
fn describe(family: IpFamily, outcome: io::Result<Sources>) -> String {
    match outcome {
        Ok((own, seen)) if own.to_string() == seen => "own".into(),
        Ok((_, seen)) => {
            let known = MASQUERADES.iter().find(|(_, ip)| address(family, ip).to_string() == seen);
            known.map_or(seen, |(name, _)| (*name).into())
        }
        Err(error) if error.kind() == ErrorKind::ConnectionRefused => "refused".into(),
        Err(error) if error.kind() == ErrorKind::TimedOut => "dropped".into(),
        Err(error) => error.to_string(),
    }
}

fn check_table(family: IpFamily) {
    if !privileged() {
        return;
    }
    let (machines, rows, api) = (Machines::new(family), rows(), Arc::new(FakeApi::default()));
    for (service, slice) in rows.iter().map(|row| row.objects(family)) {
        api.put("services", &service);
        api.put("endpointslices", &slice);
    }
    let [_, _, _, node_1, node_2, _, _] = &machines.clients;
    let _proxies = [Proxy::start(node_1, "n1", &api), Proxy::start(node_2, "n2", &api)];

    let mut differences = String::new();
    for (column, (client, name)) in machines.clients.iter().zip(CLIENTS).enumerate() {
        // A client asks everything at once, so that it waits only once for what is dropped.
        let mut cells = vec![];
        for row in &rows {
            let to = row.destination(family);
            let timeout =
                Duration::from_millis(if row.expected[column] == "dropped" { 1200 } else { 10_000 });
            for (protocol, ask) in [("TCP", ask_tcp as Ask), ("UDP", ask_udp)] {
                cells.push((row, protocol, client.run(move || std::thread::spawn(move || ask(to, timeout)))));
            }
        }

        for (row, protocol, asking) in cells {
            let (seen, expected) = (describe(family, asking.join().unwrap()), row.expected[column]);
            if seen != expected {
                let Row { kind, target, endpoint, internal_policy, external_policy, .. } = row;
                let row = format!("{kind} {target} {endpoint} {internal_policy} {external_policy}");
                writeln!(differences, "{row}, from {name} in {protocol}: {seen} instead of {expected}")
                    .unwrap();
            }
        }
    }
    assert!(differences.is_empty(), "{differences}");
}

#[test]
fn every_client_reaches_every_ipv4_service_as_upstream() {
    check_table(IpFamily::V4);
}

#[test]
fn every_client_reaches_every_ipv6_service_as_upstream() {
    check_table(IpFamily::V6);
}
