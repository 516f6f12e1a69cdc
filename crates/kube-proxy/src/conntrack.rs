//! Deletes stale UDP conntrack entries of services.
//!
//! The kernel cannot see the end of a UDP flow: a client that keeps sending keeps its conntrack entry, and with it
//! the endpoint chosen at the start, or none if there was none. TCP and SCTP recover by themselves.

use std::collections::HashMap;
use std::io;
use std::net::IpAddr;

use netwatch::netlink::{NLA_F_NESTED, NLM_F_ACK, NLM_F_DUMP, Payload, Protocol, Socket, as_ip, attrs};

use crate::model::Family;
use crate::ruleset::UdpService;

const CTNETLINK: u16 = 1 << 8;
const CT_NEW: u16 = CTNETLINK;
const CT_GET: u16 = CTNETLINK | 1;
const CT_DELETE: u16 = CTNETLINK | 2;
const CTA_TUPLE_ORIG: u16 = 1;
const CTA_TUPLE_REPLY: u16 = 2;
const CTA_ID: u16 = 12;
const CTA_ZONE: u16 = 18;
const CTA_TUPLE_IP: u16 = 1;
const CTA_TUPLE_PROTO: u16 = 2;

/// A conntrack entry.
struct Flow {
    destination: (IpAddr, u16),
    answered_by: (IpAddr, u16),
    /// The attributes that identify the entry in a delete request, as received.
    attributes: Payload,
}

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
    let mut conntrack = Conntrack::open()?;
    let stale = conntrack.udp_flows(family, |flow| wanted.is_stale(flow))?;
    for flow in &stale {
        conntrack.delete(family, flow)?;
    }
    Ok(stale.len())
}

struct Conntrack {
    socket: Socket,
}

fn header(family: Family) -> [u8; 4] {
    let family = match family {
        Family::V4 => libc::AF_INET as u8,
        Family::V6 => libc::AF_INET6 as u8,
    };
    [family, 0, 0, 0]
}

impl Conntrack {
    fn open() -> io::Result<Conntrack> {
        Ok(Conntrack { socket: Socket::open(Protocol::Netfilter)? })
    }

    fn udp_flows(&mut self, family: Family, keep: impl Fn(&Flow) -> bool) -> io::Result<Vec<Flow>> {
        let mut out = vec![];
        self.socket.exchange(CT_GET, NLM_F_DUMP, &header(family), |kind, body| {
            if kind == CT_NEW
                && let Some(flow) = body.get(4..).and_then(parse)
                && keep(&flow)
            {
                out.push(flow);
            }
        })?;
        Ok(out)
    }

    fn delete(&mut self, family: Family, flow: &Flow) -> io::Result<()> {
        let mut body = header(family).to_vec();
        body.extend(flow.attributes.as_bytes());
        match self.socket.exchange(CT_DELETE, NLM_F_ACK, &body, |_, _| {}) {
            // The entry has already expired.
            Err(e) if e.raw_os_error() == Some(libc::ENOENT) => Ok(()),
            r => r,
        }
    }
}

/// A UDP flow out of the attributes of a conntrack message.
fn parse(data: &[u8]) -> Option<Flow> {
    let (mut original, mut reply, mut out) = (None, None, Payload::default());
    for (kind, value) in attrs(data) {
        match kind {
            CTA_TUPLE_ORIG => original = Some(tuple(value)?),
            CTA_TUPLE_REPLY => reply = Some(tuple(value)?),
            CTA_ID | CTA_ZONE => {}
            _ => continue,
        }
        if kind != CTA_TUPLE_REPLY {
            let nested = if kind == CTA_TUPLE_ORIG { NLA_F_NESTED } else { 0 };
            out.attr(kind | nested, value);
        }
    }
    Some(Flow { destination: original?.1, answered_by: reply?.0, attributes: out })
}

/// Source and destination of a UDP tuple.
fn tuple(data: &[u8]) -> Option<((IpAddr, u16), (IpAddr, u16))> {
    let (mut src, mut dst, mut ports, mut protocol) = (None, None, [0u16; 2], 0);
    for (kind, value) in attrs(data) {
        for (inner, value) in attrs(value) {
            match (kind, inner) {
                (CTA_TUPLE_IP, 1 | 3) => src = as_ip(value),
                (CTA_TUPLE_IP, 2 | 4) => dst = as_ip(value),
                (CTA_TUPLE_PROTO, 1) => protocol = *value.first()?,
                (CTA_TUPLE_PROTO, 2) => ports[0] = u16::from_be_bytes(value.try_into().ok()?),
                (CTA_TUPLE_PROTO, 3) => ports[1] = u16::from_be_bytes(value.try_into().ok()?),
                _ => {}
            }
        }
    }
    (i32::from(protocol) == libc::IPPROTO_UDP).then_some(((src?, ports[0]), (dst?, ports[1])))
}
