//! The host's kernel parameters and addresses.

use std::net::IpAddr;

/// Lets packets with loopback addresses be routed, as node ports on 127.0.0.1 need.
pub const ROUTE_LOCALNET: &str = "net/ipv4/conf/all/route_localnet";

/// Sets a sysctl. A failure is only logged, because few clusters depend on most of them.
pub fn set_parameter(key: &str, value: &str) {
    if let Err(error) = std::fs::write(format!("/proc/sys/{key}"), value) {
        tracing::warn!(key, value, %error, "failed to set a sysctl that kube-proxy needs; continuing with its current value");
    }
}

/// The addresses of this node, loopback left out.
pub fn local_ips() -> Vec<IpAddr> {
    let Ok(interfaces) = nix::ifaddrs::getifaddrs() else { return vec![] };
    let ips = interfaces.filter_map(|i| {
        let address = i.address?;
        if let Some(v4) = address.as_sockaddr_in() {
            return Some(IpAddr::V4(v4.ip()));
        }
        address.as_sockaddr_in6().map(|v6| IpAddr::V6(v6.ip()))
    });
    ips.filter(|ip| !ip.is_loopback()).collect()
}
