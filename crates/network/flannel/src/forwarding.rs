//! The kernel settings that pods' packets depend on. `sysctl --system` and hardening tools turn them off again.

use std::time::Duration;

use anyhow::Context;
use netlink::route::Netlink;

use crate::family::Family;

/// How often the settings are read. The kernel sends no event when those of bridges change.
pub const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Without these, traffic between pods of one node bypasses services and network policies.
const BRIDGE_FILTERS: [&str; 2] =
    ["/proc/sys/net/bridge/bridge-nf-call-iptables", "/proc/sys/net/bridge/bridge-nf-call-ip6tables"];

fn forwarding_path(family: Family) -> &'static str {
    match family {
        Family::V4 => "/proc/sys/net/ipv4/ip_forward",
        Family::V6 => "/proc/sys/net/ipv6/conf/all/forwarding",
    }
}

/// Enables IP forwarding and passes bridged traffic through the service rules.
pub fn enable(family: Family, netlink: &mut Netlink) -> anyhow::Result<()> {
    if family == Family::V6 {
        keep_advertised_routes(netlink)?;
    }
    std::fs::write(forwarding_path(family), "1").context("enabling IP forwarding")?;

    if let Err(error) = crate::modules::load_bridge_filter() {
        tracing::warn!(%error, "failed to load br_netfilter; pods cannot reach Services backed by pods on this node");
        return Ok(());
    }
    for path in BRIDGE_FILTERS {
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
pub fn restore(family: Family) -> anyhow::Result<()> {
    let needs_restoring = |path: &&str| {
        std::fs::read_to_string(path).is_ok_and(|value| value.trim() == "0")
            && std::fs::File::options().write(true).open(path).is_ok()
    };
    let mut paths = std::iter::once(forwarding_path(family)).chain(BRIDGE_FILTERS);
    let Some(path) = paths.find(needs_restoring) else { return Ok(()) };

    tracing::warn!(
        path,
        "another program turned off a sysctl that pods need; turning it on again. Look for it in /etc/sysctl.d"
    );
    enable(family, &mut Netlink::open().context("opening netlink")?)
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
    fn settings_that_were_turned_off_are_restored() {
        if !privileged() {
            return;
        }
        Namespace::new().run(|| {
            for family in Family::ALL {
                enable(family, &mut Netlink::open().unwrap()).unwrap();

                let filters = BRIDGE_FILTERS.into_iter().filter(|path| std::path::Path::new(path).exists());
                for path in filters.chain([forwarding_path(family)]) {
                    std::fs::write(path, "0").unwrap();
                    restore(family).unwrap();
                    assert_eq!(std::fs::read_to_string(path).unwrap(), "1\n", "{path}");
                }
            }
        });
    }
}
