//! Netlink sockets and the framing of messages and attributes, for any netlink protocol.
//!
//! The netlink crates are not used because of what they would add to the size of the binary.

use std::io;
use std::net::IpAddr;
use std::os::fd::{AsRawFd, OwnedFd};

use nix::sys::socket::{
    AddressFamily, MsgFlags, NetlinkAddr, SockFlag, SockProtocol, SockType, bind, recv, sendto, socket,
};

const NLM_F_REQUEST: u16 = 0x1;
pub const NLM_F_ACK: u16 = 0x4;
pub const NLM_F_REPLACE: u16 = 0x100;
pub const NLM_F_EXCL: u16 = 0x200;
pub const NLM_F_DUMP: u16 = 0x300;
pub const NLM_F_CREATE: u16 = 0x400;
const NLMSG_ERROR: u16 = 2;
const NLMSG_DONE: u16 = 3;
pub const NLA_F_NESTED: u16 = 0x8000;
const NLA_TYPE_MASK: u16 = 0x3fff;

/// The size of `nlmsghdr`.
const HEADER_BYTES: usize = 16;
pub const DATAGRAM_BYTES_MAX: usize = 64 << 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// Links, addresses, routes.
    Route,
    Netfilter,
    Generic,
    SocketDiagnostics,
}

/// A received message: its type and the bytes after the netlink header.
#[derive(Clone, Copy, Debug)]
pub struct Message<'a> {
    pub kind: u16,
    pub body: &'a [u8],
}

/// Opens a socket that is subscribed to the multicast groups in the bit mask `groups`.
pub fn open_socket(protocol: Protocol, flags: SockFlag, groups: u32) -> io::Result<OwnedFd> {
    let protocol = match protocol {
        Protocol::Route => SockProtocol::NetlinkRoute,
        Protocol::Netfilter => SockProtocol::NetlinkNetFilter,
        Protocol::Generic => SockProtocol::NetlinkGeneric,
        Protocol::SocketDiagnostics => SockProtocol::NetlinkSockDiag,
    };
    let fd = socket(AddressFamily::Netlink, SockType::Raw, flags | SockFlag::SOCK_CLOEXEC, protocol)?;
    bind(fd.as_raw_fd(), &NetlinkAddr::new(0, groups))?;
    Ok(fd)
}

/// A blocking socket for requests, bound to the network namespace of the thread that opened it.
pub struct Socket {
    fd: OwnedFd,
    sequence: u32,
    buffer: Vec<u8>,
}

impl Socket {
    pub fn open(protocol: Protocol) -> io::Result<Socket> {
        let fd = open_socket(protocol, SockFlag::empty(), 0)?;
        Ok(Socket { fd, sequence: 0, buffer: vec![0; DATAGRAM_BYTES_MAX] })
    }

    /// Sends a request and waits for its acknowledgement.
    pub fn request(&mut self, kind: u16, flags: u16, payload: &Payload) -> io::Result<()> {
        self.exchange(kind, flags | NLM_F_ACK, payload.as_bytes(), |_, _| {})
    }

    /// Sends a request and calls `each` with the type and body of every response, up to the acknowledgement or the
    /// end of the dump. `flags` must include [`NLM_F_ACK`] or [`NLM_F_DUMP`].
    pub fn exchange(
        &mut self,
        kind: u16,
        flags: u16,
        body: &[u8],
        mut each: impl FnMut(u16, &[u8]),
    ) -> io::Result<()> {
        self.sequence += 1;
        let request = frame(kind, flags | NLM_F_REQUEST, self.sequence, body);
        sendto(self.fd.as_raw_fd(), &request, &NetlinkAddr::new(0, 0), MsgFlags::empty())?;
        self.receive(&mut each)
    }

    fn receive(&mut self, each: &mut dyn FnMut(u16, &[u8])) -> io::Result<()> {
        loop {
            let length = match recv(self.fd.as_raw_fd(), &mut self.buffer, MsgFlags::empty()) {
                Err(nix::Error::EINTR) => continue,
                result => result?,
            };
            for received in messages(&self.buffer[..length]) {
                let (sequence, message) = received?;
                if sequence != self.sequence {
                    continue;
                }
                match message.kind {
                    NLMSG_DONE => return Ok(()),
                    NLMSG_ERROR => match as_u32(message.body) as i32 {
                        0 => return Ok(()),
                        errno => return Err(io::Error::from_raw_os_error(-errno)),
                    },
                    kind => each(kind, message.body),
                }
            }
        }
    }
}

fn frame(kind: u16, flags: u16, sequence: u32, body: &[u8]) -> Vec<u8> {
    let length = HEADER_BYTES + body.len();
    let mut out: Vec<u8> = Vec::with_capacity(length);
    out.extend((length as u32).to_ne_bytes());
    out.extend(kind.to_ne_bytes());
    out.extend(flags.to_ne_bytes());
    out.extend(sequence.to_ne_bytes());
    out.extend([0; 4]);
    out.extend(body);
    out
}

/// Splits a datagram into messages with their sequence numbers. A truncated message is an error and the last item.
pub fn messages(mut data: &[u8]) -> impl Iterator<Item = io::Result<(u32, Message<'_>)>> {
    std::iter::from_fn(move || {
        let header = data.get(..HEADER_BYTES)?;
        let length = as_u32(header) as usize;
        let Some(body) = data.get(HEADER_BYTES..length) else {
            data = &[];
            return Some(Err(io::Error::new(io::ErrorKind::InvalidData, "truncated netlink message")));
        };
        data = data.get(length.next_multiple_of(4)..).unwrap_or_default();
        let kind = u16::from_ne_bytes([header[4], header[5]]);
        Some(Ok((as_u32(&header[8..]), Message { kind, body })))
    })
}

/// Builds the body of a request: the protocol's fixed header, then attributes.
#[derive(Default)]
pub struct Payload(Vec<u8>);

impl Payload {
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// Appends bytes without an attribute header or padding.
    pub fn raw(&mut self, bytes: &[u8]) {
        self.0.extend_from_slice(bytes);
    }

    pub fn attr(&mut self, kind: u16, value: &[u8]) {
        let len = (4 + value.len()) as u16;
        self.0.extend(len.to_ne_bytes());
        self.0.extend(kind.to_ne_bytes());
        self.0.extend(value);
        self.pad();
    }

    pub fn text(&mut self, kind: u16, value: &str) {
        let mut bytes = value.as_bytes().to_vec();
        bytes.push(0);
        self.attr(kind, &bytes);
    }

    pub fn u32(&mut self, kind: u16, value: u32) {
        self.attr(kind, &value.to_ne_bytes());
    }

    pub fn ip(&mut self, kind: u16, ip: IpAddr) {
        match ip {
            IpAddr::V4(v4) => self.attr(kind, &v4.octets()),
            IpAddr::V6(v6) => self.attr(kind, &v6.octets()),
        }
    }

    pub fn nested(&mut self, kind: u16, fill: impl FnOnce(&mut Payload)) {
        let start = self.0.len();
        self.0.extend([0; 4]);
        fill(self);
        let len = (self.0.len() - start) as u16;
        self.0[start..start + 2].copy_from_slice(&len.to_ne_bytes());
        self.0[start + 2..start + 4].copy_from_slice(&kind.to_ne_bytes());
        self.pad();
    }

    fn pad(&mut self) {
        while !self.0.len().is_multiple_of(4) {
            self.0.push(0);
        }
    }
}

/// Walks the attributes of a message body.
pub fn attrs(mut data: &[u8]) -> impl Iterator<Item = (u16, &[u8])> {
    std::iter::from_fn(move || {
        let len = u16::from_ne_bytes(data.get(..2)?.try_into().ok()?) as usize;
        let kind = u16::from_ne_bytes(data.get(2..4)?.try_into().ok()?) & NLA_TYPE_MASK;
        let value = data.get(4..len)?;
        data = data.get((len + 3) & !3..).unwrap_or(&[]);
        Some((kind, value))
    })
}

pub fn as_u32(v: &[u8]) -> u32 {
    v.get(..4).and_then(|b| b.try_into().ok()).map_or(0, u32::from_ne_bytes)
}

pub fn as_ip(v: &[u8]) -> Option<IpAddr> {
    match v.len() {
        4 => Some(IpAddr::from(<[u8; 4]>::try_from(v).ok()?)),
        16 => Some(IpAddr::from(<[u8; 16]>::try_from(v).ok()?)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn malformed_attributes_are_ignored() {
        for bad in [&[][..], &[1], &[3, 0, 1, 0], &[255, 255, 1, 0, 1], &[0, 0, 0, 0, 0]] {
            assert_eq!(attrs(bad).count(), 0);
        }
    }

    #[test]
    fn a_datagram_is_split_up_to_a_truncated_message() {
        let data = [frame(20, 0, 7, b"abcd"), frame(21, 0, 8, b"efgh")].concat();
        let mut parsed = messages(&data[..data.len() - 1]);
        let (sequence, first) = parsed.next().unwrap().unwrap();
        assert_eq!((sequence, first.kind), (7, 20));
        assert_eq!(first.body, b"abcd");
        assert!(parsed.next().unwrap().is_err());
        assert!(parsed.next().is_none());
    }
}
