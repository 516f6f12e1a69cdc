//! A small synchronous rtnetlink client: just the links, addresses, routes and neighbours Flannel needs.
//!
//! Synchronous because a CNI plugin is a process that lives for a few milliseconds and enters other network
//! namespaces on threads; an async connection task would cost more than all the requests it carries. A request is
//! one `send` and one `recv`.

mod shaping;
mod vlan;
mod wireguard;

pub use wireguard::{Key, Wireguard, WireguardPeer};

use std::io;
use std::net::IpAddr;
use std::os::fd::{AsRawFd, BorrowedFd};

use ipnet::IpNet;

use crate::socket::{
    NLA_F_NESTED, NLM_F_ACK, NLM_F_CREATE, NLM_F_DUMP, NLM_F_EXCL, NLM_F_REPLACE, Payload, Protocol, Socket,
    as_ip, as_u32, attrs,
};

pub const RTM_NEWLINK: u16 = 16;
pub const RTM_DELLINK: u16 = 17;
const RTM_GETLINK: u16 = 18;
const RTM_SETLINK: u16 = 19;
pub const RTM_NEWADDR: u16 = 20;
pub const RTM_DELADDR: u16 = 21;
const RTM_GETADDR: u16 = 22;
pub const RTM_NEWROUTE: u16 = 24;
pub const RTM_DELROUTE: u16 = 25;
const RTM_GETROUTE: u16 = 26;
pub const RTM_NEWNEIGH: u16 = 28;
pub const RTM_DELNEIGH: u16 = 29;
const RTM_GETNEIGH: u16 = 30;

const IFLA_ADDRESS: u16 = 1;
const IFLA_IFNAME: u16 = 3;
const IFLA_MTU: u16 = 4;
const IFLA_MASTER: u16 = 10;
const IFLA_PROTINFO: u16 = 12;
const IFLA_OPERSTATE: u16 = 16;
const IFLA_LINKINFO: u16 = 18;
const IFLA_NET_NS_FD: u16 = 28;
const IFLA_INFO_KIND: u16 = 1;
const IFLA_INFO_DATA: u16 = 2;
const IFLA_BRPORT_MODE: u16 = 4;
const IFLA_BRPORT_ISOLATED: u16 = 33;
const VETH_INFO_PEER: u16 = 1;
const IFLA_VXLAN_ID: u16 = 1;
const IFLA_VXLAN_LINK: u16 = 3;
const IFLA_VXLAN_LOCAL: u16 = 4;
const IFLA_VXLAN_LEARNING: u16 = 7;
const IFLA_VXLAN_PORT: u16 = 15;
const IFLA_VXLAN_LOCAL6: u16 = 17;
const IFLA_VXLAN_GBP: u16 = 23;

const IFA_ADDRESS: u16 = 1;
const IFA_LOCAL: u16 = 2;
const IFA_FLAGS: u16 = 8;
const IFA_F_NODAD: u32 = 0x2;

const RTA_DST: u16 = 1;
const RTA_OIF: u16 = 4;
const RTA_GATEWAY: u16 = 5;
const RTA_PRIORITY: u16 = 6;
const RTA_PREFSRC: u16 = 7;
const RTA_TABLE: u16 = 15;
const RTNH_F_ONLINK: u32 = 4;
const RT_TABLE_MAIN: u32 = 254;

const NDA_DST: u16 = 1;
const NDA_LLADDR: u16 = 2;
const NDA_PORT: u16 = 6;
const NDA_VNI: u16 = 7;
const NDA_IFINDEX: u16 = 8;
const NUD_PERMANENT: u16 = 0x80;
const NTF_SELF: u8 = 0x02;
const RTN_UNICAST: u8 = 1;

const IFF_UP: u32 = 1;
const IFF_PROMISC: u32 = 0x100;
const AF_BRIDGE: u8 = libc::AF_BRIDGE as u8;

/// A hardware address.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct Mac(pub [u8; 6]);

impl Mac {
    pub fn random() -> Mac {
        use std::hash::{BuildHasher, Hasher, RandomState};
        let [a, b, c, d, e, ..] = RandomState::new().build_hasher().finish().to_ne_bytes();
        // Locally administered, unicast.
        Mac([0x02, a, b, c, d, e])
    }

    /// A stable MAC address for `ip`: `0a:58` and its last four bytes, so that a reused IP never hits a stale
    /// neighbour entry.
    pub fn from_ip(ip: IpAddr) -> Mac {
        let tail: [u8; 4] = match ip {
            IpAddr::V4(v4) => v4.octets(),
            IpAddr::V6(v6) => {
                let o = v6.octets();
                [o[12], o[13], o[14], o[15]]
            }
        };
        Mac([0x0a, 0x58, tail[0], tail[1], tail[2], tail[3]])
    }
}

impl std::fmt::Display for Mac {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let [a, b, c, d, e, g] = self.0;
        write!(f, "{a:02x}:{b:02x}:{c:02x}:{d:02x}:{e:02x}:{g:02x}")
    }
}

impl std::fmt::Debug for Mac {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        std::fmt::Display::fmt(self, f)
    }
}

#[derive(Debug, thiserror::Error)]
#[error("address {address}: invalid MAC address")]
pub struct InvalidMac {
    address: String,
}

impl std::str::FromStr for Mac {
    type Err = InvalidMac;
    fn from_str(s: &str) -> Result<Mac, InvalidMac> {
        let invalid = || InvalidMac { address: s.to_owned() };
        let mut out = [0; 6];
        let mut parts = s.split([':', '-']);
        for byte in &mut out {
            let part = parts.next().ok_or_else(invalid)?;
            *byte = u8::from_str_radix(part, 16).map_err(|_| invalid())?;
        }
        match parts.next() {
            None => Ok(Mac(out)),
            Some(_) => Err(invalid()),
        }
    }
}

/// The attributes of a link.
#[derive(Clone, Debug, Default)]
pub struct Link {
    pub index: u32,
    pub name: String,
    pub kind: String,
    pub mac: Option<Mac>,
    pub mtu: u32,
    pub master: Option<u32>,
    pub up: bool,
    pub running: bool,
    pub vxlan: Option<Vxlan>,
}

/// The parameters that decide whether an existing VXLAN device can be reused.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Vxlan {
    pub vni: u32,
    pub port: u16,
    pub local: Option<IpAddr>,
    pub device: u32,
    pub learning: bool,
    pub gbp: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Route {
    pub dst: IpNet,
    pub gateway: Option<IpAddr>,
    pub device: u32,
    pub onlink: bool,
    pub src: Option<IpAddr>,
    pub scope: u8,
    pub metric: u32,
}

impl Route {
    pub fn via(dst: IpNet, gateway: IpAddr, device: u32) -> Route {
        Route { dst, gateway: Some(gateway), device, onlink: false, src: None, scope: 0, metric: 0 }
    }

    pub fn on_device(dst: IpNet, device: u32) -> Route {
        Route { dst, gateway: None, device, onlink: false, src: None, scope: libc::RT_SCOPE_LINK, metric: 0 }
    }
}

/// A table of a device's neighbours.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Entries {
    /// The forwarding database, which maps MAC addresses to tunnel endpoints.
    Forwarding,
    Ipv4,
    Ipv6,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Neighbour {
    pub device: u32,
    pub mac: Mac,
    pub ip: IpAddr,
}

/// A neighbour or forwarding entry as the kernel reports it, which may be unresolved.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReportedNeighbour {
    pub device: u32,
    pub is_forwarding: bool,
    pub mac: Option<Mac>,
    pub ip: Option<IpAddr>,
    /// Whether the entry is permanent, and uses its device's own port, VNI and interface.
    pub is_plain: bool,
}

impl ReportedNeighbour {
    /// The entry, if [`Netlink::set_neighbour`] or [`Netlink::set_fdb`] could have made it.
    pub fn plain(&self) -> Option<Neighbour> {
        self.is_plain.then_some(Neighbour { device: self.device, mac: self.mac?, ip: self.ip? })
    }
}

/// A payload that starts with an `ifinfomsg`.
fn link_message(family: u8, index: u32, flags: u32, change: u32) -> Payload {
    let mut m = Payload::default();
    m.raw(&[family, 0, 0, 0]);
    for value in [index, flags, change] {
        m.raw(&value.to_ne_bytes());
    }
    m
}

fn family(ip: IpAddr) -> u8 {
    match ip {
        IpAddr::V4(_) => libc::AF_INET as u8,
        IpAddr::V6(_) => libc::AF_INET6 as u8,
    }
}

fn as_text(v: &[u8]) -> String {
    String::from_utf8_lossy(v.split(|b| *b == 0).next().unwrap_or_default()).into_owned()
}

fn as_mac(v: &[u8]) -> Option<Mac> {
    v.try_into().ok().map(Mac)
}

/// One rtnetlink socket, bound to the network namespace of the thread that opened it.
pub struct Netlink {
    socket: Socket,
}

impl Netlink {
    pub fn open() -> io::Result<Netlink> {
        Ok(Netlink { socket: Socket::open(Protocol::Route)? })
    }

    pub fn link(&mut self, name: &str) -> io::Result<Option<Link>> {
        let mut m = link_message(0, 0, 0, 0);
        m.text(IFLA_IFNAME, name);
        self.one_link(m)
    }

    pub fn link_at(&mut self, index: u32) -> io::Result<Option<Link>> {
        self.one_link(link_message(0, index, 0, 0))
    }

    fn one_link(&mut self, m: Payload) -> io::Result<Option<Link>> {
        let mut found = None;
        match self.socket.exchange(RTM_GETLINK, NLM_F_ACK, m.as_bytes(), |kind, body| {
            if kind == RTM_NEWLINK {
                found = Some(parse_link(body));
            }
        }) {
            Ok(()) => Ok(found),
            Err(e) if matches!(e.raw_os_error(), Some(libc::ENODEV | libc::ENOENT)) => Ok(None),
            Err(e) => Err(e),
        }
    }

    pub fn links(&mut self) -> io::Result<Vec<Link>> {
        let mut out = vec![];
        self.socket.exchange(
            RTM_GETLINK,
            NLM_F_DUMP,
            link_message(0, 0, 0, 0).as_bytes(),
            |kind, body| {
                if kind == RTM_NEWLINK {
                    out.push(parse_link(body));
                }
            },
        )?;
        Ok(out)
    }

    pub fn create_bridge(&mut self, name: &str, mtu: u32, mac: Option<Mac>) -> io::Result<()> {
        let mut m = link_message(0, 0, IFF_UP, IFF_UP);
        m.text(IFLA_IFNAME, name);
        if mtu > 0 {
            m.u32(IFLA_MTU, mtu);
        }
        if let Some(mac) = mac {
            m.attr(IFLA_ADDRESS, &mac.0);
        }
        m.nested(IFLA_LINKINFO, |m| m.text(IFLA_INFO_KIND, "bridge"));
        self.socket.request(RTM_NEWLINK, NLM_F_CREATE | NLM_F_EXCL, &m)
    }

    /// Creates a veth pair in one request: `host` here (up, port of `master`), `peer` directly in the namespace of
    /// `netns`, still down.
    pub fn create_veth(
        &mut self,
        host: &str,
        master: Option<u32>,
        mtu: u32,
        peer: &str,
        peer_mac: Option<Mac>,
        netns: BorrowedFd<'_>,
    ) -> io::Result<()> {
        let mut m = link_message(0, 0, IFF_UP, IFF_UP);
        m.text(IFLA_IFNAME, host);
        if mtu > 0 {
            m.u32(IFLA_MTU, mtu);
        }
        if let Some(master) = master {
            m.u32(IFLA_MASTER, master);
        }
        m.nested(IFLA_LINKINFO, |m| {
            m.text(IFLA_INFO_KIND, "veth");
            m.nested(IFLA_INFO_DATA, |m| {
                m.nested(VETH_INFO_PEER, |m| {
                    m.raw(link_message(0, 0, 0, 0).as_bytes());
                    m.text(IFLA_IFNAME, peer);
                    if mtu > 0 {
                        m.u32(IFLA_MTU, mtu);
                    }
                    if let Some(mac) = peer_mac {
                        m.attr(IFLA_ADDRESS, &mac.0);
                    }
                    m.u32(IFLA_NET_NS_FD, netns.as_raw_fd() as u32);
                });
            });
        });
        self.socket.request(RTM_NEWLINK, NLM_F_CREATE | NLM_F_EXCL, &m)
    }

    pub fn create_vxlan(&mut self, name: &str, mac: Option<Mac>, vxlan: &Vxlan) -> io::Result<()> {
        let mut m = link_message(0, 0, IFF_UP, IFF_UP);
        m.text(IFLA_IFNAME, name);
        if let Some(mac) = mac {
            m.attr(IFLA_ADDRESS, &mac.0);
        }
        m.nested(IFLA_LINKINFO, |m| {
            m.text(IFLA_INFO_KIND, "vxlan");
            m.nested(IFLA_INFO_DATA, |m| {
                m.u32(IFLA_VXLAN_ID, vxlan.vni);
                m.attr(IFLA_VXLAN_PORT, &vxlan.port.to_be_bytes());
                m.attr(IFLA_VXLAN_LEARNING, &[vxlan.learning.into()]);
                if vxlan.device != 0 {
                    m.u32(IFLA_VXLAN_LINK, vxlan.device);
                }
                if let Some(local) = vxlan.local {
                    m.ip(if local.is_ipv4() { IFLA_VXLAN_LOCAL } else { IFLA_VXLAN_LOCAL6 }, local);
                }
                if vxlan.gbp {
                    m.attr(IFLA_VXLAN_GBP, &[]);
                }
            });
        });
        self.socket.request(RTM_NEWLINK, NLM_F_CREATE | NLM_F_EXCL, &m)
    }

    /// Creates an `ifb` device, which reinjects the packets sent through it.
    pub fn create_ifb(&mut self, name: &str, mtu: u32) -> io::Result<()> {
        let mut m = link_message(0, 0, IFF_UP, IFF_UP);
        m.text(IFLA_IFNAME, name);
        m.u32(IFLA_MTU, mtu);
        m.nested(IFLA_LINKINFO, |m| m.text(IFLA_INFO_KIND, "ifb"));
        match self.socket.request(RTM_NEWLINK, NLM_F_CREATE | NLM_F_EXCL, &m) {
            Err(e) if e.raw_os_error() == Some(libc::EEXIST) => Ok(()),
            r => r,
        }
    }

    /// Creates the device in the down state, because it has no key yet.
    pub fn create_wireguard(&mut self, name: &str) -> io::Result<()> {
        let mut m = link_message(0, 0, 0, 0);
        m.text(IFLA_IFNAME, name);
        m.nested(IFLA_LINKINFO, |m| m.text(IFLA_INFO_KIND, "wireguard"));
        self.socket.request(RTM_NEWLINK, NLM_F_CREATE | NLM_F_EXCL, &m)
    }

    pub fn delete_link(&mut self, index: u32) -> io::Result<()> {
        self.socket.request(RTM_DELLINK, 0, &link_message(0, index, 0, 0))
    }

    pub fn set_up(&mut self, index: u32) -> io::Result<()> {
        self.socket.request(RTM_SETLINK, 0, &link_message(0, index, IFF_UP, IFF_UP))
    }

    pub fn set_down(&mut self, index: u32) -> io::Result<()> {
        self.socket.request(RTM_SETLINK, 0, &link_message(0, index, 0, IFF_UP))
    }

    pub fn set_promiscuous(&mut self, index: u32) -> io::Result<()> {
        self.socket.request(RTM_SETLINK, 0, &link_message(0, index, IFF_PROMISC, IFF_PROMISC))
    }

    pub fn set_mtu(&mut self, index: u32, mtu: u32) -> io::Result<()> {
        let mut m = link_message(0, index, 0, 0);
        m.u32(IFLA_MTU, mtu);
        self.socket.request(RTM_SETLINK, 0, &m)
    }

    /// Makes a link a port of a bridge, and sets it up.
    pub fn attach(&mut self, port: u32, bridge: u32) -> io::Result<()> {
        let mut m = link_message(0, port, IFF_UP, IFF_UP);
        m.u32(IFLA_MASTER, bridge);
        self.socket.request(RTM_SETLINK, 0, &m)
    }

    /// Lets a bridge port send a frame back where it came from: a pod reaching itself through its service.
    pub fn set_hairpin(&mut self, port: u32, on: bool) -> io::Result<()> {
        self.set_port(port, IFLA_BRPORT_MODE, on)
    }

    pub fn set_isolated(&mut self, port: u32, on: bool) -> io::Result<()> {
        self.set_port(port, IFLA_BRPORT_ISOLATED, on)
    }

    fn set_port(&mut self, port: u32, option: u16, on: bool) -> io::Result<()> {
        let mut m = link_message(AF_BRIDGE, port, 0, 0);
        m.nested(IFLA_PROTINFO | NLA_F_NESTED, |m| m.attr(option, &[on.into()]));
        self.socket.request(RTM_SETLINK, 0, &m)
    }

    pub fn addresses(&mut self, index: u32) -> io::Result<Vec<IpNet>> {
        Ok(self.all_addresses()?.into_iter().filter(|(i, _)| *i == index).map(|(_, net)| net).collect())
    }

    /// Every address of the namespace with the index of its link.
    pub fn all_addresses(&mut self) -> io::Result<Vec<(u32, IpNet)>> {
        let mut out = vec![];
        self.socket.exchange(RTM_GETADDR, NLM_F_DUMP, &[0; 8], |kind, body| {
            if kind != RTM_NEWADDR || body.len() < 8 {
                return;
            }
            let (prefix, index) = (body[1], as_u32(&body[4..]));
            let (mut local, mut address) = (None, None);
            for (kind, value) in attrs(&body[8..]) {
                match kind {
                    IFA_LOCAL => local = as_ip(value),
                    IFA_ADDRESS => address = as_ip(value),
                    _ => {}
                }
            }
            if let Some(net) = local.or(address).and_then(|ip| IpNet::new(ip, prefix).ok()) {
                out.push((index, net));
            }
        })?;
        Ok(out)
    }

    /// Adds an address; succeeds if it already exists.
    pub fn add_address(&mut self, index: u32, net: IpNet) -> io::Result<()> {
        let mut m = Payload::default();
        m.raw(&[family(net.addr()), net.prefix_len(), 0, 0]);
        m.raw(&index.to_ne_bytes());
        m.ip(IFA_LOCAL, net.addr());
        m.ip(IFA_ADDRESS, net.addr());
        if net.addr().is_ipv6() {
            m.u32(IFA_FLAGS, IFA_F_NODAD);
        }
        match self.socket.request(RTM_NEWADDR, NLM_F_CREATE | NLM_F_EXCL, &m) {
            Err(e) if e.raw_os_error() == Some(libc::EEXIST) => Ok(()),
            r => r,
        }
    }

    pub fn delete_address(&mut self, index: u32, net: IpNet) -> io::Result<()> {
        let mut m = Payload::default();
        m.raw(&[family(net.addr()), net.prefix_len(), 0, 0]);
        m.raw(&index.to_ne_bytes());
        m.ip(IFA_LOCAL, net.addr());
        self.socket.request(RTM_DELADDR, 0, &m)
    }

    fn route_message(route: &Route) -> Payload {
        let mut m = Payload::default();
        let dst_len = route.dst.prefix_len();
        m.raw(&[family(route.dst.addr()), dst_len, 0, 0]);
        m.raw(&[RT_TABLE_MAIN as u8, libc::RTPROT_BOOT, route.scope, RTN_UNICAST]);
        m.raw(&(if route.onlink { RTNH_F_ONLINK } else { 0 }).to_ne_bytes());
        if dst_len > 0 {
            m.ip(RTA_DST, route.dst.network());
        }
        if let Some(gateway) = route.gateway {
            m.ip(RTA_GATEWAY, gateway);
        }
        if let Some(src) = route.src {
            m.ip(RTA_PREFSRC, src);
        }
        if route.device != 0 {
            m.u32(RTA_OIF, route.device);
        }
        if route.metric != 0 {
            m.u32(RTA_PRIORITY, route.metric);
        }
        m
    }

    /// Adds a route; succeeds if it already exists.
    pub fn add_route(&mut self, route: &Route) -> io::Result<()> {
        match self.socket.request(RTM_NEWROUTE, NLM_F_CREATE | NLM_F_EXCL, &Self::route_message(route)) {
            Err(e) if e.raw_os_error() == Some(libc::EEXIST) => Ok(()),
            r => r,
        }
    }

    pub fn replace_route(&mut self, route: &Route) -> io::Result<()> {
        self.socket.request(RTM_NEWROUTE, NLM_F_CREATE | NLM_F_REPLACE, &Self::route_message(route))
    }

    /// Removes a route; succeeds if it does not exist.
    pub fn delete_route(&mut self, route: &Route) -> io::Result<()> {
        match self.socket.request(RTM_DELROUTE, 0, &Self::route_message(route)) {
            Err(e) if matches!(e.raw_os_error(), Some(libc::ESRCH | libc::ENOENT | libc::ENODEV)) => Ok(()),
            r => r,
        }
    }

    /// The unicast routes of the main table.
    pub fn routes(&mut self) -> io::Result<Vec<Route>> {
        let mut out = vec![];
        self.socket.exchange(RTM_GETROUTE, NLM_F_DUMP, &[0; 12], |kind, body| {
            if kind == RTM_NEWROUTE {
                out.extend(parse_route(body));
            }
        })?;
        Ok(out)
    }

    /// A permanent ARP/ND entry.
    pub fn set_neighbour(&mut self, n: &Neighbour) -> io::Result<()> {
        let m = neighbour_message(n, family(n.ip), 0);
        self.socket.request(RTM_NEWNEIGH, NLM_F_CREATE | NLM_F_REPLACE, &m)
    }

    pub fn delete_neighbour(&mut self, n: &Neighbour) -> io::Result<()> {
        ignore_not_found(self.socket.request(RTM_DELNEIGH, 0, &neighbour_message(n, family(n.ip), 0)))
    }

    /// A permanent forwarding entry of a VXLAN device: frames to `mac` go to the tunnel end at `ip`.
    pub fn set_fdb(&mut self, n: &Neighbour) -> io::Result<()> {
        self.socket.request(
            RTM_NEWNEIGH,
            NLM_F_CREATE | NLM_F_REPLACE,
            &neighbour_message(n, AF_BRIDGE, NTF_SELF),
        )
    }

    pub fn delete_fdb(&mut self, n: &Neighbour) -> io::Result<()> {
        ignore_not_found(self.socket.request(RTM_DELNEIGH, 0, &neighbour_message(n, AF_BRIDGE, NTF_SELF)))
    }

    /// The [plain](ReportedNeighbour::plain) entries of a device.
    pub fn neighbours(&mut self, device: u32, of: Entries) -> io::Result<Vec<Neighbour>> {
        let family = match of {
            Entries::Forwarding => AF_BRIDGE,
            Entries::Ipv4 => libc::AF_INET as u8,
            Entries::Ipv6 => libc::AF_INET6 as u8,
        };
        let mut m = Payload::default();
        m.raw(&[family, 0, 0, 0]);
        m.raw(&[0; 8]);
        if of == Entries::Forwarding {
            // Older kernels expect an ifinfomsg here for the bridge family; zeros satisfy both layouts.
            m.raw(&[0; 4]);
        }
        let mut out = vec![];
        self.socket.exchange(RTM_GETNEIGH, NLM_F_DUMP, m.as_bytes(), |kind, body| {
            if kind == RTM_NEWNEIGH
                && let Some(entry) = parse_neighbour(body).filter(|entry| entry.device == device)
            {
                out.extend(entry.plain());
            }
        })?;
        Ok(out)
    }
}

fn neighbour_message(n: &Neighbour, family: u8, flags: u8) -> Payload {
    let mut m = Payload::default();
    m.raw(&[family, 0, 0, 0]);
    m.raw(&n.device.to_ne_bytes());
    m.raw(&NUD_PERMANENT.to_ne_bytes());
    m.raw(&[flags, RTN_UNICAST]);
    m.ip(NDA_DST, n.ip);
    m.attr(NDA_LLADDR, &n.mac.0);
    m
}

fn ignore_not_found(r: io::Result<()>) -> io::Result<()> {
    match r {
        Err(e) if matches!(e.raw_os_error(), Some(libc::ENOENT | libc::ESRCH | libc::ENODEV)) => Ok(()),
        r => r,
    }
}

pub fn parse_link(body: &[u8]) -> Link {
    let mut link = Link::default();
    if body.len() < 16 {
        return link;
    }
    link.index = as_u32(&body[4..]);
    link.up = as_u32(&body[8..]) & IFF_UP != 0;
    for (kind, value) in attrs(&body[16..]) {
        match kind {
            IFLA_IFNAME => link.name = as_text(value),
            IFLA_ADDRESS => link.mac = as_mac(value),
            IFLA_MTU => link.mtu = as_u32(value),
            IFLA_MASTER => link.master = Some(as_u32(value)),
            // IF_OPER_UNKNOWN counts as running: loopback reports nothing else.
            IFLA_OPERSTATE => link.running = matches!(value.first(), Some(0 | 6)),
            IFLA_LINKINFO => {
                for (kind, value) in attrs(value) {
                    match kind {
                        IFLA_INFO_KIND => link.kind = as_text(value),
                        IFLA_INFO_DATA if link.kind == "vxlan" => link.vxlan = Some(parse_vxlan(value)),
                        _ => {}
                    }
                }
            }
            _ => {}
        }
    }
    link
}

fn parse_vxlan(data: &[u8]) -> Vxlan {
    let mut vxlan = Vxlan::default();
    for (kind, value) in attrs(data) {
        match kind {
            IFLA_VXLAN_ID => vxlan.vni = as_u32(value),
            IFLA_VXLAN_LINK => vxlan.device = as_u32(value),
            IFLA_VXLAN_PORT => vxlan.port = value.try_into().map_or(0, u16::from_be_bytes),
            IFLA_VXLAN_LEARNING => vxlan.learning = value.first() == Some(&1),
            IFLA_VXLAN_GBP => vxlan.gbp = true,
            IFLA_VXLAN_LOCAL | IFLA_VXLAN_LOCAL6 => vxlan.local = as_ip(value),
            _ => {}
        }
    }
    vxlan
}

pub fn parse_neighbour(body: &[u8]) -> Option<ReportedNeighbour> {
    let header = body.get(..12)?;
    let mut entry = ReportedNeighbour {
        device: as_u32(&header[4..]),
        is_forwarding: header[0] == AF_BRIDGE,
        mac: None,
        ip: None,
        is_plain: u16::from_ne_bytes([header[8], header[9]]) & NUD_PERMANENT != 0,
    };

    for (kind, value) in attrs(&body[12..]) {
        match kind {
            NDA_LLADDR => entry.mac = as_mac(value),
            NDA_DST => entry.ip = as_ip(value),
            // The kernel reports these only where they differ from the device's.
            NDA_PORT | NDA_VNI | NDA_IFINDEX => entry.is_plain = false,
            _ => {}
        }
    }
    Some(entry)
}

pub fn parse_route(body: &[u8]) -> Option<Route> {
    let header = body.get(..12)?;
    let (fam, prefix, scope, kind) = (header[0], header[1], header[6], header[7]);
    let any: IpAddr = match i32::from(fam) {
        libc::AF_INET => IpAddr::from([0; 4]),
        libc::AF_INET6 => IpAddr::from([0; 16]),
        _ => return None,
    };
    let onlink = as_u32(&header[8..]) & RTNH_F_ONLINK != 0;
    let mut table = u32::from(header[4]);
    let mut route = Route {
        dst: IpNet::new(any, 0).ok()?,
        gateway: None,
        device: 0,
        onlink,
        src: None,
        scope,
        metric: 0,
    };
    for (kind, value) in attrs(&body[12..]) {
        match kind {
            RTA_DST => route.dst = IpNet::new(as_ip(value)?, prefix).ok()?,
            RTA_GATEWAY => route.gateway = as_ip(value),
            RTA_OIF => route.device = as_u32(value),
            RTA_PREFSRC => route.src = as_ip(value),
            RTA_PRIORITY => route.metric = as_u32(value),
            RTA_TABLE => table = as_u32(value),
            _ => {}
        }
    }
    (table == RT_TABLE_MAIN && kind == RTN_UNICAST).then_some(route)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_and_prints_hardware_addresses() {
        let mac: Mac = "0a:58:0A:f4:00:05".parse().unwrap();
        assert_eq!(mac, Mac::from_ip("10.244.0.5".parse().unwrap()));
        assert_eq!(mac.to_string(), "0a:58:0a:f4:00:05");
        assert!("0a:58".parse::<Mac>().is_err());
        assert!("0a:58:0a:f4:00:05:06".parse::<Mac>().is_err());
    }

    #[test]
    fn lists_the_links_of_this_namespace() {
        let mut netlink = Netlink::open().unwrap();
        let lo = netlink.link("lo").unwrap().unwrap();
        assert_eq!(lo.index, 1);
        assert!(netlink.links().unwrap().iter().any(|l| l.name == "lo"));
        assert!(netlink.link("no-such-link").unwrap().is_none());
    }
}
