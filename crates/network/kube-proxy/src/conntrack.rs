//! Deletes stale UDP conntrack entries of services.
//!
//! The kernel cannot see the end of a UDP flow: a client that keeps sending keeps its conntrack entry, and with it
//! the endpoint chosen at the start, or none if there was none. TCP and SCTP recover by themselves.

use std::collections::HashMap;
use std::io;
use std::net::IpAddr;

use netwatch::conntrack::{Flow, forget_udp};

use crate::model::Family;
use crate::ruleset::UdpService;

/// The services whose flows are checked.
struct Wanted<'a> {
    by_address: HashMap<(IpAddr, u16), &'a UdpService>,
    by_node_port: HashMap<u16, &'a UdpService>,
    node_ips: &'a [IpAddr],
}

impl Wanted<'_> {
    fn is_stale(&self, flow: &Flow) -> bool {
        if let Some(service) = self.by_address.get(&flow.destination) {
            return !service.endpoints.contains(&flow.answered_by);
        }
        if let Some(service) = self.by_address.get(&(flow.destination.0, 0)) {
            return !service.endpoints.contains(&(flow.answered_by.0, 0));
        }
        let Some(service) = self.by_node_port.get(&flow.destination.1) else { return false };
        // The same port number on another host's address is not a node port.
        let redirected = flow.destination != flow.answered_by;
        let here = self.node_ips.contains(&flow.destination.0) || flow.destination.0.is_loopback();
        (redirected || here) && !service.endpoints.contains(&flow.answered_by)
    }
}

/// Deletes the conntrack entries of UDP flows to `services` whose target is not one of their endpoints. Returns how many.
pub fn forget_stale(family: Family, services: &[UdpService], node_ips: &[IpAddr]) -> io::Result<usize> {
    let mut wanted = Wanted { by_address: HashMap::new(), by_node_port: HashMap::new(), node_ips };
    for service in services {
        match service.ip {
            Some(ip) => wanted.by_address.insert((ip, service.port), service),
            None => wanted.by_node_port.insert(service.port, service),
        };
    }
    forget_udp(family == Family::V6, |flow| wanted.is_stale(flow))
}
