//! Answers ARP requests (IPv4) and neighbour solicitations (IPv6) for addresses that no interface has.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6, UdpSocket as StdSocket};
use std::os::fd::{FromRawFd, IntoRawFd};
use std::time::Duration;

use ipnet::IpNet;
use socket2::{Domain, Protocol, SockAddr, Socket, Type};
use tokio::net::UdpSocket;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::rules::Peer;

const BROADCAST: [u8; 6] = [0xff; 6];
const ARP_REQUEST: u8 = 1;
const ARP_REPLY: u8 = 2;
const SOLICITATION: u8 = 135;
const ADVERTISEMENT: u8 = 136;
const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
/// Some switches and hosts miss the first announcement.
const REPEATED: u32 = 3;
const PAUSE: Duration = Duration::from_secs(1);

/// An interface with the networks that it is in.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Interface {
    index: u32,
    mac: [u8; 6],
    networks: Vec<IpNet>,
}

impl Interface {
    fn is_on_link(&self, address: IpAddr) -> bool {
        self.networks.iter().any(|net| net.contains(&address))
    }
}

/// The interfaces that have a hardware address, by name.
pub fn interfaces() -> io::Result<BTreeMap<String, Interface>> {
    let mut all: BTreeMap<String, Interface> = BTreeMap::new();
    for found in nix::ifaddrs::getifaddrs()? {
        let interface = all.entry(found.interface_name).or_default();
        let Some(address) = found.address else { continue };
        if let Some(link) = address.as_link_addr() {
            interface.index = link.ifindex() as u32;
            interface.mac = link.addr().unwrap_or_default();
            continue;
        }
        let mask = found.netmask;
        let net = match (address.as_sockaddr_in(), address.as_sockaddr_in6()) {
            (Some(ip), _) => {
                let mask = mask.and_then(|m| Some(m.as_sockaddr_in()?.ip()));
                mask.and_then(|mask| IpNet::with_netmask(ip.ip().into(), mask.into()).ok())
            }
            (_, Some(ip)) => {
                let mask = mask.and_then(|m| Some(m.as_sockaddr_in6()?.ip()));
                mask.and_then(|mask| IpNet::with_netmask(ip.ip().into(), mask.into()).ok())
            }
            _ => None,
        };
        interface.networks.extend(net);
    }
    all.retain(|_, interface| interface.mac != [0; 6]);
    Ok(all)
}

/// The next hop to a node with these addresses for packets to `balancer`, if it shares a link with this one. The load
/// balancer's own link is preferred, as reverse path filters expect clients there.
pub fn peer(balancer: IpAddr, addresses: &[IpAddr], all: &BTreeMap<String, Interface>) -> Option<Peer> {
    let of_family = addresses.iter().filter(|address| address.is_ipv4() == balancer.is_ipv4());
    let ways = of_family.flat_map(|address| all.values().map(move |interface| (*address, interface)));
    let (address, interface) = ways
        .filter(|(address, interface)| interface.is_on_link(*address))
        .min_by_key(|(_, interface)| !interface.is_on_link(balancer))?;
    Some(Peer { address, interface: interface.index })
}

/// The responders and the addresses that they answer for.
pub struct Neighbours {
    /// The node's addresses. Their interfaces announce load balancer IPs that are outside all of the node's
    /// subnets.
    node_ips: Vec<IpAddr>,
    /// Responders by interface; dropping the sender stops one.
    answering: BTreeMap<String, (Interface, watch::Sender<BTreeSet<IpAddr>>)>,
    tasks: JoinSet<()>,
    stop: CancellationToken,
}

impl Neighbours {
    pub fn new(node_ips: Vec<IpAddr>) -> Neighbours {
        Neighbours {
            node_ips,
            answering: BTreeMap::new(),
            tasks: JoinSet::new(),
            stop: CancellationToken::new(),
        }
    }

    /// Whether an address is announced on an interface.
    fn leads_to(&self, interface: &Interface, address: IpAddr, all: &BTreeMap<String, Interface>) -> bool {
        let has = |interface: &Interface| interface.is_on_link(address);
        let is_nodes = |net: &IpNet| self.node_ips.contains(&net.addr());
        has(interface) || interface.networks.iter().any(is_nodes) && !all.values().any(has)
    }

    /// The indexes of the interfaces on which an address is announced.
    pub fn indexes(&self, address: IpAddr, all: &BTreeMap<String, Interface>) -> Vec<u32> {
        all.values().filter(|interface| self.leads_to(interface, address, all)).map(|i| i.index).collect()
    }

    /// Answers for these addresses from now on.
    pub fn announce(&mut self, own: BTreeSet<IpAddr>) {
        while self.tasks.try_join_next().is_some() {}
        if own.is_empty() && self.answering.is_empty() {
            return;
        }
        let interfaces = match interfaces() {
            Ok(interfaces) => interfaces,
            Err(error) => {
                tracing::warn!(
                    %error,
                    "failed to list network interfaces; load balancer announcements are not updated"
                );
                return;
            }
        };
        self.answering.retain(|name, (known, _)| interfaces.get(name) == Some(known));
        for (name, interface) in &interfaces {
            let own = own.iter().copied();
            let mine: BTreeSet<IpAddr> =
                own.filter(|ip| self.leads_to(interface, *ip, &interfaces)).collect();
            if mine.is_empty() && !self.answering.contains_key(name) {
                continue;
            }
            let (_, addresses) = self.answering.entry(name.clone()).or_insert_with_key(|name| {
                let (sender, receiver) = watch::channel(BTreeSet::new());
                self.tasks.spawn(answer(name.clone(), interface.clone(), receiver, self.stop.clone()));
                (interface.clone(), sender)
            });
            addresses.send_if_modified(|now| std::mem::replace(now, mine.clone()) != mine);
        }
    }

    pub async fn stop(mut self) {
        self.stop.cancel();
        while self.tasks.join_next().await.is_some() {}
    }
}

async fn answer(
    name: String,
    interface: Interface,
    mut addresses: watch::Receiver<BTreeSet<IpAddr>>,
    stop: CancellationToken,
) {
    let arp = match arp_socket(&interface) {
        Ok(arp) => arp,
        Err(error) => {
            tracing::error!(
                interface = name,
                %error,
                "failed to open an ARP socket; load balancer addresses are not announced on this interface"
            );
            return;
        }
    };
    let mut discovery = Discovery::open(&name, &interface)
        .inspect_err(|error| tracing::warn!(interface = name, %error, "failed to set up IPv6 neighbour discovery; announcing only IPv4 load balancer addresses"))
        .ok();
    let (mut known, mut left): (BTreeSet<IpAddr>, u32) = Default::default();
    let (mut frame, mut message) = ([0; 128], [0; 1500]);
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            changed = addresses.changed() => {
                if changed.is_err() {
                    return;
                }
                let now = addresses.borrow_and_update().clone();
                if let Some(discovery) = &mut discovery {
                    discovery.follow(&name, &now);
                }
                if now.difference(&known).next().is_some() {
                    left = REPEATED;
                }
                known = now;
                tracing::info!(interface = name, addresses = ?known, "announcing addresses");
            }
            () = tokio::time::sleep(if left == REPEATED { Duration::ZERO } else { PAUSE }), if left > 0 => {
                left -= 1;
                for address in &known {
                    match (address, &discovery) {
                        (IpAddr::V4(v4), _) => drop(arp.send(&gratuitous(interface.mac, *v4)).await),
                        (IpAddr::V6(v6), Some(discovery)) => discovery.advertise(*v6, None).await,
                        (IpAddr::V6(_), None) => {}
                    }
                }
            }
            length = received(&arp, &mut frame) => {
                if let Some(reply) = arp_reply(&frame[..length], interface.mac, &known) {
                    let _ = arp.send(&reply).await;
                }
            }
            (target, from) = question(discovery.as_ref(), &mut message) => {
                if let Some(discovery) = discovery.as_ref().filter(|_| known.contains(&IpAddr::V6(target))) {
                    discovery.advertise(target, Some(from)).await;
                }
            }
        }
    }
}

/// The length of the next frame. An interface that is down has none for a while.
async fn received(arp: &UdpSocket, frame: &mut [u8]) -> usize {
    loop {
        match arp.recv(frame).await {
            Ok(length) => return length,
            Err(_) => tokio::time::sleep(PAUSE).await,
        }
    }
}

/// The next solicitation's target and sender.
async fn question(discovery: Option<&Discovery>, message: &mut [u8]) -> (Ipv6Addr, SocketAddr) {
    let Some(discovery) = discovery else { return std::future::pending().await };
    loop {
        match discovery.socket.recv_from(message).await {
            Ok((length, from)) => {
                if let Some(target) = solicited(&message[..length]) {
                    return (target, from);
                }
            }
            Err(_) => tokio::time::sleep(PAUSE).await,
        }
    }
}

/// Wraps the socket as a tokio `UdpSocket`, only to send and receive: it cannot interpret link-layer addresses.
fn asynchronous(socket: Socket) -> io::Result<UdpSocket> {
    socket.set_nonblocking(true)?;
    // SAFETY: the descriptor is open, and nobody else's from here on.
    UdpSocket::from_std(unsafe { StdSocket::from_raw_fd(socket.into_raw_fd()) })
}

fn arp_socket(interface: &Interface) -> io::Result<UdpSocket> {
    let protocol = (libc::ETH_P_ARP as u16).to_be();
    let socket = Socket::new(Domain::PACKET, Type::RAW, Some(Protocol::from(i32::from(protocol))))?;
    // SAFETY: the storage is zeroed and big enough for a `sockaddr_ll`, whose length is returned.
    let ((), address) = unsafe {
        SockAddr::try_init(|storage, length| {
            let link = storage.cast::<libc::sockaddr_ll>();
            (*link).sll_family = libc::AF_PACKET as u16;
            (*link).sll_protocol = protocol;
            (*link).sll_ifindex = interface.index as i32;
            *length = size_of::<libc::sockaddr_ll>() as libc::socklen_t;
            Ok(())
        })?
    };
    socket.bind(&address)?;
    asynchronous(socket)
}

fn arp_frame(to: [u8; 6], operation: u8, mac: [u8; 6], ip: Ipv4Addr, target: ([u8; 6], Ipv4Addr)) -> Vec<u8> {
    let mut frame = Vec::with_capacity(42);
    frame.extend(to);
    frame.extend(mac);
    // ARP, of Ethernet and IPv4 addresses.
    frame.extend([0x08, 0x06, 0, 1, 0x08, 0, 6, 4, 0, operation]);
    frame.extend(mac);
    frame.extend(ip.octets());
    frame.extend(target.0);
    frame.extend(target.1.octets());
    frame
}

/// A gratuitous ARP frame for an address.
fn gratuitous(mac: [u8; 6], ip: Ipv4Addr) -> Vec<u8> {
    arp_frame(BROADCAST, ARP_REQUEST, mac, ip, ([0; 6], ip))
}

/// The answer to a request for one of `own`.
fn arp_reply(frame: &[u8], mac: [u8; 6], own: &BTreeSet<IpAddr>) -> Option<Vec<u8>> {
    let arp = frame.get(14..42)?;
    if frame[12..14] != [0x08, 0x06] || arp[..8] != [0, 1, 0x08, 0, 6, 4, 0, ARP_REQUEST] {
        return None;
    }
    let hardware: [u8; 6] = arp[8..14].try_into().ok()?;
    let address = |at: usize| Some(Ipv4Addr::from(<[u8; 4]>::try_from(&arp[at..at + 4]).ok()?));
    let (sender, target) = (address(14)?, address(24)?);
    let asks = hardware != mac && sender != target && own.contains(&IpAddr::V4(target));
    asks.then(|| arp_frame(hardware, ARP_REPLY, mac, target, (hardware, sender)))
}

/// The address that a neighbour solicitation is for.
fn solicited(message: &[u8]) -> Option<Ipv6Addr> {
    let target: [u8; 16] = message.get(8..24)?.try_into().ok()?;
    (message[0] == SOLICITATION).then(|| target.into())
}

/// The solicited-node multicast group of an address.
fn solicited_node(address: Ipv6Addr) -> Ipv6Addr {
    let [.., a, b, c] = address.octets();
    Ipv6Addr::new(0xff02, 0, 0, 0, 0, 1, 0xff00 | u16::from(a), u16::from(b) << 8 | u16::from(c))
}

/// Neighbour discovery on one interface.
struct Discovery {
    socket: UdpSocket,
    index: u32,
    mac: [u8; 6],
    groups: BTreeSet<Ipv6Addr>,
}

impl Discovery {
    fn open(name: &str, interface: &Interface) -> io::Result<Discovery> {
        let socket = Socket::new(Domain::IPV6, Type::RAW, Some(Protocol::ICMPV6))?;
        socket.bind_device(Some(name.as_bytes()))?;
        // Receivers ignore packets whose hop limit shows that they may have been routed.
        socket.set_unicast_hops_v6(255)?;
        socket.set_multicast_hops_v6(255)?;
        socket.set_multicast_if_v6(interface.index)?;
        let socket = asynchronous(socket)?;
        Ok(Discovery { socket, index: interface.index, mac: interface.mac, groups: BTreeSet::new() })
    }

    /// Listens for solicitations for these addresses.
    fn follow(&mut self, interface: &str, own: &BTreeSet<IpAddr>) {
        let v6 = own
            .iter()
            .filter_map(|ip| if let IpAddr::V6(v6) = ip { Some(solicited_node(*v6)) } else { None });
        let groups: BTreeSet<Ipv6Addr> = v6.collect();
        for group in self.groups.difference(&groups) {
            let _ = self.socket.leave_multicast_v6(group, self.index);
        }
        for group in groups.difference(&self.groups) {
            if let Err(error) = self.socket.join_multicast_v6(group, self.index) {
                tracing::warn!(
                    interface,
                    %group,
                    %error,
                    "failed to join a multicast group; IPv6 neighbour discovery may fail for a load balancer"
                );
            }
        }
        self.groups = groups;
    }

    /// Sends a neighbour advertisement, to one neighbour or to all.
    async fn advertise(&self, address: Ipv6Addr, to: Option<SocketAddr>) {
        const SOLICITED: u8 = 0x40;
        const OVERRIDE: u8 = 0x20;
        // A host performing duplicate address detection has no address yet.
        let asker = to.filter(|to| !to.ip().is_unspecified());
        let flags = if asker.is_some() { SOLICITED | OVERRIDE } else { OVERRIDE };
        // The kernel adds the checksum.
        let mut message = vec![ADVERTISEMENT, 0, 0, 0, flags, 0, 0, 0];
        message.extend(address.octets());
        message.extend([2, 1]);
        message.extend(self.mac);
        let to = asker.unwrap_or_else(|| SocketAddrV6::new(ALL_NODES, 0, 0, self.index).into());
        if let Err(error) = self.socket.send_to(&message, to).await {
            tracing::debug!(%address, %to, %error, "could not advertise a load balancer");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peers_are_reached_without_a_router() {
        let all = BTreeMap::from([(1, "10.0.0.1/24"), (2, "192.0.2.1/24"), (3, "fd00::1/64")].map(
            |(index, net)| {
                (
                    format!("eth{index}"),
                    Interface { index, mac: [2; 6], networks: vec![net.parse().unwrap()] },
                )
            },
        ));
        for (balancer, addresses, want) in [
            ("192.0.2.200", "10.0.0.2 192.0.2.2", Some(("192.0.2.2", 2))),
            ("192.0.2.200", "198.51.100.2 10.0.0.2", Some(("10.0.0.2", 1))),
            ("192.0.2.200", "198.51.100.2 fd00::2", None),
            ("2001:db8::1", "192.0.2.2 fd00::2", Some(("fd00::2", 3))),
        ] {
            let addresses: Vec<IpAddr> = addresses.split(' ').map(|ip| ip.parse().unwrap()).collect();
            let want = want.map(|(address, interface)| Peer { address: address.parse().unwrap(), interface });
            assert_eq!(peer(balancer.parse().unwrap(), &addresses, &all), want, "{addresses:?}");
        }
    }

    #[test]
    fn only_requests_for_own_addresses_are_answered() {
        let (mac, peer) = ([2, 0, 0, 0, 0, 1], [2, 0, 0, 0, 0, 9]);
        let ip = |last: u8| Ipv4Addr::new(192, 0, 2, last);
        let own = BTreeSet::from([IpAddr::V4(ip(200))]);
        let frame_for = |operation, target| arp_frame(BROADCAST, operation, peer, ip(9), ([0; 6], target));
        let reply = arp_reply(&frame_for(ARP_REQUEST, ip(200)), mac, &own).unwrap();
        assert_eq!(reply, arp_frame(peer, ARP_REPLY, mac, ip(200), (peer, ip(9))));
        assert_eq!(arp_reply(&frame_for(ARP_REQUEST, ip(201)), mac, &own), None);
        assert_eq!(arp_reply(&frame_for(ARP_REPLY, ip(200)), mac, &own), None);
        assert_eq!(arp_reply(&gratuitous(peer, ip(200)), mac, &own), None);
        for length in 0..42 {
            assert_eq!(arp_reply(&frame_for(ARP_REQUEST, ip(200))[..length], mac, &own), None);
        }
    }

    #[test]
    fn computes_solicited_node_multicast_groups() {
        let address: Ipv6Addr = "2001:db8::12:3456".parse().unwrap();
        assert_eq!(solicited_node(address).to_string(), "ff02::1:ff12:3456");
        let mut message = vec![SOLICITATION, 0, 0, 0, 0, 0, 0, 0];
        message.extend(address.octets());
        assert_eq!(solicited(&message), Some(address));
        assert_eq!(solicited(&message[..20]), None);
    }
}
