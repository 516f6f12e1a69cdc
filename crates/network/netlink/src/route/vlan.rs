//! VLAN filtering on bridges.

use std::io;
use std::ops::RangeInclusive;

use super::{
    AF_BRIDGE, IFLA_ADDRESS, IFLA_IFNAME, IFLA_INFO_DATA, IFLA_INFO_KIND, IFLA_LINKINFO, IFLA_MTU, Mac,
    Netlink, RTM_DELLINK, RTM_GETLINK, RTM_NEWLINK, RTM_SETLINK, link_message,
};
use crate::socket::{NLM_F_ACK, NLM_F_CREATE, NLM_F_EXCL, Payload, attrs};

const IFLA_AF_SPEC: u16 = 26;
const IFLA_BR_VLAN_FILTERING: u16 = 7;
const IFLA_BRIDGE_VLAN_INFO: u16 = 2;
const PVID: u16 = 2;
const UNTAGGED: u16 = 4;
const RANGE_BEGIN: u16 = 8;
const RANGE_END: u16 = 16;
const LINK_HEADER_LENGTH: usize = 16;

/// A message about a port's VLANs, each given as flags and ID.
fn port_message(port: u32, vlans: &[(u16, u16)]) -> Payload {
    let mut m = link_message(AF_BRIDGE, port, 0, 0);
    m.nested(IFLA_AF_SPEC, |m| {
        for (flags, id) in vlans {
            m.attr(IFLA_BRIDGE_VLAN_INFO, &[flags.to_ne_bytes(), id.to_ne_bytes()].concat());
        }
    });
    m
}

impl Netlink {
    pub fn create_filtering_bridge(&mut self, name: &str, mtu: u32) -> io::Result<()> {
        let mut m = link_message(0, 0, 0, 0);
        m.text(IFLA_IFNAME, name);
        m.attr(IFLA_ADDRESS, &Mac::random().0);
        if mtu > 0 {
            m.u32(IFLA_MTU, mtu);
        }
        m.nested(IFLA_LINKINFO, |m| {
            m.text(IFLA_INFO_KIND, "bridge");
            m.nested(IFLA_INFO_DATA, |m| m.attr(IFLA_BR_VLAN_FILTERING, &[1]));
        });
        self.socket.request(RTM_NEWLINK, NLM_F_CREATE | NLM_F_EXCL, &m)
    }

    pub fn filters_vlans(&mut self, bridge: u32) -> io::Result<bool> {
        let mut filters = false;
        self.socket.exchange(
            RTM_GETLINK,
            NLM_F_ACK,
            link_message(0, bridge, 0, 0).as_bytes(),
            |_, body| {
                let mut value = body.get(LINK_HEADER_LENGTH..).unwrap_or_default();
                for wanted in [IFLA_LINKINFO, IFLA_INFO_DATA, IFLA_BR_VLAN_FILTERING] {
                    value = attrs(value)
                        .find(|(kind, _)| *kind == wanted)
                        .map(|(_, inner)| inner)
                        .unwrap_or_default();
                }
                filters |= value == [1];
            },
        )?;
        Ok(filters)
    }

    /// Puts the untagged frames of a port into a VLAN.
    pub fn set_native_vlan(&mut self, port: u32, id: u16) -> io::Result<()> {
        self.socket.request(RTM_SETLINK, 0, &port_message(port, &[(PVID | UNTAGGED, id)]))
    }

    pub fn add_tagged_vlans(&mut self, port: u32, ids: &RangeInclusive<u16>) -> io::Result<()> {
        let message = if ids.start() == ids.end() {
            port_message(port, &[(0, *ids.start())])
        } else {
            port_message(port, &[(RANGE_BEGIN, *ids.start()), (RANGE_END, *ids.end())])
        };
        self.socket.request(RTM_SETLINK, 0, &message)
    }

    /// Takes a port out of those of the VLANs that it is in.
    pub fn delete_vlans(&mut self, port: u32, ids: &RangeInclusive<u16>) -> io::Result<()> {
        let message = port_message(port, &[(RANGE_BEGIN, *ids.start()), (RANGE_END, *ids.end())]);
        self.socket.request(RTM_DELLINK, 0, &message)
    }
}
