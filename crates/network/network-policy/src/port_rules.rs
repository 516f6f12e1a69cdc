//! The rules at the pods' bridge ports, as data. Pure.
//!
//! Policies go by address, and only the bridge knows which pod a packet really comes from or goes to. No pod may use
//! another's address. In a direction in which a policy selects it, a pod has its own addresses and nothing else: no
//! forwarded or link-local ones, and no multicast. The port of a pod that is not known yet counts as selected.
//!
//! The pod network's unclaimed addresses pass here, so that a new pod reaches its node. [`crate::ruleset`] lets them go
//! no further.

use std::net::IpAddr;

use ip_family::IpFamily;
use ipnet::IpNet;
use netwatch::pod_ports::{self, PREFIX};
use nftables::Part;

use crate::conditions::{FAMILIES, ranges_set};
use crate::model::Direction;

pub const TABLE: &str = "bridge isopod-pod-ports";
pub const TABLE_NAME: &str = "isopod-pod-ports";

/// The part of the table that no pod owns. `ranges` are those of the pod network.
pub fn base(ranges: &[IpNet]) -> String {
    let mut out = String::from("comment \"ties addresses to pods for network policies\"\n");
    for family in FAMILIES {
        let digit = family.digit();
        let kind = family.nft_address_type();
        out.push_str(&format!("set known{digit} {{ type {kind}; }}\n"));
        out.push_str(&format!("set own{digit} {{ type ifname . {kind}; }}\n"));
        out.push_str(&ranges_set(family, ranges));
    }

    // The priority is before that of br_netfilter, which translates addresses. It does not show frames with a VLAN tag
    // to the policies, though a pod accepts those of VLAN 0.
    out.push_str(&format!(
        "set open-ingress {{ type ifname; }}
set open-egress {{ type ifname; }}
chain discovery {{
    meta protocol arp accept
    icmpv6 type {{ nd-neighbor-solicit, nd-neighbor-advert }} accept
    icmpv6 type {{ mld-listener-query, mld-listener-report, mld2-listener-report }} accept
}}
chain from-pod {{
    type filter hook prerouting priority -300; policy accept;
    iifname != \"{PREFIX}*\" accept
    ether type {{ 0x8100, 0x88a8 }} drop
    iifname . ip saddr @own4 accept
    iifname . ip6 saddr @own6 accept
    ip saddr @known4 drop
    ip6 saddr @known6 drop
    iifname @open-egress accept
    jump discovery
    ip saddr @ranges4 accept
    ip6 saddr @ranges6 accept
    drop
}}
chain to-pod {{
    type filter hook postrouting priority -300; policy accept;
    oifname != \"{PREFIX}*\" accept
    oifname . ip daddr @own4 accept
    oifname . ip6 daddr @own6 accept
    ip daddr @known4 drop
    ip6 daddr @known6 drop
    oifname @open-ingress accept
    jump discovery
    meta pkttype {{ broadcast, multicast }} drop
    ip daddr @ranges4 accept
    ip6 daddr @ranges6 accept
    drop
}}"
    ));
    out
}

/// The rules for a pod of this node. No policy selects it in the `open` directions.
pub fn part(addresses: &[IpAddr], open: &[Direction]) -> Part {
    let mut part = Part::default();
    let mut put = |set: String, key: String| part.elements.insert((set.into(), key), None);

    // The pod's status may list its addresses in another order than the plugin did.
    for port in addresses.iter().map(|address| format!("\"{}\"", pod_ports::name(*address))) {
        for address in addresses {
            let digit = IpFamily::of(*address).digit();
            put(format!("known{digit}"), address.to_string());
            put(format!("own{digit}"), format!("{port} . {address}"));
        }
        for direction in open {
            put(format!("open-{}", direction.name()), port.clone());
        }
    }
    part
}
