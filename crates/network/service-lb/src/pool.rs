//! Address pools from which each load balancer gets a dedicated address. Pure.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::str::FromStr;

use ipnet::IpNet;

/// `192.0.2.200-192.0.2.220`, or a network such as `2001:db8::100/124`, all of whose addresses count.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pool {
    first: IpAddr,
    last: IpAddr,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidPool {
    #[error("{0} is no address")]
    Address(String),
    #[error("{0} is no network, and no range such as a-b")]
    Form(String),
    #[error("{0} has no addresses")]
    Empty(String),
}

/// Why a service gets no address.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum NoAddress {
    #[error("the address {0} is in none of the pools")]
    Outside(IpAddr),
    #[error("the address {0} belongs to another service")]
    Taken(IpAddr),
    #[error("all addresses of the pools are taken")]
    Exhausted,
    #[error("the pools have no addresses of the service's IP families")]
    OtherFamily,
}

impl FromStr for Pool {
    type Err = InvalidPool;

    fn from_str(text: &str) -> Result<Pool, InvalidPool> {
        let pool = match text.split_once('-') {
            Some((first, last)) => {
                let address =
                    |text: &str| text.trim().parse().map_err(|_| InvalidPool::Address(text.to_owned()));
                Pool { first: address(first)?, last: address(last)? }
            }
            None => {
                let net: IpNet = text.parse().map_err(|_| InvalidPool::Form(text.to_owned()))?;
                Pool { first: net.network(), last: net.broadcast() }
            }
        };
        if pool.first.is_ipv4() != pool.last.is_ipv4() || pool.first > pool.last {
            return Err(InvalidPool::Empty(text.to_owned()));
        }
        Ok(pool)
    }
}

impl std::fmt::Display for Pool {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}-{}", self.first, self.last)
    }
}

fn next(address: IpAddr) -> Option<IpAddr> {
    match address {
        IpAddr::V4(v4) => u32::from(v4).checked_add(1).map(|n| IpAddr::V4(n.into())),
        IpAddr::V6(v6) => u128::from(v6).checked_add(1).map(|n| IpAddr::V6(n.into())),
    }
}

impl Pool {
    pub(crate) fn first(&self) -> IpAddr {
        self.first
    }

    pub fn contains(&self, address: IpAddr) -> bool {
        address.is_ipv4() == self.first.is_ipv4() && self.first <= address && address <= self.last
    }

    /// The lowest unallocated address. The search is bounded by the number of allocated ones.
    fn free(&self, taken: &BTreeSet<IpAddr>) -> Option<IpAddr> {
        let mut address = self.first;
        while taken.contains(&address) {
            address = next(address)?;
        }
        self.contains(address).then_some(address)
    }
}

/// Picks an address from `pools` for each of `families` (`true` is IPv4) that the pools cover: the current one, the
/// requested one, or the lowest free one.
pub fn choose(
    pools: &[Pool],
    families: &[bool],
    has: &[IpAddr],
    wants: Option<IpAddr>,
    taken: &mut BTreeSet<IpAddr>,
) -> Result<Vec<IpAddr>, NoAddress> {
    let in_pools = |address: &IpAddr| pools.iter().any(|pool| pool.contains(*address));
    if let Some(wanted) = wants {
        if !in_pools(&wanted) {
            return Err(NoAddress::Outside(wanted));
        }
        if taken.contains(&wanted) {
            return Err(NoAddress::Taken(wanted));
        }
    }
    let mut out = vec![];
    for v4 in families {
        let mut of_family = pools.iter().filter(|pool| pool.first.is_ipv4() == *v4).peekable();
        if of_family.peek().is_none() {
            continue;
        }
        let fits =
            |address: &IpAddr| address.is_ipv4() == *v4 && in_pools(address) && !taken.contains(address);
        let kept = wants.filter(fits).or_else(|| has.iter().copied().find(fits));
        let found = kept.or_else(|| of_family.find_map(|pool| pool.free(taken)));
        let Some(address) = found else { return Err(NoAddress::Exhausted) };
        out.push(address);
    }
    if out.is_empty() {
        return Err(NoAddress::OtherFamily);
    }
    taken.extend(&out);
    Ok(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pools(texts: &[&str]) -> Vec<Pool> {
        texts.iter().map(|t| t.parse().unwrap()).collect()
    }

    #[test]
    fn chooses_the_current_requested_or_lowest_free_address() {
        let pools = pools(&["192.0.2.8-192.0.2.10", "2001:db8::10/127"]);
        let ips =
            |text: &str| -> Vec<IpAddr> { text.split_whitespace().map(|ip| ip.parse().unwrap()).collect() };
        for (families, has, wants, taken, want) in [
            (&[true][..], "", "", "", Ok("192.0.2.8")),
            (&[true], "", "", "192.0.2.8", Ok("192.0.2.9")),
            (&[true], "192.0.2.10", "", "192.0.2.8", Ok("192.0.2.10")),
            (&[true], "192.0.2.10", "192.0.2.9", "", Ok("192.0.2.9")),
            (&[true], "198.51.100.1", "", "", Ok("192.0.2.8")),
            (&[true, false], "", "", "", Ok("192.0.2.8 2001:db8::10")),
            (&[false], "", "", "2001:db8::10 2001:db8::11", Err("all addresses of the pools are taken")),
            (&[true], "", "192.0.2.1", "", Err("the address 192.0.2.1 is in none of the pools")),
            (&[true], "", "192.0.2.9", "192.0.2.9", Err("the address 192.0.2.9 belongs to another service")),
        ] {
            let mut taken = ips(taken).into_iter().collect();
            let got = choose(&pools, families, &ips(has), ips(wants).first().copied(), &mut taken);
            assert_eq!(
                got.map_err(|e| e.to_string()),
                want.map(ips).map_err(str::to_owned),
                "{families:?} {has} {wants}"
            );
        }
    }

    #[test]
    fn ranges_are_checked() {
        for bad in ["", "192.0.2.1", "192.0.2.9-192.0.2.1", "192.0.2.1-2001:db8::1", "x-y"] {
            assert!(bad.parse::<Pool>().is_err(), "{bad}");
        }
    }
}
