//! The names of the pods' ports on their bridge. flannel derives each from the pod's address, so that network policies
//! know whose a port is without believing anything that the pod sends.

use std::io;
use std::net::IpAddr;

use crate::socket::{NLM_F_DUMP, Protocol, Socket, as_u32, attrs};

/// Begins with `veth`, which network managers and monitoring rules know to ignore.
pub const PREFIX: &str = "vethpod";

/// The size of `ifinfomsg`.
const LINK_HEADER_BYTES: usize = 16;

/// The port of the pod whose first address this is. A node's pods differ in the last 32 bits.
pub fn name(address: IpAddr) -> String {
    let last_bits = match address {
        IpAddr::V4(v4) => v4.to_bits(),
        IpAddr::V6(v6) => v6.to_bits() as u32,
    };
    format!("{PREFIX}{last_bits:08x}")
}

/// Whether every port of `bridge` has a [`name`]. Ports that other plugins attached have random names instead.
pub fn are_all_named(bridge: &str) -> io::Result<bool> {
    let mut bridge_index = None;
    let mut masters_of_others = vec![];

    let mut socket = Socket::open(Protocol::Route)?;
    socket.exchange(libc::RTM_GETLINK, NLM_F_DUMP, &[0; LINK_HEADER_BYTES], |_, body| {
        let Some((header, attributes)) = body.split_at_checked(LINK_HEADER_BYTES) else { return };
        let find = |wanted: u16| attrs(attributes).find(|(kind, _)| *kind == wanted).map(|(_, value)| value);
        let name = find(libc::IFLA_IFNAME).unwrap_or_default();

        if name.strip_suffix(&[0]) == Some(bridge.as_bytes()) {
            bridge_index = Some(as_u32(&header[4..]));
        } else if !name.starts_with(PREFIX.as_bytes()) {
            masters_of_others.extend(find(libc::IFLA_MASTER).map(as_u32));
        }
    })?;

    Ok(bridge_index.is_none_or(|index| !masters_of_others.contains(&index)))
}

#[cfg(test)]
mod tests {
    /// Running pods keep their ports through upgrades.
    #[test]
    fn names_are_the_same_in_every_release() {
        assert_eq!(super::name("10.244.0.7".parse().unwrap()), "vethpod0af40007");
        assert_eq!(super::name("fd00:10:244::1:7".parse().unwrap()), "vethpod00010007");
    }
}
