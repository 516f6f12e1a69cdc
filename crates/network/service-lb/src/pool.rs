//! Address pools from which load balancers get their addresses. Pure.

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

    /// All addresses of the pool.
    pub fn addresses(&self) -> std::ops::RangeInclusive<IpAddr> {
        self.first..=self.last
    }

    pub fn contains(&self, address: IpAddr) -> bool {
        address.is_ipv4() == self.first.is_ipv4() && self.first <= address && address <= self.last
    }

    /// The lowest unallocated address. The search is bounded by the number of allocated ones.
    pub(crate) fn free(&self, is_taken: impl Fn(&IpAddr) -> bool) -> Option<IpAddr> {
        let mut address = self.first;
        while is_taken(&address) {
            address = next(address)?;
        }
        self.contains(address).then_some(address)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_checked() {
        for bad in ["", "192.0.2.1", "192.0.2.9-192.0.2.1", "192.0.2.1-2001:db8::1", "x-y"] {
            assert!(bad.parse::<Pool>().is_err(), "{bad}");
        }
    }
}
