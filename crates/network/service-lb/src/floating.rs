//! An address that moves between machines, whose holder serves it with its own sockets.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use netwatch::netlink::{NLM_F_CREATE, NLM_F_REPLACE, Payload, Protocol, Socket};

use crate::neighbours::Neighbours;

/// The loopback interface has this index in every network namespace.
const LOOPBACK: u32 = 1;

/// This machine's hold on such an address, which ends when this is dropped.
pub struct Floating {
    address: IpAddr,
    neighbours: Neighbours,
}

impl Floating {
    /// An address outside all of the machine's subnets is announced on the interfaces of `node_ips`.
    pub fn new(address: IpAddr, node_ips: Vec<IpAddr>) -> Floating {
        Floating { address, neighbours: Neighbours::new(node_ips) }
    }

    /// Takes or keeps the address. The kernel removes it after `lifetime`, so it does not outlast a process that is
    /// killed or hangs.
    pub fn hold(&mut self, lifetime: Duration) -> io::Result<()> {
        let mut message = message(self.address);
        // Never preferred, so that no outgoing connection chooses it as its source.
        let times = [0, lifetime.as_secs() as u32, 0, 0];
        message.attr(libc::IFA_CACHEINFO, &times.map(u32::to_ne_bytes).concat());
        Socket::open(Protocol::Route)?.request(libc::RTM_NEWADDR, NLM_F_CREATE | NLM_F_REPLACE, &message)?;
        self.neighbours.announce(BTreeSet::from([self.address]));
        Ok(())
    }

    /// Removes the address from this machine, if it has it.
    pub fn remove(address: IpAddr) -> io::Result<()> {
        match Socket::open(Protocol::Route)?.request(libc::RTM_DELADDR, 0, &message(address)) {
            Err(error) if error.raw_os_error() == Some(libc::EADDRNOTAVAIL) => Ok(()),
            outcome => outcome,
        }
    }
}

impl Drop for Floating {
    fn drop(&mut self) {
        if let Err(error) = Floating::remove(self.address) {
            tracing::warn!(
                address = %self.address,
                %error,
                "failed to remove the floating IP address from this node; it will expire by itself"
            );
        }
    }
}

fn message(address: IpAddr) -> Payload {
    let (family, prefix) = if address.is_ipv4() { (libc::AF_INET, 32) } else { (libc::AF_INET6, 128) };
    let mut message = Payload::default();
    message.raw(&[family as u8, prefix, libc::IFA_F_NODAD as u8, 0]);
    message.raw(&LOOPBACK.to_ne_bytes());
    message.ip(libc::IFA_LOCAL, address);
    message
}
