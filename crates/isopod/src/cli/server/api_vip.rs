//! Checks `--api-vip` against the other flags and the network.

use std::net::{IpAddr, Ipv4Addr};

use anyhow::{Context, Result, bail};
use cluster_settings::flags::Local;
use host::run_dir::{self, Record};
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

/// Refuses a new address that another machine answers for. An address that the cluster has already keeps no server
/// from starting: a conflict about it is a problem in the list.
pub fn check_free(flags: &ServerFlags) -> Result<()> {
    let Some(address) = flags.api_vip().filter(|address| is_new(flags, *address)) else { return Ok(()) };

    let occupant = Floating::who_has(address, &flags.node_ips()?)
        .with_context(|| format!("check that --api-vip {address} is free"))?;
    let Some(occupant) = occupant else { return Ok(()) };
    if occupant.sends_heartbeats && may_have_missed_a_change(flags) {
        return Ok(());
    }
    bail!("--api-vip {address} is in use by another machine ({}): choose a free address", occupant.mac)
}

/// Whether this server knows that its cluster does not have the address yet.
fn is_new(flags: &ServerFlags, address: IpAddr) -> bool {
    if !membership::life::has_cluster(&flags.data_dir) {
        return flags.server.is_none() && flags.datastore_endpoint.is_empty();
    }

    if let Some(local) = Local::read(&flags.data_dir) {
        let address = address.to_string();
        return [local.running, local.cluster.values()]
            .iter()
            .all(|known| known.get("api-vip") != Some(&address));
    }

    // It has just joined, and has the address from the other servers.
    if flags.server.is_some() || !flags.datastore_endpoint.is_empty() {
        return false;
    }

    match Record::read(&flags.run_dir) {
        Ok(Some(record)) if record.data_dir == flags.data_dir => record.api_vip != Some(address),
        _ => is_missing_from_certificate(flags, address),
    }
}

/// Only its certificate tells which addresses a single server had before it was stopped.
fn is_missing_from_certificate(flags: &ServerFlags, address: IpAddr) -> bool {
    let subject = pki::Subject {
        common_name: "kube-apiserver",
        organizations: &[],
        dns_names: &[],
        addresses: &[address],
        server: true,
        peer: false,
    };
    let certificate = std::fs::read_to_string(flags.data_dir.join("pki/apiserver.crt"));
    certificate.is_ok_and(|certificate| !pki::names(&certificate, &subject))
}

/// Whether other servers may have taken a new address while this one was stopped.
fn may_have_missed_a_change(flags: &ServerFlags) -> bool {
    let is_running = run_dir::server(&flags.run_dir).is_some_and(|pid| pid as u32 != std::process::id());
    !is_running && Local::read(&flags.data_dir).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_address_that_the_cluster_does_not_have_yet_is_new() {
        let directory = tempfile::tempdir().unwrap();
        let (data_dir, run_dir) = (directory.path().join("data"), directory.path().join("run"));
        let new_ones = |more: &str| {
            let line = format!("--data-dir {} --run-dir {} {more}", data_dir.display(), run_dir.display());
            let flags = crate::settings::flags_of(&line);
            [1, 2, 3]
                .into_iter()
                .filter(|host| is_new(&flags, [192, 0, 2, *host].into()))
                .collect::<Vec<u8>>()
        };
        assert_eq!(new_ones(""), [1, 2, 3], "a new cluster");
        assert!(new_ones("--server https://192.0.2.1:6443").is_empty(), "a server that joins");

        let serving = pki::self_signed("kube-apiserver", &[], &[[192, 0, 2, 1].into()]).unwrap();
        for (file, content) in [("pki/apiserver.crt", serving.certificate.as_str()), ("etcd/log", "")] {
            std::fs::create_dir_all(data_dir.join(file).parent().unwrap()).unwrap();
            std::fs::write(data_dir.join(file), content).unwrap();
        }
        assert_eq!(new_ones(""), [2, 3], "a single server that is stopped");

        std::fs::create_dir(&run_dir).unwrap();
        let record =
            Record { data_dir: data_dir.clone(), api_vip: Some([192, 0, 2, 2].into()), ..Record::default() };
        record.write(&run_dir).unwrap();
        assert_eq!(new_ones(""), [1, 3], "a single server that runs");

        let mut local =
            Local { running: [("api-vip".into(), "192.0.2.2".into())].into(), ..Local::default() };
        local.cluster = local.cluster.with_values(&[("api-vip".into(), "192.0.2.3".into())].into());
        local.write(&data_dir).unwrap();
        assert_eq!(new_ones("--cluster-init"), [1], "a server that follows another's change");
    }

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
