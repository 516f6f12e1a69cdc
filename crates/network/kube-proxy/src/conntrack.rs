//! Deletes stale UDP conntrack entries of services.
//!
//! The kernel cannot see the end of a UDP flow: a client that keeps sending keeps its conntrack entry, and with it
//! the endpoint chosen at the start, or none if there was none. TCP and SCTP recover by themselves.

use std::collections::{BTreeSet, HashMap};
use std::io;
use std::net::IpAddr;

use ip_family::IpFamily;
use netwatch::conntrack::{Flow, forget_udp};
use netwatch::netlink::{as_ip, nft_sets};

use crate::host::local_ips;
use crate::ruleset::{ALL_PORT_IPS, Frontend, LocalTraffic, NODE_PORTS, SERVICE_IPS, UdpService};
use crate::table::TABLE;

const UDP: u8 = 17;

/// Deletes the entries of the UDP flows to `changed` frontends that `services`, the node's current mappings, do not
/// allow. Returns how many.
pub fn forget_stale(
    family: IpFamily,
    changed: &BTreeSet<Frontend>,
    services: &[UdpService],
    pods: &LocalTraffic,
) -> io::Result<usize> {
    let mut mappings = Mappings { changed, current: HashMap::new(), local_ips: local_ips(), pods };
    for service in services {
        mappings.current.entry(service.frontend).or_default().push(service);
    }
    forget_udp(family == IpFamily::V6, |flow| mappings.is_stale(flow))
}

/// The UDP frontends that the kernel's table translates now. Before the first sync, these are the previous run's,
/// whose Services may have been deleted since.
pub fn frontends_in_kernel(family: IpFamily) -> BTreeSet<Frontend> {
    let mut frontends = BTreeSet::new();
    for map in [SERVICE_IPS, NODE_PORTS, ALL_PORT_IPS] {
        match nft_sets::elements(family == IpFamily::V6, TABLE, map) {
            Ok(elements) => frontends.extend(elements.iter().filter_map(|e| udp_frontend(map, &e.key))),
            Err(error) => tracing::warn!(
                map,
                %error,
                "failed to read the previous rules for Services; UDP flows to deleted Services may go on"
            ),
        }
    }
    frontends
}

/// Decodes a key of one of the maps that lead to endpoints.
fn udp_frontend(map: &str, key: &[u8]) -> Option<Frontend> {
    if map == ALL_PORT_IPS {
        return as_ip(key).map(Frontend::AllPorts);
    }

    let (address, &[UDP, _, _, _, high, low, _, _]) = key.split_last_chunk::<8>()? else { return None };
    let port = u16::from_be_bytes([high, low]);
    Some(as_ip(address).map_or(Frontend::NodePort(port), |ip| Frontend::Address(ip, port)))
}

/// The facts by which a flow is judged.
struct Mappings<'a> {
    changed: &'a BTreeSet<Frontend>,
    /// Several Services can claim one external IP.
    current: HashMap<Frontend, Vec<&'a UdpService>>,
    local_ips: Vec<IpAddr>,
    pods: &'a LocalTraffic,
}

impl Mappings<'_> {
    fn is_stale(&self, flow: &Flow) -> bool {
        // In the order in which the rules look a destination up.
        let (ip, port) = flow.destination;
        let node_port = self.is_local(ip).then_some(Frontend::NodePort(port));
        let frontends = [Some(Frontend::Address(ip, port)), Some(Frontend::AllPorts(ip)), node_port];
        if !frontends.iter().flatten().any(|frontend| self.changed.contains(frontend)) {
            return false;
        }

        match frontends.iter().flatten().find_map(|frontend| self.current.get(frontend)) {
            Some(services) => !services.iter().any(|service| self.allows(service, flow)),
            None => flow.answered_by != flow.destination,
        }
    }

    fn allows(&self, service: &UdpService, flow: &Flow) -> bool {
        if let Frontend::AllPorts(_) = service.frontend {
            return service.endpoints.iter().any(|(ip, _)| flow.answered_by == (*ip, flow.destination.1));
        }

        let is_outsider = !self.is_local(flow.source) && !self.pods.may_include(flow.source);
        let endpoints = service.for_outsiders.as_ref().filter(|_| is_outsider).unwrap_or(&service.endpoints);
        endpoints.contains(&flow.answered_by)
    }

    fn is_local(&self, ip: IpAddr) -> bool {
        ip.is_loopback() || self.local_ips.contains(&ip)
    }
}
