//! ICMP echo to many addresses at once. A pod's kernel answers it, so its application sees no connection.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, UdpSocket};
use std::time::{Duration, Instant};

use nix::sys::socket::{AddressFamily, SockFlag, SockProtocol, SockType, socket};

const ROUNDS: u32 = 6;
const ROUND: Duration = Duration::from_millis(500);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Echo {
    Answered,
    Silent,
    /// This host's firewall did not let the request out.
    Forbidden,
}

pub type Echoes = BTreeMap<IpAddr, Echo>;

/// Pings until the answers are `enough`, for three seconds at most. Needs root, and a descriptor for each address.
pub fn all(addresses: impl Iterator<Item = IpAddr>, enough: impl Fn(&Echoes) -> bool) -> io::Result<Echoes> {
    let mut waiting = addresses.map(|ip| Ok((ip, open(ip)?))).collect::<io::Result<BTreeMap<_, _>>>()?;
    let mut echoes = Echoes::new();

    for _ in 0..ROUNDS {
        echoes.extend(waiting.iter().map(|(ip, socket)| (*ip, send(socket, *ip))));
        let sent_at = Instant::now();
        while sent_at.elapsed() < ROUND {
            std::thread::sleep(POLL_INTERVAL);
            let answered = waiting.iter().filter(|(ip, socket)| has_reply(socket, **ip));
            echoes.extend(answered.map(|(ip, _)| (*ip, Echo::Answered)));
            waiting.retain(|ip, _| echoes[ip] != Echo::Answered);
            if enough(&echoes) {
                return Ok(echoes);
            }
        }
    }
    Ok(echoes)
}

/// A raw socket, which takes the same calls as one for UDP.
fn open(address: IpAddr) -> io::Result<UdpSocket> {
    let (family, protocol) = match address {
        IpAddr::V4(_) => (AddressFamily::Inet, SockProtocol::Icmp),
        IpAddr::V6(_) => (AddressFamily::Inet6, SockProtocol::IcmpV6),
    };
    Ok(socket(family, SockType::Raw, SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK, protocol)?.into())
}

fn send(socket: &UdpSocket, address: IpAddr) -> Echo {
    let type_and_code: u16 = if address.is_ipv4() { 8 << 8 } else { 128 << 8 };
    // Differs from run to run, or firewalls would pass the request as part of an earlier run's connection.
    let identifier = (std::process::id() & 0x7fff) as u16;
    // For IPv6 the kernel replaces it.
    let checksum = !(type_and_code + identifier);
    let request = [type_and_code, checksum, identifier, 0].map(u16::to_be_bytes).concat();

    match socket.connect((address, 0)).and_then(|()| socket.send(&request)) {
        Err(error) if error.kind() == ErrorKind::PermissionDenied => Echo::Forbidden,
        _ => Echo::Silent,
    }
}

fn has_reply(socket: &UdpSocket, address: IpAddr) -> bool {
    let mut packet = [0; 128];
    let Ok((length, sender)) = socket.recv_from(&mut packet) else { return false };

    // Only IPv4 packets arrive with their IP header.
    let (offset, reply_type) =
        if address.is_ipv4() { (usize::from(packet[0] & 0xf) * 4, 0) } else { (0, 129) };
    sender.ip() == address && packet[..length].get(offset) == Some(&reply_type)
}

#[cfg(test)]
mod tests {
    use testkit::netns::{Namespace, privileged};

    use super::*;

    #[test]
    fn answers_are_told_from_drops_rejects_and_the_own_firewall() {
        if !privileged() {
            return;
        }
        let host = Namespace::new();
        host.sh("ip link set lo up");
        host.nft(
            "table ip firewall {
                chain i { type filter hook input priority 0; ip daddr 127.0.0.2 drop; ip daddr 127.0.0.3 reject; }
                chain o { type filter hook output priority 0; ip daddr 127.0.0.4 drop; }
            }"
            .into(),
        );

        let addresses = ["127.0.0.1", "127.0.0.2", "127.0.0.3", "127.0.0.4", "::1"];
        let echoes =
            host.run(move || all(addresses.iter().map(|ip| ip.parse().unwrap()), |_| false).unwrap());
        assert_eq!(
            Vec::from_iter(echoes.into_values()),
            [Echo::Answered, Echo::Silent, Echo::Silent, Echo::Forbidden, Echo::Answered]
        );
    }
}
