//! Checks `--api-vip` against the other flags and the network.

use std::net::{IpAddr, Ipv4Addr};

use anyhow::{Context, Result, bail};
use service_lb::Floating;

use crate::settings::ServerFlags;

/// Refuses an address that something else has or may get.
pub fn check(flags: &ServerFlags) -> Result<()> {
    let Some(address) = flags.api_vip() else { return Ok(()) };
    let is_link_local = matches!(address, IpAddr::V6(v6) if v6.is_unicast_link_local());
    let is_special =
        address.is_unspecified() || address.is_loopback() || address.is_multicast() || is_link_local;
    let why = if is_special || address == Ipv4Addr::BROADCAST {
        "is not an address at which other machines can reach this one"
    } else if flags.node_ips()?.contains(&address) || flags.advertise_address == Some(address) {
        "is this server's own address: choose a free one"
    } else if is_of_other_server(flags, address) {
        "is the address of another server: choose a free one"
    } else if flags.cluster_cidr.iter().chain(&flags.service_cidr).any(|range| range.contains(&address)) {
        "is in --cluster-cidr or --service-cidr"
    } else if flags.load_balancer_pool.iter().any(|pool| pool.contains(address)) {
        "is in --load-balancer-pool"
    } else if !flags.bind_address.is_unspecified() {
        "needs an API server that listens on all addresses: omit --bind-address"
    } else {
        return Ok(());
    };
    bail!("--api-vip {address} {why}")
}

fn is_of_other_server(flags: &ServerFlags, address: IpAddr) -> bool {
    let marker = data_dir::Marker::read(&flags.data_dir).ok().flatten().unwrap_or_default();
    marker.peers.contains(&crate::settings::url(address, flags.https_listen_port))
}

/// Refuses an address that another machine answers for. Only a new cluster can know that this is none of its servers.
pub fn check_free(flags: &ServerFlags) -> Result<()> {
    let Some(address) = flags.api_vip() else { return Ok(()) };
    if !flags.machine_config().is_new || !flags.datastore_endpoint.is_empty() {
        return Ok(());
    }

    let other = Floating::who_has(address, &flags.node_ips()?)
        .with_context(|| format!("check that --api-vip {address} is free"))?;
    match other {
        Some(mac) => bail!("--api-vip {address} is in use by another machine ({mac}): choose a free address"),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_that_cannot_work_is_refused() {
        for (line, want) in [
            ("192.0.2.9", None),
            ("2001:db8::9", None),
            ("none --bind-address 192.0.2.1", None),
            ("192.0.2.1", Some("own address")),
            ("192.0.2.9 --advertise-address 192.0.2.9", Some("own address")),
            ("127.0.0.2", Some("other machines")),
            ("fe80::1", Some("other machines")),
            ("10.96.0.9", Some("--service-cidr")),
            ("192.0.2.9 --load-balancer-pool 192.0.2.8-192.0.2.10", Some("--load-balancer-pool")),
            ("192.0.2.9 --bind-address 192.0.2.1", Some("--bind-address")),
        ] {
            let flags = crate::settings::flags_of(&format!("--node-ip 192.0.2.1 --api-vip {line}"));
            let error = check(&flags).err().map(|error| error.to_string());
            assert_eq!(error.is_some(), want.is_some(), "{line}: {error:?}");
            assert!(error.unwrap_or_default().contains(want.unwrap_or_default()), "{line}");
        }
    }
}
