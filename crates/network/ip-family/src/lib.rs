//! The two IP families, and how the API and nftables spell them.

#![forbid(unsafe_code)]

use std::fmt;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// An IP family. It is shown and serialized by its [name](IpFamily::name).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub enum IpFamily {
    #[serde(rename = "IPv4")]
    V4,
    #[serde(rename = "IPv6")]
    V6,
}

impl IpFamily {
    pub const ALL: [IpFamily; 2] = [IpFamily::V4, IpFamily::V6];

    pub fn of(address: IpAddr) -> IpFamily {
        if address.is_ipv4() { IpFamily::V4 } else { IpFamily::V6 }
    }

    /// The family with this [name](IpFamily::name).
    pub fn named(name: &str) -> Option<IpFamily> {
        IpFamily::ALL.into_iter().find(|family| family.name() == name)
    }

    /// The name in the API, in metrics and in messages.
    pub fn name(self) -> &'static str {
        match self {
            IpFamily::V4 => "IPv4",
            IpFamily::V6 => "IPv6",
        }
    }

    /// The protocol's version, which distinguishes the families' sets in one nftables table.
    pub fn digit(self) -> char {
        match self {
            IpFamily::V4 => '4',
            IpFamily::V6 => '6',
        }
    }

    /// The family of an nftables table, and the prefix of its expressions.
    pub fn nft_name(self) -> &'static str {
        match self {
            IpFamily::V4 => "ip",
            IpFamily::V6 => "ip6",
        }
    }

    /// The type of the addresses in an nftables set or map.
    pub fn nft_address_type(self) -> &'static str {
        match self {
            IpFamily::V4 => "ipv4_addr",
            IpFamily::V6 => "ipv6_addr",
        }
    }
}

impl fmt::Display for IpFamily {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_family_is_shown_stored_and_read_by_its_name_in_the_api() {
        for (address, name) in [("192.0.2.1", "IPv4"), ("2001:db8::1", "IPv6")] {
            let family = IpFamily::of(address.parse().unwrap());

            assert_eq!(family.to_string(), name);
            assert_eq!(serde_json::to_value(family).unwrap(), name);
            assert_eq!(IpFamily::named(name), Some(family));
        }
        assert_eq!(IpFamily::named("FQDN"), None);
    }
}
