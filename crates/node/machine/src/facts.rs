//! The machine as the kernel describes it now.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};
use std::os::fd::AsRawFd;
use std::path::Path;

use anyhow::{Context, Result};
use ip_family::IpFamily;
use ipnet::IpNet;
use netwatch::netlink::{NLM_F_ACK, NLM_F_DUMP, Payload, Protocol, Socket, as_ip, as_u32, attrs};

/// The sizes of `ifinfomsg`, `ifaddrmsg` and `rtmsg`.
const LINK_HEADER_BYTES: usize = 16;
const ADDRESS_HEADER_BYTES: usize = 8;
const ROUTE_HEADER_BYTES: usize = 12;

/// How the interfaces of pods and containers begin.
const INTERNAL_PREFIXES: [&str; 12] = [
    "isopod",
    "cni",
    "flannel",
    "cali",
    "vxlan.calico",
    "vxlan-v6.calico",
    "tunl",
    "cilium",
    "kube-",
    "nodelocaldns",
    "docker",
    "podman",
];
/// How the bridges of virtual machines begin. Administrators may put the network card into one.
const GUEST_BRIDGE_PREFIXES: [&str; 3] = ["virbr", "lxcbr", "lxdbr"];

#[derive(Clone, Debug, Default)]
pub struct Link {
    pub index: u32,
    pub name: String,
    pub mtu: u32,
    pub is_up: bool,
    pub has_carrier: bool,
    /// That of a VPN, such as WireGuard, Tailscale or OpenVPN.
    pub is_tunnel: bool,
    /// A default route leads over it.
    pub is_uplink: bool,
}

impl Link {
    /// Whether it leads only to containers or virtual machines of this host.
    pub fn is_internal(&self) -> bool {
        let is_docker_id = |id: &str| id.len() == 12 && id.bytes().all(|byte| byte.is_ascii_hexdigit());
        INTERNAL_PREFIXES.iter().any(|prefix| self.name.starts_with(prefix))
            || self.is_guest_bridge() && !self.is_uplink
            || self.name.starts_with(netwatch::pod_ports::PREFIX)
            || self.name.strip_prefix("br-").is_some_and(is_docker_id)
    }

    pub fn is_guest_bridge(&self) -> bool {
        GUEST_BRIDGE_PREFIXES.iter().any(|prefix| self.name.starts_with(prefix))
    }
}

/// An address that an interface has.
#[derive(Clone, Debug)]
pub struct Assigned {
    pub net: IpNet,
    /// With the MTU that applies to this address's family.
    pub link: Link,
    pub is_global: bool,
    /// The router is withdrawing its prefix.
    pub is_deprecated: bool,
    /// Privacy extensions replace it daily.
    pub is_temporary: bool,
}

impl Assigned {
    pub fn ip(&self) -> IpAddr {
        self.net.addr()
    }

    /// Whether it has the form of the addresses that keepalived and kube-vip move between machines.
    pub fn may_float(&self) -> bool {
        self.ip().is_ipv4() && self.net.prefix_len() == 32 && !self.link.is_tunnel
    }
}

/// What tells one machine from another.
#[derive(Clone, Debug, Default)]
pub struct Identity {
    pub host_name: String,
    /// Empty if the machine has none.
    pub machine_id: String,
}

impl Identity {
    pub fn read() -> Result<Identity> {
        let host_name = nix::unistd::gethostname().context("read the host name")?;
        let machine_id = std::fs::read_to_string("/etc/machine-id").unwrap_or_default();
        Ok(Identity {
            host_name: host_name.to_string_lossy().to_lowercase(),
            machine_id: machine_id.trim().to_owned(),
        })
    }
}

#[derive(Clone, Debug, Default)]
pub struct Facts {
    pub identity: Identity,
    pub cgroup_version: u8,
    pub links: Vec<Link>,
    pub addresses: Vec<Assigned>,
    /// For each family with a default route, the source address of packets that take it.
    pub default_sources: Vec<IpAddr>,
}

impl Facts {
    pub fn read() -> Result<Facts> {
        let uplinks: Vec<u32> = IpFamily::ALL.into_iter().filter_map(uplink).collect();
        let links = dump(libc::RTM_GETLINK, LINK_HEADER_BYTES, |body| parse_link(body, &uplinks))
            .context("list the interfaces")?;
        let addresses = dump(libc::RTM_GETADDR, ADDRESS_HEADER_BYTES, |body| parse_address(body, &links))
            .context("list the machine's addresses")?;

        Ok(Facts {
            identity: Identity::read()?,
            cgroup_version: if Path::new("/sys/fs/cgroup/cgroup.controllers").exists() { 2 } else { 1 },
            links,
            addresses,
            default_sources: IpFamily::ALL.into_iter().filter_map(default_source).collect(),
        })
    }

    pub fn find(&self, ip: IpAddr) -> Option<&Assigned> {
        self.addresses.iter().find(|address| address.ip() == ip)
    }

    pub fn link(&self, name: &str) -> Option<&Link> {
        self.links.iter().find(|link| link.name == name)
    }

    pub fn has_default_route(&self, family: IpFamily) -> bool {
        self.default_sources.iter().any(|source| IpFamily::of(*source) == family)
    }
}

pub fn ipv6_setting_path(interface: &str, name: &str) -> String {
    format!("/proc/sys/net/ipv6/conf/{interface}/{name}")
}

pub fn ipv6_setting(interface: &str, name: &str) -> Option<u32> {
    std::fs::read_to_string(ipv6_setting_path(interface, name)).ok()?.trim().parse().ok()
}

fn dump<T>(request: u16, header_bytes: usize, parse: impl Fn(&[u8]) -> Option<T>) -> io::Result<Vec<T>> {
    let mut found = Vec::new();
    let header = vec![0; header_bytes];
    Socket::open(Protocol::Route)?
        .exchange(request, NLM_F_DUMP, &header, |_, body| found.extend(parse(body)))?;
    Ok(found)
}

fn attribute(attributes: &[u8], wanted: u16) -> Option<&[u8]> {
    attrs(attributes).find(|(kind, _)| *kind == wanted).map(|(_, value)| value)
}

fn parse_link(body: &[u8], uplinks: &[u32]) -> Option<Link> {
    let (header, attributes) = body.split_at_checked(LINK_HEADER_BYTES)?;
    let index = as_u32(&header[4..]);
    let flags = as_u32(&header[8..]);
    let name = String::from_utf8_lossy(attribute(attributes, libc::IFLA_IFNAME)?);

    Some(Link {
        index,
        name: name.trim_end_matches('\0').to_owned(),
        mtu: as_u32(attribute(attributes, libc::IFLA_MTU)?),
        is_up: flags & libc::IFF_UP as u32 != 0,
        has_carrier: flags & libc::IFF_LOWER_UP as u32 != 0,
        is_tunnel: u16::from_ne_bytes([header[2], header[3]]) == libc::ARPHRD_NONE,
        is_uplink: uplinks.contains(&index),
    })
}

/// `None` also for an address that no socket can use.
fn parse_address(body: &[u8], links: &[Link]) -> Option<Assigned> {
    let (header, attributes) = body.split_at_checked(ADDRESS_HEADER_BYTES)?;
    let ip =
        as_ip(attribute(attributes, libc::IFA_LOCAL).or_else(|| attribute(attributes, libc::IFA_ADDRESS))?)?;
    let mut link = links.iter().find(|link| link.index == as_u32(&header[4..]))?.clone();

    // The check for duplicates takes a second, but does not begin without a cable.
    let has = |flag: u32| u32::from(header[2]) & flag != 0;
    if has(libc::IFA_F_DADFAILED) || has(libc::IFA_F_TENTATIVE) && !link.has_carrier {
        return None;
    }

    let is_global = header[3] < libc::RT_SCOPE_LINK;
    if ip.is_ipv6() && is_global {
        // A router can announce a lower one.
        link.mtu = ipv6_setting(&link.name, "mtu").unwrap_or(link.mtu);
    }

    Some(Assigned {
        net: IpNet::new(ip, header[1]).ok()?,
        link,
        is_global,
        // An IPv4 address is deprecated when the renewal of its lease is merely late.
        is_deprecated: ip.is_ipv6() && has(libc::IFA_F_DEPRECATED),
        is_temporary: ip.is_ipv6() && has(libc::IFA_F_TEMPORARY),
    })
}

/// A documentation address, which only a default route matches.
fn outside(family: IpFamily) -> IpAddr {
    match family {
        IpFamily::V4 => Ipv4Addr::new(198, 51, 100, 1).into(),
        IpFamily::V6 => Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1).into(),
    }
}

pub fn family_number(ip: IpAddr) -> u8 {
    if ip.is_ipv4() { libc::AF_INET as u8 } else { libc::AF_INET6 as u8 }
}

/// The index of the default route's interface. The route's source address may be that of another one.
fn uplink(family: IpFamily) -> Option<u32> {
    let destination = outside(family);
    let mut header = [0; ROUTE_HEADER_BYTES];
    header[0] = family_number(destination);
    let mut message = Payload::default();
    message.raw(&header);
    message.ip(libc::RTA_DST, destination);

    let mut index = None;
    let read = |_, body: &[u8]| {
        index = body.get(ROUTE_HEADER_BYTES..).and_then(|rest| attribute(rest, libc::RTA_OIF)).map(as_u32);
    };
    let mut socket = Socket::open(Protocol::Route).ok()?;
    socket.exchange(libc::RTM_GETROUTE, NLM_F_ACK, message.as_bytes(), read).ok()?;
    index
}

/// Nothing is sent: connecting a datagram socket only performs a route lookup.
fn default_source(family: IpFamily) -> Option<IpAddr> {
    let any: IpAddr = match family {
        IpFamily::V4 => Ipv4Addr::UNSPECIFIED.into(),
        IpFamily::V6 => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    if family == IpFamily::V6 {
        avoid_temporary_addresses(&socket);
    }

    socket.connect((outside(family), 9)).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

fn avoid_temporary_addresses(socket: &UdpSocket) {
    const IPV6_ADDR_PREFERENCES: libc::c_int = 72;
    const IPV6_PREFER_SRC_PUBLIC: libc::c_int = 2;
    let value = IPV6_PREFER_SRC_PUBLIC;
    // SAFETY: the kernel reads an int from a pointer to one that lives throughout the call.
    unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            libc::IPPROTO_IPV6,
            IPV6_ADDR_PREFERENCES,
            (&raw const value).cast(),
            size_of_val(&value) as libc::socklen_t,
        );
    }
}
