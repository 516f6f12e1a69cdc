//! The machine's interfaces, and which of them lead to an address.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;

use ipnet::IpNet;
use nix::net::if_::InterfaceFlags;

use crate::rules::Peer;

/// An interface with the networks that it is in.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Interface {
    pub index: u32,
    pub mac: [u8; 6],
    /// Whether it is up, and its link is too.
    pub has_carrier: bool,
    networks: Vec<IpNet>,
}

impl Interface {
    pub fn is_on_link(&self, address: IpAddr) -> bool {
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
            interface.has_carrier =
                found.flags.contains(InterfaceFlags::IFF_RUNNING | InterfaceFlags::IFF_LOWER_UP);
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

/// The interfaces on which an address is announced: those in its subnet, or else those that have one of `node_ips`.
pub fn leading_to<'a>(
    address: IpAddr,
    node_ips: &[IpAddr],
    all: &'a BTreeMap<String, Interface>,
) -> Vec<&'a Interface> {
    let on_link: Vec<&Interface> = all.values().filter(|interface| interface.is_on_link(address)).collect();
    if !on_link.is_empty() {
        return on_link;
    }

    all.values()
        .filter(|interface| interface.networks.iter().any(|net| node_ips.contains(&net.addr())))
        .collect()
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
                    Interface { index, mac: [2; 6], has_carrier: true, networks: vec![net.parse().unwrap()] },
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
}
