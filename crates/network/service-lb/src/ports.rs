//! The nodes' ports that load balancers hold, and those that they must not get.
//!
//! A service's ports are recorded in its status, which its owner cannot write. So a port that is added to a service counts
//! as new, and one that it has stays with it.

use std::collections::{BTreeSet, HashMap};
use std::net::{IpAddr, Ipv6Addr};

use ip_family::IpFamily;
use k8s_openapi::api::core::v1::{LoadBalancerIngress, Service};
use tokio::sync::watch;

use crate::conditions::Conditions;
use crate::service::families;

/// Another Ingress controller may take them from whatever listens there, unless the built-in one serves sites.
const WEB: [i32; 2] = [80, 443];

/// Protocol and number.
pub type Port = (String, i32);
/// A port of the nodes' addresses of one IP family, such as `(V4, ("TCP", 80))`.
pub type FamilyPort = (IpFamily, Port);

/// The ports of the nodes that no load balancer gets anew.
#[derive(Clone, Debug, Default)]
pub struct Protected {
    /// Protocol, number, and what it is for.
    pub ports: Vec<(&'static str, u16, &'static str)>,
    /// Also those that programs on this machine listen on.
    pub listening: bool,
    /// Whether the built-in Ingress serves sites on ports 80 and 443.
    pub serves_sites: Option<watch::Receiver<bool>>,
    /// The administrator's exceptions.
    pub allowed: Vec<u16>,
}

impl Protected {
    /// The ports with their owners, including the node ports of `services`. Reads this machine's sockets.
    pub fn owners(&self, services: impl Iterator<Item = Service>) -> HashMap<FamilyPort, String> {
        let mut owners = HashMap::new();
        let mut reserve = |families: &[IpFamily], protocol: &str, number: i32, owner: &str| {
            for family in families {
                owners.insert((*family, (protocol.to_owned(), number)), owner.to_owned());
            }
        };

        for file in ["tcp", "tcp6", "udp", "udp6"].into_iter().filter(|_| self.listening) {
            let table = std::fs::read_to_string(format!("/proc/thread-self/net/{file}")).unwrap_or_default();
            let protocol = file[..3].to_ascii_uppercase();
            for (address, port) in listening(&table).filter(|(_, port)| !WEB.contains(port)) {
                // A socket at `::` usually takes IPv4 too, and the table does not tell.
                let families = if address == Ipv6Addr::UNSPECIFIED {
                    &IpFamily::ALL[..]
                } else {
                    &[IpFamily::of(address)]
                };
                reserve(families, &protocol, port, "a program that listens on it");
            }
        }
        for service in services {
            for port in service.spec.iter().flat_map(|spec| spec.ports.iter().flatten()) {
                // A service may have the same number as its port and its node port.
                let Some(number) = port.node_port.filter(|number| *number != port.port) else { continue };
                let protocol = port.protocol.as_deref().unwrap_or("TCP");
                reserve(&families(&service), protocol, number, "a service as its node port");
            }
        }
        for (protocol, port, owner) in &self.ports {
            reserve(&IpFamily::ALL, protocol, i32::from(*port), owner);
        }
        if self.serves_sites.as_ref().is_some_and(|serves| *serves.borrow()) {
            for port in WEB {
                reserve(&IpFamily::ALL, "TCP", port, "the sites of the built-in Ingress");
            }
        }

        owners.retain(|(_, (_, port)), _| !self.allowed.iter().any(|allowed| i32::from(*allowed) == *port));
        owners
    }
}

/// The addresses and ports in a socket table of `/proc/net` that accept clients, except on loopback.
fn listening(table: &str) -> impl Iterator<Item = (IpAddr, i32)> {
    table.lines().skip(1).filter_map(|line| {
        let mut columns = line.split_whitespace().skip(1);
        let ((address, port), remote) = (columns.next()?.split_once(':')?, columns.next()?);
        let words =
            (0..address.len() / 8).map(|i| u32::from_str_radix(address.get(8 * i..8 * i + 8)?, 16).ok());
        let bytes: Vec<u8> = words.flatten().flat_map(u32::to_ne_bytes).collect();
        let address: IpAddr = match <[u8; 4]>::try_from(&bytes[..]) {
            Ok(v4) => v4.into(),
            Err(_) => IpAddr::from(<[u8; 16]>::try_from(bytes).ok()?).to_canonical(),
        };
        let is_open = remote.ends_with(":0000") && !address.is_loopback();
        is_open.then_some((address, i32::from_str_radix(port, 16).ok()?))
    })
}

pub fn wanted(service: &Service) -> BTreeSet<Port> {
    let ports = service.spec.iter().flat_map(|spec| spec.ports.iter().flatten());
    ports.map(|p| (p.protocol.clone().unwrap_or_else(|| "TCP".into()), p.port)).collect()
}

/// The service's ports in each of its IP families.
pub fn wanted_on_nodes(service: &Service) -> BTreeSet<FamilyPort> {
    let ports = wanted(service);
    families(service)
        .into_iter()
        .flat_map(|family| ports.iter().map(move |port| (family, port.clone())))
        .collect()
}

fn ingress(service: &Service) -> impl Iterator<Item = &LoadBalancerIngress> {
    let balancer = service.status.as_ref().and_then(|status| status.load_balancer.as_ref());
    balancer.into_iter().flat_map(|balancer| balancer.ingress.iter().flatten())
}

/// The ports that are listed with the service's addresses. kube-proxy serves no others.
pub fn published(service: &Service) -> BTreeSet<Port> {
    ingress(service).flat_map(|i| i.ports.iter().flatten()).map(|p| (p.protocol.clone(), p.port)).collect()
}

/// The record of the ports and IP families that the service wants, such as `53/TCP, 53/UDP, IPv4`.
pub fn record(service: &Service) -> String {
    let ports = wanted(service).into_iter().map(|(protocol, number)| format!("{number}/{protocol}"));
    ports.chain(families(service).iter().map(IpFamily::to_string)).collect::<Vec<_>>().join(", ")
}

/// The ports that the service wants and already has.
pub fn held(service: &Service) -> BTreeSet<FamilyPort> {
    let mut held = wanted_on_nodes(service);
    match Conditions::of(service).ports {
        Some(record) => {
            let items: BTreeSet<&str> = record.split(", ").collect();
            // A record without families holds its ports in both.
            let has_families = IpFamily::ALL.iter().any(|family| items.contains(family.name()));
            held.retain(|(family, (protocol, number))| {
                items.contains(&*format!("{number}/{protocol}"))
                    && (!has_families || items.contains(family.name()))
            });
        }
        // A stored status may have only addresses, and no ports.
        None if ingress(service).next().is_some() && published(service).is_empty() => {}
        None => held.clear(),
    }
    held
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, UdpSocket};

    use serde_json::json;

    use super::*;

    #[test]
    fn ports_in_use_on_the_node_are_protected_unless_allowed() {
        let sockets = ["0.0.0.0:0", "127.0.0.1:0", "0.0.0.0:0"].map(|at| TcpListener::bind(at).unwrap());
        let [open, loopback, allowed] = sockets.each_ref().map(|s| s.local_addr().unwrap().port());
        let udp = UdpSocket::bind("0.0.0.0:0").unwrap();
        let protected = Protected {
            ports: vec![("SCTP", 9, "a test")],
            listening: true,
            serves_sites: None,
            allowed: vec![allowed],
        };
        let ports = json!([{"port": 80, "nodePort": 30080}, {"port": 30081, "nodePort": 30081}]);
        let service = serde_json::from_value(json!({"spec": {"ports": ports}})).unwrap();
        let owners = protected.owners([service].into_iter());
        for (protocol, port, want) in [
            ("TCP", open, true),
            ("TCP", loopback, false),
            ("TCP", allowed, false),
            ("UDP", udp.local_addr().unwrap().port(), true),
            ("SCTP", 9, true),
            ("TCP", 30080, true),
            ("TCP", 30081, false),
        ] {
            let is_protected = owners.contains_key(&(IpFamily::V4, (protocol.to_owned(), port.into())));
            assert_eq!(is_protected, want, "{port}/{protocol}");
        }
        assert!(!owners.contains_key(&(IpFamily::V6, ("TCP".to_owned(), open.into()))));
    }

    #[test]
    fn the_web_ports_are_protected_while_sites_are_served_unless_allowed() {
        for (serves, allowed, want) in
            [(false, vec![], vec![]), (true, vec![], vec![80, 443]), (true, vec![80], vec![443])]
        {
            let protected =
                Protected { serves_sites: Some(watch::channel(serves).1), allowed, ..Protected::default() };
            let mut ports: Vec<i32> =
                protected.owners(std::iter::empty()).into_keys().map(|(_, (_, port))| port).collect();
            ports.sort();
            ports.dedup();
            assert_eq!(ports, want);
        }
    }
}
