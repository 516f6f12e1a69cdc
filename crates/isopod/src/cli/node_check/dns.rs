//! Whether a pod's queries reach the built-in DNS server of its own node.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::{Node, Service};
use kube::ResourceExt;
use node::addons::DNS_PORT;
use node::dns_endpoints;

use super::Finding;

/// A header without a question. The server refuses it at once, whatever its domain and its resolvers are.
const QUERY: [u8; 12] = [0; 12];
const ANSWER_TIMEOUT: Duration = Duration::from_millis(500);
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// How many times in a row the server must answer the host and not the pod before the firewall is blamed.
const LOSSES_MIN: u32 = 3;

pub struct Check {
    service: SocketAddr,
    server: SocketAddr,
    /// Stays in the host's network. It tells a server that is still starting from one behind a firewall.
    host_socket: UdpSocket,
}

impl Check {
    /// Call it in the host's network. `None` unless `service` leads to the built-in server on `node`.
    pub fn prepare(service: &Service, node: &Node) -> io::Result<Option<Check>> {
        let Some((service, server)) = addresses(service, node) else { return Ok(None) };
        Ok(Some(Check { service, server, host_socket: socket_for(server)? }))
    }

    /// Call it in a pod's network. The server and the Service's rules may take `within` to start.
    pub fn run(&self, within: Duration) -> Option<Finding> {
        let answers_pod = |address| socket_for(address).is_ok_and(|socket| answers(&socket, address));
        let started_at = Instant::now();
        let mut losses = 0;

        while !answers_pod(self.service) {
            let is_lost = answers(&self.host_socket, self.server) && !answers_pod(self.server);
            losses = if is_lost { losses + 1 } else { 0 };
            if losses == LOSSES_MIN {
                return Some(Finding::Problem(self.describe_firewall()));
            }
            if !is_lost && started_at.elapsed() >= within {
                return Some(Finding::Unknown(format!(
                    "cluster DNS at {} does not answer yet. If that lasts, see isopod logs",
                    self.service
                )));
            }
            std::thread::sleep(RETRY_DELAY);
        }
        None
    }

    fn describe_firewall(&self) -> String {
        let port = self.server.port();
        let bridge = flannel::BRIDGE;
        let program = if self.server.is_ipv4() { "iptables" } else { "ip6tables" };
        format!(
            "pods cannot resolve names: cluster DNS at {} answers the host, but not a pod. Let the host's firewall \
             accept {port}/udp and {port}/tcp from {bridge}, for example: for p in udp tcp; do {program} -I INPUT -i \
             {bridge} -p $p --dport {port} -j ACCEPT; done",
            self.server
        )
    }
}

/// The Service's address, and that of the node's server behind it.
fn addresses(service: &Service, node: &Node) -> Option<(SocketAddr, SocketAddr)> {
    let spec = service.spec.as_ref()?;
    let is_built_in =
        service.labels().get("app.kubernetes.io/managed-by")? == "isopod" && spec.selector.is_none();
    if !is_built_in || node.labels().get(dns_endpoints::LABEL)? != "true" {
        return None;
    }

    let service_ip: IpAddr = spec.cluster_ip.as_ref()?.parse().ok()?;
    let internal = node.status.as_ref()?.addresses.iter().flatten().filter(|a| a.type_ == "InternalIP");
    let node_ip = internal
        .filter_map(|address| address.address.parse::<IpAddr>().ok())
        .find(|ip| ip.is_ipv4() == service_ip.is_ipv4())?;
    Some(((service_ip, 53).into(), (node_ip, DNS_PORT).into()))
}

fn socket_for(server: SocketAddr) -> io::Result<UdpSocket> {
    let any: IpAddr =
        if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0))?;
    socket.set_read_timeout(Some(ANSWER_TIMEOUT))?;
    Ok(socket)
}

fn answers(socket: &UdpSocket, server: SocketAddr) -> bool {
    socket.connect(server).and_then(|()| socket.send(&QUERY)).and_then(|_| socket.recv(&mut [0; 512])).is_ok()
}

#[cfg(test)]
mod tests {
    use apimachinery::object::typed;
    use serde_json::{Value, json};

    use super::*;

    /// Runs the check against a server that answers if `replies` says so, given whether the host asks.
    fn check_against(replies: fn(bool) -> bool) -> Option<Finding> {
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        socket.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
        let server = socket.local_addr().unwrap();
        let host_socket = socket_for(server).unwrap();
        let host_port = host_socket.local_addr().unwrap().port();

        std::thread::spawn(move || {
            while let Ok((_, client)) = socket.recv_from(&mut [0; 512]) {
                if replies(client.port() == host_port) {
                    socket.send_to(&QUERY, client).unwrap();
                }
            }
        });
        Check { service: server, server, host_socket }.run(Duration::from_secs(2))
    }

    #[test]
    fn the_firewall_is_blamed_only_if_the_host_gets_answers_and_the_pod_does_not() {
        assert_eq!(check_against(|_| true), None);
        std::assert_matches!(check_against(|is_host| is_host), Some(Finding::Problem(_)));
        std::assert_matches!(check_against(|_| false), Some(Finding::Unknown(_)));
    }

    #[test]
    fn dns_that_is_disabled_or_replaced_is_not_checked() {
        let is_checked = |manager: &str, selector: Value, serves: &str| {
            let service = json!({"metadata": {"labels": {"app.kubernetes.io/managed-by": manager}},
                "spec": {"clusterIP": "10.96.0.10", "selector": selector}});
            let node = json!({"metadata": {"labels": {dns_endpoints::LABEL: serves}},
                "status": {"addresses": [{"type": "InternalIP", "address": "192.0.2.1"}]}});
            addresses(&typed(&service).unwrap(), &typed(&node).unwrap()).is_some()
        };
        assert!(is_checked("isopod", Value::Null, "true"));
        assert!(!is_checked("isopod", Value::Null, ""));
        assert!(!is_checked("Helm", Value::Null, "true"));
        assert!(!is_checked("isopod", json!({"k8s-app": "kube-dns"}), "true"));
    }
}
