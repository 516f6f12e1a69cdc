//! The machine's own addresses.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::os::fd::AsRawFd;

use anyhow::{Result, bail};
use nix::libc;

/// This machine's default address, preferring IPv4.
pub fn default() -> Result<IpAddr> {
    default_of(true, None).or_else(|error| default_of(false, None).map_err(|_| error))
}

/// The source address of outbound packets in one IP family. Nothing is sent: connecting a datagram socket only performs
/// a route lookup. `floating` is an address that the machine has only at times.
pub fn default_of(v4: bool, floating: Option<IpAddr>) -> Result<IpAddr> {
    if let Some(address) = by_route(v4) {
        return Ok(address);
    }
    for interface in nix::ifaddrs::getifaddrs()? {
        let Some(address) = interface.address else { continue };
        let found = match v4 {
            true => address.as_sockaddr_in().map(|a| IpAddr::V4(a.ip())),
            false => address.as_sockaddr_in6().map(|a| IpAddr::V6(a.ip())),
        };
        let is_held =
            interface.flags.contains(nix::net::if_::InterfaceFlags::IFF_LOOPBACK) && found == floating;
        if let Some(address) = found.filter(|address| is_reachable(address) && !is_held) {
            return Ok(address);
        }
    }
    bail!("no interface has an {} address", if v4 { "IPv4" } else { "IPv6" })
}

fn by_route(v4: bool) -> Option<IpAddr> {
    // Documentation addresses, which only a default route matches.
    let (any, outside): (IpAddr, IpAddr) = match v4 {
        true => (Ipv4Addr::UNSPECIFIED.into(), Ipv4Addr::new(198, 51, 100, 1).into()),
        false => (Ipv6Addr::UNSPECIFIED.into(), Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1).into()),
    };
    let socket = UdpSocket::bind(SocketAddr::new(any, 0)).ok()?;
    if !v4 {
        prefer_lasting_address(&socket);
    }
    socket.connect(SocketAddr::new(outside, 9)).ok()?;
    Some(socket.local_addr().ok()?.ip()).filter(is_reachable)
}

/// Avoids temporary addresses: privacy extensions replace them daily, which would make the machine unreachable.
fn prefer_lasting_address(socket: &UdpSocket) {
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

fn is_reachable(address: &IpAddr) -> bool {
    let link_local = matches!(address, IpAddr::V6(v6) if v6.is_unicast_link_local());
    !address.is_loopback() && !address.is_unspecified() && !link_local
}
