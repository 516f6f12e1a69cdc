//! Node-wide masquerading of traffic that leaves the pod network.

use ip_family::IpFamily;
use ipnet::IpNet;

use crate::wireguard;

pub const TABLE: &str = "isopod-flannel";

/// The mark of packets kube-proxy takes care of itself.
pub const KUBE_PROXY_MARK: &str = "0x4000";

/// The family of a network's rules.
pub fn family(network: &IpNet) -> &'static str {
    if network.addr().is_ipv4() { "ip" } else { "ip6" }
}

/// The rules for a node's `lease` of the pod network `cluster`, both of one family.
pub fn script(cluster: IpNet, lease: IpNet) -> String {
    let ip = family(&cluster);
    let multicast = if ip == "ip" { "224.0.0.0/4" } else { "ff00::/8" };
    // What a server relays between two sites keeps its source, which network policies depend on.
    let wireguard = wireguard::device_name(IpFamily::of(cluster.addr()));
    format!(
        "table {ip} {TABLE} {{
            chain postrouting {{ type nat hook postrouting priority srcnat; policy accept; }}
        }}
        flush chain {ip} {TABLE} postrouting
        table {ip} {TABLE} {{
            chain postrouting {{
                meta mark & {KUBE_PROXY_MARK} == {KUBE_PROXY_MARK} return
                {ip} saddr {lease} {ip} daddr {cluster} return
                {ip} saddr {cluster} {ip} daddr {lease} return
                {ip} saddr != {cluster} {ip} daddr {lease} return
                {ip} saddr {cluster} {ip} daddr {cluster} oifname {wireguard:?} return
                {ip} saddr {cluster} {ip} daddr != {multicast} masquerade fully-random
                {ip} saddr != {cluster} {ip} daddr {cluster} masquerade fully-random
            }}
        }}
        "
    )
}
