//! The bytes of pings, and of the other ICMP messages that matter. Pure.
//!
//! A ping's payload begins with a nonce. A prober adds [`MAGIC`], its node's ID, and any number of hints, each a trend
//! in two bytes and an ID. Hints thus need no port of their own, and pass wherever pings do.

use std::net::IpAddr;

use crate::detector::{HINTS_PER_PING, Heard, Hint, NodeId, Trend};
use crate::gateway::FORWARDING_PORT;

const ECHO_REQUEST_V4: u8 = 8;
const ECHO_REPLY_V4: u8 = 0;
const ECHO_REQUEST_V6: u8 = 128;
const ECHO_REPLY_V6: u8 = 129;
const UNREACHABLE_V4: u8 = 3;
const UNREACHABLE_V6: u8 = 1;
const ICMP_HEADER_BYTES: usize = 8;
const IPV6_HEADER_BYTES: usize = 40;

const MAGIC: &[u8] = b"isopod";
const FAILING: [u8; 2] = [0, 1];
const RECOVERING: [u8; 2] = [0, 2];
const HINT_BYTES: usize = 10;
/// Enough for a ping with the most hints, and its headers.
pub const PACKET_BYTES_MAX: usize = 128 + HINTS_PER_PING * HINT_BYTES;

pub type Nonce = [u8; 16];

/// A ping for `ip`. Without a `sender`, it carries no hints either.
pub fn request(ip: IpAddr, identifier: u16, nonce: Nonce, sender: Option<NodeId>, hints: &[Hint]) -> Vec<u8> {
    let mut packet = vec![0; ICMP_HEADER_BYTES];
    packet[0] = if ip.is_ipv4() { ECHO_REQUEST_V4 } else { ECHO_REQUEST_V6 };
    packet[4..6].copy_from_slice(&identifier.to_be_bytes());
    packet.extend(nonce);

    if let Some(sender) = sender {
        packet.extend(MAGIC);
        packet.extend(sender.0.to_be_bytes());
        for hint in hints {
            packet.extend(if hint.trend == Trend::Failing { FAILING } else { RECOVERING });
            packet.extend(hint.node.0.to_be_bytes());
        }
    }

    // For IPv6, the kernel computes the checksum.
    if ip.is_ipv4() {
        let sum = packet.chunks(2).fold(0u16, |sum, word| {
            let (sum, carry) = sum.overflowing_add(u16::from_be_bytes([word[0], word[1]]));
            sum + u16::from(carry)
        });
        packet[2..4].copy_from_slice(&(!sum).to_be_bytes());
    }
    packet
}

fn after_ipv4_header(packet: &[u8]) -> Option<&[u8]> {
    packet.get(usize::from(packet.first()? & 0x0f) * 4..)
}

/// The payload of an ICMP message, if it has the type `kind`.
fn icmp_payload(packet: &[u8], is_v4: bool, kind: u8) -> Option<&[u8]> {
    // Only IPv4 sockets deliver the IP header.
    let message = if is_v4 { after_ipv4_header(packet)? } else { packet };
    let (header, payload) = message.split_at_checked(ICMP_HEADER_BYTES)?;
    (header[0] == kind).then_some(payload)
}

/// `None` for every other packet, including the ICMP errors that quote a request.
pub fn nonce_of_reply(packet: &[u8], is_v4: bool) -> Option<Nonce> {
    icmp_payload(packet, is_v4, if is_v4 { ECHO_REPLY_V4 } else { ECHO_REPLY_V6 })?.first_chunk().copied()
}

/// What a packet from `source` says, if it is a ping.
pub fn read_request(packet: &[u8], source: IpAddr) -> Option<Heard> {
    let is_v4 = source.is_ipv4();
    let payload = icmp_payload(packet, is_v4, if is_v4 { ECHO_REQUEST_V4 } else { ECHO_REQUEST_V6 })?;
    let ours = payload.get(size_of::<Nonce>()..).and_then(|rest| rest.strip_prefix(MAGIC));
    let Some((sender, hints)) = ours.and_then(<[u8]>::split_first_chunk) else {
        return Some(Heard::Other { source });
    };

    let hints = hints.chunks(HINT_BYTES).take(HINTS_PER_PING).filter_map(read_hint).collect();
    Some(Heard::Prober { sender: NodeId(u64::from_be_bytes(*sender)), hints })
}

fn read_hint(bytes: &[u8]) -> Option<Hint> {
    let (trend, node) = bytes.split_first_chunk()?;
    let trend = match *trend {
        FAILING => Trend::Failing,
        RECOVERING => Trend::Recovering,
        _ => return None,
    };
    Some(Hint { node: NodeId(u64::from_be_bytes(node.try_into().ok()?)), trend })
}

/// The source port of the probe of forwarding that an ICMP error quotes. The probe's own socket reports such an error
/// just like the reset by which flannel answers.
pub fn port_of_rejected(packet: &[u8], is_v4: bool) -> Option<u16> {
    let quoted = icmp_payload(packet, is_v4, if is_v4 { UNREACHABLE_V4 } else { UNREACHABLE_V6 })?;
    let segment = if is_v4 { after_ipv4_header(quoted)? } else { quoted.get(IPV6_HEADER_BYTES..)? };
    let (source, rest) = segment.split_first_chunk()?;
    rest.starts_with(&FORWARDING_PORT.to_be_bytes()).then_some(u16::from_be_bytes(*source))
}

#[cfg(test)]
mod tests {
    use std::net::Ipv6Addr;

    use super::*;

    const SOURCE: IpAddr = IpAddr::V6(Ipv6Addr::LOCALHOST);

    #[test]
    fn requests_errors_and_truncated_packets_are_no_answers() {
        let packet = |kind: u8| [&[0x45; 20][..], &[kind; ICMP_HEADER_BYTES], &[7; 16]].concat();
        let reply = packet(ECHO_REPLY_V4);
        assert_eq!(nonce_of_reply(&reply, true), Some([7; 16]));

        assert!((1..=255).all(|kind| nonce_of_reply(&packet(kind), true).is_none()));
        assert!((0..reply.len()).all(|length| nonce_of_reply(&reply[..length], true).is_none()));
    }

    #[test]
    fn a_ping_with_only_a_nonce_shows_only_its_source() {
        let packet = [&[ECHO_REQUEST_V6; ICMP_HEADER_BYTES][..], &[7; 16]].concat();
        assert_eq!(read_request(&packet, SOURCE), Some(Heard::Other { source: SOURCE }));
    }

    #[test]
    fn hints_that_are_truncated_unknown_or_too_many_are_dropped() {
        let hint = Hint { node: NodeId(2), trend: Trend::Recovering };
        let count = |packet: &[u8]| match read_request(packet, SOURCE) {
            Some(Heard::Prober { sender: NodeId(1), hints }) if hints.iter().all(|read| *read == hint) => {
                hints.len()
            }
            _ => 0,
        };

        let mut packet = request(SOURCE, 0, [7; 16], Some(NodeId(1)), &[hint]);
        assert_eq!(packet[24..], *b"isopod\0\0\0\0\0\0\0\x01\0\x02\0\0\0\0\0\0\0\x02");
        assert_eq!(count(&packet), 1);
        assert!((0..packet.len()).all(|length| count(&packet[..length]) == 0));

        packet[39] = 3;
        assert_eq!(count(&packet), 0);
        assert_eq!(count(&request(SOURCE, 0, [7; 16], Some(NodeId(1)), &[hint; 1000])), HINTS_PER_PING);
    }
}
