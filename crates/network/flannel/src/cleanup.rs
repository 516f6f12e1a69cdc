//! Removes everything that the daemon and the plugins created.

use anyhow::Context;
use cni::nft;
use netlink::route::Netlink;

use crate::config::Config;
use crate::{backend, files, guard, host_firewall, masquerade, probe_answers};

/// Whether the daemon has set up a pod network on this node that [`cleanup`] has not removed.
pub fn is_set_up(config: &Config) -> bool {
    crate::conflist::is_own(config)
}

/// Removes the bridge with its pods' links, the tunnel, all rules and all state. Safe to repeat; continues after a
/// failure and reports the first.
pub fn cleanup(config: &Config) -> anyhow::Result<()> {
    let mut first = Ok(());
    let mut keep = |outcome: anyhow::Result<()>| {
        if let Err(e) = outcome {
            tracing::warn!(error = format!("{e:#}"), "failed to clean up this node's pod network");
            if first.is_ok() {
                first = Err(e);
            }
        }
    };
    // Upstream's flannel, k3s and CRI-O give their links the same names.
    if is_set_up(config)
        || ["ip", "ip6"].iter().any(|family| netwatch::table_exists(family, masquerade::TABLE))
    {
        keep(remove_links());
    }
    keep(
        host_firewall::remove(&config.cluster_cidrs)
            .context("removing accept rules from the host's firewall"),
    );
    for (family, table) in [
        ("ip", masquerade::TABLE),
        ("ip6", masquerade::TABLE),
        ("ip", guard::TABLE),
        ("ip6", guard::TABLE),
        ("ip", probe_answers::TABLE),
        ("ip6", probe_answers::TABLE),
        ("ip", cni::HOSTPORT_TABLE),
        ("ip6", cni::HOSTPORT_TABLE),
        ("ip", cni::MASQUERADE_TABLE),
        ("ip6", cni::MASQUERADE_TABLE),
    ] {
        keep(nft::delete_table(family, table).with_context(|| format!("removing table {family} {table}")));
    }
    keep(files::remove_all(config));
    first
}

fn remove_links() -> anyhow::Result<()> {
    let mut netlink = Netlink::open().context("opening netlink")?;
    let links = netlink.links().context("listing links")?;
    let bridge = links.iter().find(|l| l.name == cni::BRIDGE && l.kind == "bridge");

    let mut outcome = Ok(());
    for link in &links {
        let port = link.kind == "veth" && bridge.is_some_and(|b| link.master == Some(b.index));
        // An orphaned veth of ours whose bridge was already deleted.
        let leftover =
            link.kind == "veth" && link.master.is_none() && link.name.starts_with(netlink::pod_ports::PREFIX);
        if port || leftover || backend::is_tunnel(link) || bridge.is_some_and(|b| b.index == link.index) {
            match netlink.delete_link(link.index) {
                Err(e) if e.raw_os_error() != Some(libc::ENODEV) => {
                    outcome = outcome.and(Err(e).with_context(|| format!("deleting link {}", link.name)));
                }
                _ => {}
            }
        }
    }
    outcome
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;
    use testkit::netns::{Namespace, privileged};

    #[test]
    fn links_of_other_programs_stay() {
        if !privileged() {
            return;
        }
        Namespace::new().run(|| {
            let script = "ip link add cni0 type bridge && ip link add veth1234abcd type veth peer name peer";
            assert!(Command::new("sh").args(["-c", script]).status().unwrap().success());
            let directory = tempfile::tempdir().unwrap();
            let config = Config {
                cni_conf_dir: directory.path().into(),
                cni_bin_dir: directory.path().into(),
                subnet_env: directory.path().join("subnet.env"),
                cni_state_dir: directory.path().join("state"),
                ..Config::new("n", "10.244.0.0/16".parse().unwrap())
            };
            let exists = |name: &str| Netlink::open().unwrap().link(name).unwrap().is_some();

            cleanup(&config).unwrap();
            assert!(exists("cni0"), "the bridge of another plugin was removed");

            nft::apply(&format!("add table ip {}\n", masquerade::TABLE)).unwrap();
            cleanup(&config).unwrap();
            assert!(!exists("cni0"));
            assert!(exists("veth1234abcd"));
        });
    }
}
