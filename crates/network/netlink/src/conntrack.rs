//! Deletes UDP conntrack entries. The kernel cannot see the end of a UDP flow, so a client that keeps sending keeps the
//! target that its first packet got.

use std::io;
use std::net::IpAddr;

use crate::socket::{NLA_F_NESTED, NLM_F_ACK, NLM_F_DUMP, Payload, Protocol, Socket, as_ip, attrs};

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
pub struct Flow {
    pub source: IpAddr,
    pub destination: (IpAddr, u16),
    pub answered_by: (IpAddr, u16),
    /// The attributes that identify the entry in a delete request, as received.
    attributes: Payload,
}

/// Deletes the stale UDP flows of one IP family. Returns how many, or the last error after all have been tried.
pub fn forget_udp(ipv6: bool, is_stale: impl Fn(&Flow) -> bool) -> io::Result<usize> {
    let header = [if ipv6 { libc::AF_INET6 } else { libc::AF_INET } as u8, 0, 0, 0];
    let (mut socket, mut stale) = (Socket::open(Protocol::Netfilter)?, Vec::new());
    socket.exchange(CT_GET, NLM_F_DUMP, &header, |kind, body| {
        if kind == CT_NEW {
            stale.extend(body.get(4..).and_then(parse).filter(&is_stale));
        }
    })?;

    let mut outcome = Ok(stale.len());
    for flow in &stale {
        let body = [&header[..], flow.attributes.as_bytes()].concat();
        match socket.exchange(CT_DELETE, NLM_F_ACK, &body, |_, _| {}) {
            // An entry that is not found has expired meanwhile.
            Err(error) if error.raw_os_error() != Some(libc::ENOENT) => outcome = Err(error),
            _ => {}
        }
    }
    outcome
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
    let ((source, _), destination) = original?;
    Some(Flow { source, destination, answered_by: reply?.0, attributes: out })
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
