//! The sockets through which a node speaks about addresses that none of its interfaces has.
//!
//! Sending never blocks, and may fail unnoticed like any frame on a link: everything is repeated.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, IoSliceMut};
use std::net::{IpAddr, Ipv6Addr, SocketAddrV6};
use std::num::NonZeroU32;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::time::Duration;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{
    ControlMessageOwned, LinkAddr, MsgFlags, SockaddrIn6, recvfrom, recvmsg, setsockopt, sockopt,
};
use socket2::{Domain, Protocol, SockAddr, Socket, Type};

use crate::frames::{self, BROADCAST, ETHER_TYPE_ARP, Mac, Packet, Question};
use crate::interfaces::{Interface, leading_to};
use crate::message::{self, Kind, Message};

/// IEEE 802 reserves it for local use. No router forwards it, and no pod behind the node's bridge can send it.
const ETHER_TYPE_MESSAGES: u16 = 0x88b5;
const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
/// An NDP packet with a lower hop limit has been routed, and is ignored.
const HOP_LIMIT: u8 = 255;
/// Read from one socket at a time, so that a flood does not hold up the heartbeats.
const FRAMES_MAX: usize = 512;

/// Which addresses belong on which interfaces.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Wiring {
    /// By the interface's index and hardware address.
    addresses: BTreeMap<(u32, Mac), BTreeSet<IpAddr>>,
}

impl Wiring {
    pub fn new(
        addresses: impl IntoIterator<Item = IpAddr>,
        node_ips: &[IpAddr],
        all: &BTreeMap<String, Interface>,
    ) -> Wiring {
        let mut wiring = Wiring::default();
        for address in addresses {
            for interface in leading_to(address, node_ips, all) {
                wiring.addresses.entry((interface.index, Mac(interface.mac))).or_default().insert(address);
            }
        }
        wiring
    }
}

/// What another machine sent about one of the addresses.
pub enum Heard {
    Message(Message),
    Answer(IpAddr, Mac),
    /// With the index of the interface.
    Question(Question, u32),
}

#[derive(Default)]
pub struct Links(BTreeMap<u32, Link>);

impl Links {
    /// Opens and closes sockets. After an error, the other interfaces work.
    pub fn rewire(&mut self, wiring: Wiring) -> io::Result<()> {
        self.0.retain(|index, link| wiring.addresses.contains_key(&(*index, link.mac)));

        let mut outcome = Ok(());
        for ((index, mac), addresses) in wiring.addresses {
            let link = match self.0.entry(index) {
                Entry::Occupied(known) => Ok(known.into_mut()),
                Entry::Vacant(new) => Link::open(index, mac).map(|link| new.insert(link)),
            };
            outcome = outcome.and(link.and_then(|link| link.follow(addresses)));
        }
        outcome
    }

    /// Blocks until a socket or `other` is readable. It may return early.
    pub fn wait(&self, other: Option<BorrowedFd<'_>>, timeout: Option<Duration>) {
        let sockets =
            self.0.values().flat_map(|link| [&link.messages, &link.arp].into_iter().chain(&link.ndp));
        let mut watched: Vec<PollFd<'_>> =
            sockets.map(|socket| PollFd::new(socket.as_fd(), PollFlags::POLLIN)).collect();
        watched.extend(other.map(|other| PollFd::new(other, PollFlags::POLLIN)));

        let milliseconds = timeout.map(|timeout| u16::try_from(timeout.as_millis() + 1).unwrap_or(u16::MAX));
        let _ = poll(&mut watched, PollTimeout::from(milliseconds));
    }

    /// Messages come first: a holder that was stalled learns of its successor before it answers old questions.
    pub fn receive(&mut self) -> Vec<Heard> {
        // A node sends its message before its announcement, so reading in the opposite order misses no such message.
        let mut packets = vec![];
        for link in self.0.values() {
            for packet in link.receive_packets() {
                match packet {
                    Packet::Question(question)
                        if link.addresses.contains(&question.about()) && !self.is_own_question(question) =>
                    {
                        packets.push(Heard::Question(question, link.index));
                    }
                    Packet::Answer(address, mac)
                        if link.addresses.contains(&address) && !self.is_own(mac) =>
                    {
                        packets.push(Heard::Answer(address, mac));
                    }
                    _ => {}
                }
            }
        }

        self.0.values_mut().flat_map(Link::receive_messages).map(Heard::Message).chain(packets).collect()
    }

    /// Two interfaces of this machine may be on one link.
    fn is_own(&self, mac: Mac) -> bool {
        self.0.values().any(|link| link.mac == mac)
    }

    fn is_own_question(&self, question: Question) -> bool {
        matches!(question, Question::Arp { from: (mac, _), .. } if self.is_own(mac))
    }

    pub fn send(&self, messages: &[Message]) {
        for link in self.0.values() {
            let messages: Vec<Message> = messages
                .iter()
                .filter(|message| link.addresses.contains(&message.address))
                .copied()
                .collect();
            for payload in message::encode(&messages) {
                let _ =
                    link.messages.send(&frames::ethernet(BROADCAST, link.mac, ETHER_TYPE_MESSAGES, &payload));
            }
        }
    }

    pub fn probe(&self, address: IpAddr) {
        for link in self.with(address) {
            match address {
                IpAddr::V4(v4) => link.send_arp(BROADCAST, &frames::arp_probe(v4, link.mac)),
                IpAddr::V6(v6) => {
                    link.send_ndp(frames::solicited_node(v6), &frames::solicitation(v6, link.mac))
                }
            }
        }
    }

    pub fn announce(&self, address: IpAddr) {
        for link in self.with(address) {
            match address {
                IpAddr::V4(v4) => link.send_arp(BROADCAST, &frames::arp_announcement(v4, link.mac)),
                IpAddr::V6(v6) => link.send_ndp(ALL_NODES, &frames::advertisement(v6, link.mac, false)),
            }
        }
    }

    pub fn answer(&self, question: Question, interface: u32) {
        if let Some(link) = self.0.get(&interface) {
            link.answer(question, link.mac);
        }
    }

    /// Answers with the hardware address of the holder that has paused.
    pub fn answer_for_holder(&self, question: Question, interface: u32) {
        if let Some(link) = self.0.get(&interface)
            && let Some(holder) = link.paused.get(&question.about())
        {
            link.answer(question, *holder);
        }
    }

    fn with(&self, address: IpAddr) -> impl Iterator<Item = &Link> {
        self.0.values().filter(move |link| link.addresses.contains(&address))
    }
}

struct Link {
    index: u32,
    mac: Mac,
    addresses: BTreeSet<IpAddr>,
    /// The last holder of each address that has paused.
    paused: BTreeMap<IpAddr, Mac>,
    messages: Socket,
    arp: Socket,
    /// Opened for the first IPv6 address, as a kernel may lack IPv6.
    ndp: Option<Socket>,
    groups: BTreeSet<Ipv6Addr>,
}

impl Link {
    fn open(index: u32, mac: Mac) -> io::Result<Link> {
        Ok(Link {
            index,
            mac,
            addresses: BTreeSet::new(),
            paused: BTreeMap::new(),
            messages: packet_socket(index, ETHER_TYPE_MESSAGES)?,
            arp: packet_socket(index, ETHER_TYPE_ARP)?,
            ndp: None,
            groups: BTreeSet::new(),
        })
    }

    /// Listens for questions about these addresses.
    fn follow(&mut self, addresses: BTreeSet<IpAddr>) -> io::Result<()> {
        let group = |address: &IpAddr| match address {
            IpAddr::V4(_) => None,
            IpAddr::V6(v6) => Some(frames::solicited_node(*v6)),
        };
        let groups: BTreeSet<Ipv6Addr> = addresses.iter().filter_map(group).collect();
        self.paused.retain(|address, _| addresses.contains(address));
        self.addresses = addresses;

        if self.ndp.is_none() && !groups.is_empty() {
            self.ndp = Some(ndp_socket(self.index)?);
        }
        let Some(ndp) = &self.ndp else { return Ok(()) };
        for group in &self.groups - &groups {
            let _ = ndp.leave_multicast_v6(&group, self.index);
            self.groups.remove(&group);
        }

        let mut outcome = Ok(());
        for group in &groups - &self.groups {
            let joined = ndp.join_multicast_v6(&group, self.index);
            self.groups.extend(joined.is_ok().then_some(group));
            outcome = outcome.and(joined);
        }
        outcome
    }

    fn receive_messages(&mut self) -> Vec<Message> {
        let mut messages = vec![];
        read_frames(&self.messages, |sender, payload| {
            for message in
                message::decode(payload).filter(|message| self.addresses.contains(&message.address))
            {
                if message.kind == Kind::Paused {
                    self.paused.insert(message.address, sender);
                }
                messages.push(message);
            }
        });
        messages
    }

    fn receive_packets(&self) -> Vec<Packet> {
        let mut packets = vec![];
        read_frames(&self.arp, |_, payload| packets.extend(frames::read_arp(payload)));
        if let Some(ndp) = &self.ndp {
            packets.extend((0..FRAMES_MAX).map_while(|_| read_ndp(ndp).ok()).flatten());
        }
        packets
    }

    fn answer(&self, question: Question, mac: Mac) {
        match question {
            Question::Arp { about, from } => self.send_arp(from.0, &frames::arp_reply(about, mac, from)),
            // A host performing duplicate address detection has no address yet.
            Question::Ndp { about, from } if from.is_unspecified() => {
                self.send_ndp(ALL_NODES, &frames::advertisement(about, mac, false));
            }
            Question::Ndp { about, from } => self.send_ndp(from, &frames::advertisement(about, mac, true)),
        }
    }

    fn send_arp(&self, to: Mac, payload: &[u8]) {
        let _ = self.arp.send(&frames::ethernet(to, self.mac, ETHER_TYPE_ARP, payload));
    }

    fn send_ndp(&self, to: Ipv6Addr, message: &[u8]) {
        if let Some(ndp) = &self.ndp
            && let Err(error) = ndp.send_to(message, &SocketAddrV6::new(to, 0, 0, self.index).into())
        {
            tracing::debug!(%to, %error, "failed to send a neighbour discovery message");
        }
    }
}

/// Passes the sender and the payload of each waiting frame to `each`.
fn read_frames(socket: &Socket, mut each: impl FnMut(Mac, &[u8])) {
    let mut frame = [0; 1514];
    for _ in 0..FRAMES_MAX {
        let Ok((length, from)) = recvfrom::<LinkAddr>(socket.as_raw_fd(), &mut frame) else { return };

        // These are frames of another VLAN, or those that only a promiscuous interface gets.
        let is_for_others = from.is_some_and(|from| from.pkttype() == libc::PACKET_OTHERHOST);
        if let Some((sender, payload)) = frames::read_ethernet(&frame[..length]).filter(|_| !is_for_others) {
            each(sender, payload);
        }
    }
}

fn read_ndp(socket: &Socket) -> nix::Result<Option<Packet>> {
    let mut message = [0; 256];
    let mut buffers = [IoSliceMut::new(&mut message)];
    let mut control = nix::cmsg_space!(libc::c_int);
    let received =
        recvmsg::<SockaddrIn6>(socket.as_raw_fd(), &mut buffers, Some(&mut control), MsgFlags::empty())?;

    let is_from_link =
        received.cmsgs()?.any(|control| control == ControlMessageOwned::Ipv6HopLimit(HOP_LIMIT.into()));
    let length = received.bytes;
    let from = received.address.filter(|_| is_from_link);
    Ok(from.and_then(|from| frames::read_ndp(&message[..length], from.ip())))
}

fn packet_socket(index: u32, ether_type: u16) -> io::Result<Socket> {
    // Without a protocol, it receives nothing from other interfaces before it is bound.
    let socket = Socket::new(Domain::PACKET, Type::RAW.nonblocking(), None)?;
    // SAFETY: the storage is zeroed and big enough for a `sockaddr_ll`, whose length is returned.
    let ((), address) = unsafe {
        SockAddr::try_init(|storage, length| {
            let link = storage.cast::<libc::sockaddr_ll>();
            (*link).sll_family = libc::AF_PACKET as u16;
            (*link).sll_protocol = ether_type.to_be();
            (*link).sll_ifindex = index as i32;
            *length = size_of::<libc::sockaddr_ll>() as libc::socklen_t;
            Ok(())
        })?
    };
    socket.bind(&address)?;
    Ok(socket)
}

fn ndp_socket(index: u32) -> io::Result<Socket> {
    let socket = Socket::new(Domain::IPV6, Type::RAW.nonblocking(), Some(Protocol::ICMPV6))?;
    socket.bind_device_by_index_v6(NonZeroU32::new(index))?;
    socket.set_unicast_hops_v6(HOP_LIMIT.into())?;
    socket.set_multicast_hops_v6(HOP_LIMIT.into())?;
    socket.set_multicast_if_v6(index)?;
    socket.set_multicast_loop_v6(false)?;
    setsockopt(&socket, sockopt::Ipv6RecvHopLimit, &true)?;
    Ok(socket)
}
