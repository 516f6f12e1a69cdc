//! Gives the machine what a node needs and the network does not provide.

use std::io;
use std::net::IpAddr;

use anyhow::{Context, Result};
use ip_family::IpFamily;
use ipnet::IpNet;
use netwatch::netlink::{NLM_F_CREATE, NLM_F_EXCL, Payload, Protocol, Socket};

use crate::assumptions::{Assumptions, STAND_IN_INTERFACE};
use crate::config::Config;
use crate::facts::{Facts, family_number, ipv6_setting, ipv6_setting_path};

/// High, so that the administrator's own route to the services wins.
const ROUTE_METRIC: u32 = 1 << 30;
/// How the names of network cards begin.
const CARD_PREFIXES: [&str; 6] = ["eth", "en", "wl", "ww", "usb", "bond"];

/// Must precede the start of the components. A stand-in address stays until [`cleanup`], because running pods may
/// know it as their host's.
pub fn prepare(config: &Config, assumed: &Assumptions) -> Result<()> {
    let facts = Facts::read()?;
    if let Some(link) = facts.link(STAND_IN_INTERFACE).filter(|_| config.has_node) {
        // Their source is the address of the last run.
        for range in &config.service_ranges {
            delete(libc::RTM_DELROUTE, &route(*range, link.index))
                .context("remove the route to the services")?;
        }
    }
    restore(config, assumed, &facts)
}

/// Adds whatever is missing. If nothing is, it causes no event of the kernel.
pub(crate) fn restore(config: &Config, assumed: &Assumptions, facts: &Facts) -> Result<()> {
    for address in assumed.addresses.iter().filter(|address| address.is_stand_in()) {
        match ensure_link().and_then(|link| add_address(link, address.ip)) {
            // A control plane alone needs no root, and is reached over loopback.
            Err(error) if !config.has_node && error.kind() == io::ErrorKind::PermissionDenied => {}
            added => {
                added.with_context(|| format!("give {STAND_IN_INTERFACE} the address {}", address.ip))?
            }
        }
    }

    if config.has_node {
        keep_router_advertisements(config, facts);
        route_services(config, assumed, facts).context("set the route to the services")?;
    }
    Ok(())
}

pub fn has_stand_in_interface() -> bool {
    nix::net::if_::if_nametoindex(STAND_IN_INTERFACE).is_ok()
}

/// Removes the stand-in interface with its addresses and routes.
pub fn cleanup() -> Result<()> {
    if !has_stand_in_interface() {
        return Ok(());
    }
    delete(libc::RTM_DELLINK, &link()).with_context(|| format!("delete the interface {STAND_IN_INTERFACE}"))
}

/// With `accept_ra` 1, an interface that forwards ignores its router, and loses its route and addresses.
fn keep_router_advertisements(config: &Config, facts: &Facts) {
    if !config.pod_ranges.iter().any(|range| range.addr().is_ipv6()) {
        return;
    }

    for link in facts.links.iter().filter(|link| !link.is_internal()) {
        let name = &link.name;
        // Of the interfaces that appear later, most are those of pods, which must not become the host's router.
        let is_later_card =
            config.enables_ipv6_forwarding && CARD_PREFIXES.iter().any(|prefix| name.starts_with(prefix));
        let would_accept = is_later_card || ipv6_setting(name, "forwarding") == Some(0);
        if would_accept
            && ipv6_setting(name, "accept_ra") == Some(1)
            && let Err(error) = std::fs::write(ipv6_setting_path(name, "accept_ra"), "2")
        {
            tracing::warn!(%error, interface = %name, "failed to set the sysctl accept_ra to 2; the host may lose its IPv6 default route");
        }
    }
}

/// Without any route to a cluster IP, the kernel refuses the host's connections before a service's rules see them.
fn route_services(config: &Config, assumed: &Assumptions, facts: &Facts) -> io::Result<()> {
    for range in &config.service_ranges {
        let family = IpFamily::of(range.addr());
        let source = assumed.addresses.iter().find(|address| IpFamily::of(address.ip) == family);

        if let Some(source) = source.filter(|_| !facts.has_default_route(family)) {
            let mut message = route(*range, ensure_link()?);
            message.ip(libc::RTA_PREFSRC, source.ip);
            match create(libc::RTM_NEWROUTE, &message) {
                // The source is gone, or still being checked for duplicates. An event follows in both cases.
                Err(error) if error.raw_os_error() == Some(libc::EINVAL) => {}
                created => created?,
            }
        } else if let Some(link) = facts.link(STAND_IN_INTERFACE) {
            delete(libc::RTM_DELROUTE, &route(*range, link.index))?;
        }
    }
    Ok(())
}

/// Returns the interface's index. It is a bridge, because nodes need that module anyway and some kernels lack `dummy`.
fn ensure_link() -> io::Result<u32> {
    let mut message = link();
    message.nested(libc::IFLA_LINKINFO, |info| info.text(libc::IFLA_INFO_KIND, "bridge"));
    create(libc::RTM_NEWLINK, &message)?;
    Ok(nix::net::if_::if_nametoindex(STAND_IN_INTERFACE)?)
}

fn link() -> Payload {
    let up = libc::IFF_UP as u32;
    let mut message = Payload::default();
    message.raw(&[0, 0, up, up].map(u32::to_ne_bytes).concat());
    message.text(libc::IFLA_IFNAME, STAND_IN_INTERFACE);
    message
}

fn add_address(link: u32, ip: IpAddr) -> io::Result<()> {
    let mut message = Payload::default();
    message.raw(&[family_number(ip), IpNet::from(ip).prefix_len(), libc::IFA_F_NODAD as u8, 0]);
    message.raw(&link.to_ne_bytes());
    message.ip(libc::IFA_LOCAL, ip);
    // Valid for ever and never preferred, so that connections to other machines do not choose it as their source.
    message.attr(libc::IFA_CACHEINFO, &[0, u32::MAX, 0, 0].map(u32::to_ne_bytes).concat());
    create(libc::RTM_NEWADDR, &message)
}

fn route(range: IpNet, link: u32) -> Payload {
    let mut message = Payload::default();
    message.raw(&[family_number(range.addr()), range.prefix_len(), 0, 0]);
    message.raw(&[
        libc::RT_TABLE_MAIN,
        libc::RTPROT_BOOT,
        libc::RT_SCOPE_LINK,
        libc::RTN_UNICAST,
        0,
        0,
        0,
        0,
    ]);
    message.ip(libc::RTA_DST, range.network());
    message.u32(libc::RTA_OIF, link);
    message.u32(libc::RTA_PRIORITY, ROUTE_METRIC);
    message
}

fn create(request: u16, message: &Payload) -> io::Result<()> {
    match Socket::open(Protocol::Route)?.request(request, NLM_F_CREATE | NLM_F_EXCL, message) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        outcome => outcome,
    }
}

fn delete(request: u16, message: &Payload) -> io::Result<()> {
    match Socket::open(Protocol::Route)?.request(request, 0, message) {
        Err(error) if matches!(error.raw_os_error(), Some(libc::ESRCH | libc::ENODEV)) => Ok(()),
        outcome => outcome,
    }
}
