//! The kernel settings that pods' packets depend on. `sysctl --system` and hardening tools turn them off again.

use std::time::Duration;

use anyhow::{Context, bail};
use ip_family::IpFamily;
use ipnet::IpNet;
use netlink::route::Netlink;

use crate::modules::{self, Missing};

/// How often the settings are read. The kernel sends no event when those of bridges change.
pub const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Without this setting, traffic between pods of one node bypasses Services and network policies.
fn bridge_filter_path(family: IpFamily) -> &'static str {
    match family {
        IpFamily::V4 => "/proc/sys/net/bridge/bridge-nf-call-iptables",
        IpFamily::V6 => "/proc/sys/net/bridge/bridge-nf-call-ip6tables",
    }
}

fn forwarding_path(family: IpFamily) -> &'static str {
    match family {
        IpFamily::V4 => "/proc/sys/net/ipv4/ip_forward",
        IpFamily::V6 => "/proc/sys/net/ipv6/conf/all/forwarding",
    }
}

/// Enables IP forwarding and passes bridged traffic through the service rules.
pub fn enable(family: IpFamily, netlink: &mut Netlink) -> anyhow::Result<()> {
    if family == IpFamily::V6 {
        keep_advertised_routes(netlink)?;
    }
    std::fs::write(forwarding_path(family), "1").context("enabling IP forwarding")?;

    if let Err(error) = modules::load_bridge_filter() {
        tracing::warn!(%error, "failed to load br_netfilter");
        return Ok(());
    }
    for path in IpFamily::ALL.map(bridge_filter_path) {
        if let Err(error) = std::fs::write(path, "1") {
            tracing::warn!(
                path,
                %error,
                "failed to set a sysctl; pods on this node may not reach each other through Services"
            );
        }
    }
    Ok(())
}

/// Repeats [`enable`] if a setting has been turned off. A read-only one, as in some containers, is left alone.
pub fn restore(family: IpFamily) -> anyhow::Result<()> {
    let mut paths = std::iter::once(forwarding_path(family)).chain(IpFamily::ALL.map(bridge_filter_path));
    let Some(path) = paths.find(|path| can_be_turned_on(path)) else { return Ok(()) };

    tracing::warn!(
        path,
        "another program turned off a sysctl that pods need; turning it on again. Look for it in /etc/sysctl.d"
    );
    enable(family, &mut Netlink::open().context("opening netlink")?)
}

/// Whether a setting is off, and writable.
fn can_be_turned_on(path: &str) -> bool {
    std::fs::read_to_string(path).is_ok_and(|value| value.trim() == "0")
        && std::fs::File::options().write(true).open(path).is_ok()
}

/// Fails unless bridged traffic passes the rules for network policies, in the IP families of these pod ranges.
pub fn check_bridge_filter(ranges: &[IpNet]) -> anyhow::Result<()> {
    for range in ranges {
        let path = bridge_filter_path(IpFamily::of(range.addr()));
        match std::fs::read_to_string(path) {
            Ok(value) if value.trim() != "0" => {}
            Ok(_) => bail!(
                "traffic between the pods of this node bypasses network policies and Services, because {path} is 0 and \
                 cannot be changed. Set it to 1, or make /proc/sys writable"
            ),
            Err(error) => bail!(Missing::BridgeFilter(format!("{path}: {error}"))),
        }
    }
    Ok(())
}

/// Fails if traffic between the pods of this machine would bypass network policies once the daemon runs. Loads
/// `br_netfilter`, but changes no setting.
pub fn check_bridge_filter_can_work(cluster_cidrs: &[IpNet]) -> anyhow::Result<()> {
    modules::load_bridge_filter()?;

    let mut ranges = cluster_cidrs.to_vec();
    ranges.retain(|range| !can_be_turned_on(bridge_filter_path(IpFamily::of(range.addr()))));
    check_bridge_filter(&ranges)
}

/// With IPv6 forwarding on, a node ignores router advertisements by default and loses its default route some
/// minutes later.
fn keep_advertised_routes(netlink: &mut Netlink) -> anyhow::Result<()> {
    let routes = netlink.routes().context("listing routes")?;
    for route in routes.iter().filter(|r| r.dst.prefix_len() == 0 && r.dst.addr().is_ipv6()) {
        let Some(link) = netlink.link_at(route.device).context("looking up a link")? else { continue };
        let path = format!("/proc/sys/net/ipv6/conf/{}/accept_ra", link.name);
        if std::fs::read_to_string(&path).is_ok_and(|value| value.trim() == "1") {
            std::fs::write(&path, "2").with_context(|| format!("writing {path}"))?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use testkit::netns::{Namespace, privileged};

    #[test]
    fn a_bridge_filter_that_is_off_fails_the_check_and_a_writable_one_allows_a_start() {
        if !privileged() {
            return;
        }
        if let Err(missing) = modules::load_bridge_filter() {
            prerequisites::kernel_lacks(&missing.to_string());
            return;
        }
        Namespace::new().run(|| {
            let ranges: [IpNet; 2] = ["10.244.0.0/16", "fd00:1::/56"].map(|range| range.parse().unwrap());
            check_bridge_filter(&ranges).unwrap();

            std::fs::write(bridge_filter_path(IpFamily::V6), "0").unwrap();
            check_bridge_filter_can_work(&ranges).unwrap();
            check_bridge_filter(&ranges[..1]).unwrap();
            let error = check_bridge_filter(&ranges).unwrap_err().to_string();
            assert!(error.contains("bridge-nf-call-ip6tables is 0"), "{error}");
        });
    }

    #[test]
    fn settings_that_were_turned_off_are_restored() {
        if !privileged() {
            return;
        }
        Namespace::new().run(|| {
            for family in IpFamily::ALL {
                enable(family, &mut Netlink::open().unwrap()).unwrap();

                let filters = IpFamily::ALL
                    .map(bridge_filter_path)
                    .into_iter()
                    .filter(|path| std::path::Path::new(path).exists());
                for path in filters.chain([forwarding_path(family)]) {
                    std::fs::write(path, "0").unwrap();
                    restore(family).unwrap();
                    assert_eq!(std::fs::read_to_string(path).unwrap(), "1\n", "{path}");
                }
            }
        });
    }
}
