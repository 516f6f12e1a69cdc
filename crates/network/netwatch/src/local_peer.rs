//! The state of the other end of a TCP connection within this network namespace.

use std::io;
use std::net::{IpAddr, SocketAddr};

use netlink::{NLM_F_ACK, Protocol, Socket};
use nix::libc::{AF_INET, AF_INET6, IPPROTO_TCP};

const SOCK_DIAG_BY_FAMILY: u16 = 20;
const TCP_FIN_WAIT1: u8 = 4;

/// Asks the kernel about the peer's socket.
pub struct LocalPeer {
    socket: Socket,
    /// The `inet_diag_req_v2` that names it.
    request: Vec<u8>,
}

impl LocalPeer {
    pub fn of(local: SocketAddr, peer: SocketAddr) -> io::Result<LocalPeer> {
        let family = if peer.is_ipv4() { AF_INET } else { AF_INET6 };
        let mut request = vec![family as u8, IPPROTO_TCP as u8, 0, 0];
        // In any state.
        request.extend([0xff; 4]);
        request.extend(peer.port().to_be_bytes());
        request.extend(local.port().to_be_bytes());
        for address in [peer.ip(), local.ip()] {
            match address {
                IpAddr::V4(address) => request.extend(address.octets().into_iter().chain([0; 12])),
                IpAddr::V6(address) => request.extend(address.octets()),
            }
        }
        // On any interface, with any cookie.
        request.extend([0; 4]);
        request.extend([0xff; 8]);

        Ok(LocalPeer { socket: Socket::open(Protocol::SocketDiagnostics)?, request })
    }

    /// Whether the peer has closed its socket while the end of its data has not arrived here. Fails for a peer in
    /// another network namespace.
    pub fn is_closing(&mut self) -> io::Result<bool> {
        let mut state = None;
        self.socket.exchange(SOCK_DIAG_BY_FAMILY, NLM_F_ACK, &self.request, |_, body| {
            state = body.get(1).copied()
        })?;
        Ok(state == Some(TCP_FIN_WAIT1))
    }
}
