//! The `bridge` CNI plugin: connects a pod to a bridge of the host with a veth pair, sets the addresses and routes
//! inside the pod, and gives the bridge the gateway address.

use std::fs::File;
use std::hash::{BuildHasher, Hasher, RandomState};
use std::net::IpAddr;
use std::os::fd::AsFd;

use ipnet::IpNet;
use netlink::route::{Link, Mac, Netlink, Route};

use super::vlan::Vlans;
use super::{ipam, masquerade, sysctl};
use crate::netns;
use crate::request::{Command, Request};
use crate::types::{Address, Doing, Error, Interface, Route as ResultRoute, Success, UNSUPPORTED_FIELD};

/// The plugin's settings, from the network configuration.
struct Conf {
    bridge: String,
    /// True if the bridge gets the gateway's address, and the host forwards packets.
    is_gateway: bool,
    /// True if the pod also gets a default route through the gateway.
    default_gateway: bool,
    /// True if a conflicting address of the bridge is replaced, instead of causing an error.
    force_address: bool,
    masquerade: bool,
    hairpin: bool,
    promiscuous: bool,
    isolated: bool,
    /// True if the pod's interface is left down and without addresses (`disableContainerInterface`).
    disable_interface: bool,
    /// The MTU of the bridge and the veth pair; 0 if it is not configured.
    mtu: u32,
    mac: Option<Mac>,
    vlans: Option<Vlans>,
}

/// Parses and validates the plugin's settings.
fn read_conf(request: &Request) -> Result<Conf, Error> {
    if request.config.get("macspoofchk").is_some_and(|value| !value.is_null() && *value != false) {
        return Err(Error::new(UNSUPPORTED_FIELD, "bridge: macspoofchk is not supported"));
    }

    let mac = [
        request.config["runtimeConfig"]["mac"].as_str(),
        request.config["args"]["cni"]["mac"].as_str(),
        request.args.get("MAC").map(String::as_str),
        request.config["mac"].as_str(),
    ];
    let mac = mac.into_iter().flatten().find(|m| !m.is_empty());
    let conf = Conf {
        bridge: match request.text("bridge") {
            "" => "cni0".into(),
            name => name.into(),
        },
        is_gateway: request.flag("isGateway") || request.flag("isDefaultGateway"),
        default_gateway: request.flag("isDefaultGateway"),
        force_address: request.flag("forceAddress"),
        masquerade: masquerade::wanted(&request.config),
        hairpin: request.flag("hairpinMode"),
        promiscuous: request.flag("promiscMode"),
        isolated: request.flag("portIsolation"),
        disable_interface: request.flag("disableContainerInterface"),
        mtu: request.config["mtu"].as_u64().unwrap_or(0) as u32,
        mac: mac.map(|m| m.parse::<Mac>().map_err(|e| Error::config(e.to_string()))).transpose()?,
        vlans: Vlans::read(&request.config)?,
    };

    if conf.hairpin && conf.promiscuous {
        return Err(Error::config("cannot set hairpin mode and promiscuous mode at the same time."));
    }
    if conf.bridge.len() > 15 || conf.bridge.contains(['/', ' ', ':']) {
        return Err(Error::config(format!("invalid bridge name {:?}", conf.bridge)));
    }
    Ok(conf)
}

/// The first address after the network address of `net`, which by convention is the gateway's.
pub fn first_address(net: IpNet) -> IpAddr {
    match net.network() {
        IpAddr::V4(v4) => IpAddr::V4((u32::from(v4) + 1).into()),
        IpAddr::V6(v6) => IpAddr::V6((u128::from(v6) + 1).into()),
    }
}

fn default_route(v4: bool) -> IpNet {
    let any: IpAddr = if v4 { IpAddr::from([0; 4]) } else { IpAddr::from([0; 16]) };
    IpNet::from(any).supernet_to(0)
}

trait Supernet {
    fn supernet_to(self, prefix: u8) -> IpNet;
}

impl Supernet for IpNet {
    fn supernet_to(self, prefix: u8) -> IpNet {
        IpNet::new(self.addr(), prefix).map_or(self, |n| n.trunc())
    }
}

/// Completes the IPAM result `success`. If the bridge is the gateway, an address without a gateway gets the first
/// address of its network as one. If it is the default gateway, the missing default routes are added too.
fn complete(conf: &Conf, success: &mut Success) {
    for ip in &mut success.ips {
        // The pod's interface is the third in the result, after the bridge and the host's end of the veth pair.
        ip.interface = Some(2);
        if conf.is_gateway && ip.gateway.is_none() {
            ip.gateway = Some(first_address(ip.address));
        }
    }
    if !conf.default_gateway {
        return;
    }
    for v4 in [true, false] {
        let default = default_route(v4);
        let gateway =
            success.ips.iter().find(|ip| ip.address.addr().is_ipv4() == v4).and_then(|ip| ip.gateway);
        if gateway.is_some() && !success.routes.iter().any(|r| r.dst == default) {
            success.routes.push(ResultRoute { dst: default, gw: gateway, rest: Default::default() });
        }
    }
}

/// Returns the configured bridge, after creating it if it is missing and setting it up. `gateway` is the address that
/// the bridge is going to get, from which a new bridge's MAC address is derived; `None` if it is no gateway.
fn ensure_bridge(netlink: &mut Netlink, conf: &Conf, gateway: Option<IpAddr>) -> Result<Link, Error> {
    let name = &conf.bridge;
    let find = |netlink: &mut Netlink| netlink.link(name).doing(|| format!("failed to find bridge {name:?}"));
    let link = match find(netlink)? {
        Some(link) => link,
        None => {
            // Set an explicit MAC address. Otherwise the bridge takes the lowest of its ports', which changes as pods
            // come and go.
            let mac = gateway.map_or_else(Mac::random, Mac::from_ip);
            let created = match conf.vlans {
                Some(_) => netlink.create_filtering_bridge(name, conf.mtu),
                None => netlink.create_bridge(name, conf.mtu, Some(mac)),
            };
            match created {
                Err(e) if conf.vlans.is_some() && e.raw_os_error() == Some(libc::EOPNOTSUPP) => {
                    return Err(Error::generic("VLANs need a kernel with CONFIG_BRIDGE_VLAN_FILTERING"));
                }
                Err(e) if e.raw_os_error() != Some(libc::EEXIST) => {
                    return Err(e).doing(|| format!("could not add {name:?}"));
                }
                _ => {}
            }
            find(netlink)?.ok_or_else(|| Error::generic(format!("bridge {name:?} disappeared")))?
        }
    };

    if link.kind != "bridge" {
        return Err(Error::generic(format!("{name:?} already exists but is not a bridge")));
    }
    // Turning the filter on would cut off the tagged traffic of the bridge's other ports.
    if conf.vlans.is_some()
        && !netlink.filters_vlans(link.index).doing(|| format!("failed to read {name:?}"))?
    {
        return Err(Error::generic(format!(
            "bridge {name:?} does not separate VLANs. Name another, or run: ip link set {name} type bridge vlan_filtering 1"
        )));
    }

    if gateway.is_some() {
        // Ignore router advertisements, even in an IPv4 network. A pod could otherwise become the host's IPv6 router.
        let _ = sysctl(&format!("net/ipv6/conf/{name}/accept_ra"), "0");
    }
    if !link.up {
        netlink.set_up(link.index).doing(|| format!("failed to set bridge {name:?} up"))?;
    }
    if conf.promiscuous {
        netlink
            .set_promiscuous(link.index)
            .doing(|| format!("could not set promiscuous mode on {name:?}"))?;
    }
    Ok(link)
}

/// Returns the link that gets the gateway's address. That is the bridge itself, or for a VLAN a veth named `BRIDGE.ID`,
/// which is created if needed and whose peer is a bridge port in that VLAN.
fn gateway_link(netlink: &mut Netlink, conf: &Conf, bridge: &Link) -> Result<Link, Error> {
    let Some(id) = conf.vlans.as_ref().and_then(|vlans| vlans.native) else { return Ok(bridge.clone()) };
    let name = format!("{}.{id}", bridge.name);
    let port_name = format!("veth{:x}v{id}", bridge.index);
    let failed = || format!("failed to set up the VLAN's gateway {name:?}");

    let host = File::open("/proc/thread-self/ns/net").doing(failed)?;
    match netlink.create_veth(&port_name, Some(bridge.index), bridge.mtu, &name, None, host.as_fd()) {
        Err(e) if e.raw_os_error() == Some(libc::EEXIST) => {}
        created => created.doing(failed)?,
    }
    // There is no such port if the administrator has made the gateway's link.
    if let Some(port) = netlink.link(&port_name).doing(failed)? {
        netlink.set_native_vlan(port.index, id).doing(failed)?;
    }

    let gateway = netlink.link(&name).doing(failed)?.ok_or_else(|| Error::generic(failed()))?;
    let _ = sysctl(&format!("net/ipv6/conf/{name}/accept_ra"), "0");
    netlink.set_up(gateway.index).doing(failed)?;
    Ok(gateway)
}

/// Gives the link `bridge` the gateway address of `ip`. A conflicting address is replaced with `forceAddress`, and is
/// an error otherwise.
fn ensure_gateway(netlink: &mut Netlink, conf: &Conf, bridge: &Link, ip: &Address) -> Result<(), Error> {
    let Some(gateway) = ip.gateway else { return Ok(()) };
    let Ok(wanted) = IpNet::new(gateway, ip.address.prefix_len()) else { return Ok(()) };
    let name = &bridge.name;
    for have in netlink.addresses(bridge.index).doing(|| format!("could not get addresses of {name:?}"))? {
        if have == wanted {
            return Ok(());
        }
        let same_family = have.addr().is_ipv4() == wanted.addr().is_ipv4();
        let overlap = have.contains(&wanted.network()) || wanted.contains(&have.network());
        if same_family && (wanted.addr().is_ipv4() || overlap) {
            if !conf.force_address {
                let msg = format!(
                    "failed to set bridge addr: {name:?} already has an IP address different from {wanted}"
                );
                return Err(Error::generic(msg));
            }
            netlink
                .delete_address(bridge.index, have)
                .doing(|| format!("could not remove IP address from {name:?}"))?;
        }
    }
    netlink.add_address(bridge.index, wanted).doing(|| format!("could not add IP address to {name:?}"))
}

/// Configures the interface inside the pod's network namespace `ns`: adds the addresses from the IPAM result `success`,
/// sets the interface up, and adds the routes. If `up` is false, the interface is left as it is. Returns the
/// interface's link.
fn configure_pod(request: &Request, ns: &File, success: &Success, up: bool) -> Result<Link, Error> {
    let ifname = &request.ifname;
    netns::within(ns, &request.netns, |netlink| {
        let link = netlink
            .link(ifname)
            .doing(|| format!("failed to look up {ifname:?}"))?
            .ok_or_else(|| Error::generic(format!("failed to look up {ifname:?}: Link not found")))?;
        if !up {
            return Ok(link);
        }

        if success.ips.iter().any(|ip| ip.address.addr().is_ipv6()) {
            for scope in ["all", "default", "lo", ifname] {
                let _ = sysctl(&format!("net/ipv6/conf/{scope}/disable_ipv6"), "0");
            }
        }
        // Announce the address to the neighbours.
        let _ = sysctl(&format!("net/ipv4/conf/{ifname}/arp_notify"), "1");
        for ip in &success.ips {
            netlink
                .add_address(link.index, ip.address)
                .doing(|| format!("failed to add IP addr {} to {ifname:?}", ip.address))?;
        }
        netlink.set_up(link.index).doing(|| format!("failed to set {ifname:?} UP"))?;

        for route in &success.routes {
            let v4 = route.dst.addr().is_ipv4();
            let gateway = route.gw.or_else(|| {
                success.ips.iter().find(|ip| ip.address.addr().is_ipv4() == v4).and_then(|ip| ip.gateway)
            });
            let new = match gateway {
                Some(gateway) => Route::via(route.dst, gateway, link.index),
                None => Route::on_device(route.dst, link.index),
            };
            netlink
                .add_route(&new)
                .doing(|| format!("failed to add route '{} via {gateway:?} dev {ifname}'", route.dst))?;
        }
        Ok(link)
    })
}

/// The CNI command ADD: connects a new pod to the configured bridge, and gives it addresses and routes if an IPAM
/// plugin is configured. After a failure, it tries to remove the pod's link and release the addresses.
pub fn add(request: &Request) -> Result<Success, Error> {
    let conf = read_conf(request)?;
    let layer3 = request.config["ipam"]["type"].as_str().is_some_and(|t| !t.is_empty());
    if layer3 && conf.disable_interface {
        return Err(Error::config("cannot use IPAM when DisableContainerInterface flag is set"));
    }
    let ns = netns::open(&request.netns)?
        .ok_or_else(|| Error::generic(format!("failed to open netns {:?}: no such file", request.netns)))?;

    // Reserve the addresses. Without an IPAM plugin, the pod gets only a link.
    let mut success = match layer3 {
        true => ipam(Command::Add, request)?.unwrap_or_default(),
        false => Success::default(),
    };

    let attached = (|| {
        if layer3 && success.ips.is_empty() {
            return Err(Error::generic("IPAM plugin returned missing IP config"));
        }
        complete(&conf, &mut success);
        attach(request, &conf, &ns, success.clone())
    })();

    if attached.is_err() {
        if layer3 {
            let _ = ipam(Command::Del, request);
        }
        let _ = remove_link(request);
    }
    attached
}

/// Creates and configures the pod's links, gateway and masquerading for the addresses in `success`. Returns `success`
/// with the interfaces added.
fn attach(request: &Request, conf: &Conf, ns: &File, mut success: Success) -> Result<Success, Error> {
    let mut netlink = Netlink::open().doing(|| "failed to open netlink".into())?;
    let gateway = success.ips.iter().find_map(|ip| ip.gateway).filter(|_| conf.is_gateway);
    let bridge = ensure_bridge(&mut netlink, conf, gateway)?;

    let mac = conf.mac.or_else(|| success.ips.first().map(|ip| Mac::from_ip(ip.address.addr())));
    let is_pod_network = conf.bridge == crate::BRIDGE && request.ifname == "eth0";
    let first_ip = success.ips.first().filter(|_| is_pod_network);
    let port_name = first_ip.map(|ip| netlink::pod_ports::name(ip.address.addr()));
    let host = create_pair(&mut netlink, request, conf, &bridge, port_name, mac, ns)?;
    if conf.hairpin {
        netlink
            .set_hairpin(host.index, true)
            .doing(|| format!("failed to setup hairpin mode for {}", host.name))?;
    }
    if conf.isolated {
        netlink
            .set_isolated(host.index, true)
            .doing(|| format!("failed to set isolated on for {}", host.name))?;
    }
    if let Some(vlans) = &conf.vlans {
        vlans.apply(&mut netlink, &host)?;
    }

    let pod = configure_pod(request, ns, &success, !conf.disable_interface)?;
    if conf.is_gateway {
        let gateway_link = gateway_link(&mut netlink, conf, &bridge)?;
        for ip in &success.ips {
            ensure_gateway(&mut netlink, conf, &gateway_link, ip)?;
            let key = if ip.address.addr().is_ipv4() {
                "net/ipv4/ip_forward"
            } else {
                "net/ipv6/conf/all/forwarding"
            };
            sysctl(key, "1")?;
        }
    }

    if conf.masquerade {
        for ip in &success.ips {
            masquerade::add(ip.address, &owner_of(request))?;
        }
    }

    let show = |mac: Option<Mac>| mac.map(|m| m.to_string()).unwrap_or_default();
    success.interfaces = vec![
        Interface { name: bridge.name.clone(), mac: show(bridge.mac), ..Default::default() },
        Interface { name: host.name.clone(), mac: show(host.mac), ..Default::default() },
        Interface {
            name: request.ifname.clone(),
            mac: show(pod.mac),
            sandbox: request.netns.clone(),
            ..Default::default()
        },
    ];
    if success.dns.is_empty()
        && let Some(dns) = request.config["dns"].as_object()
    {
        success.dns = dns.clone();
    }
    Ok(success)
}

/// Creates the veth pair between the bridge and the pod's network namespace `ns`, and returns the host's end. That end
/// gets `preferred_name` if the name is free, and otherwise a random name. `mac` is for the pod's end.
fn create_pair(
    netlink: &mut Netlink,
    request: &Request,
    conf: &Conf,
    bridge: &Link,
    mut preferred_name: Option<String>,
    mac: Option<Mac>,
    ns: &File,
) -> Result<Link, Error> {
    let mtu = if conf.mtu > 0 { conf.mtu } else { bridge.mtu };
    for _ in 0..10 {
        let random_name = || format!("veth{:08x}", RandomState::new().build_hasher().finish() as u32);
        let name = preferred_name.take().unwrap_or_else(random_name);
        match netlink.create_veth(&name, Some(bridge.index), mtu, &request.ifname, mac, ns.as_fd()) {
            Ok(()) => {
                return netlink
                    .link(&name)
                    .doing(|| format!("failed to look up {name:?}"))?
                    .ok_or_else(|| Error::generic(format!("veth {name} disappeared")));
            }
            // The name may be taken on either side; retrying with another name helps only on the host side.
            Err(e) if e.raw_os_error() == Some(libc::EEXIST) => {
                let there = netns::within(ns, &request.netns, |pod| {
                    pod.link(&request.ifname).doing(|| "failed to list links".into())
                })?;
                if there.is_some() {
                    let msg = format!("container veth name {:?} already exists", request.ifname);
                    return Err(Error::generic(msg));
                }
            }
            Err(e) => return Err(e).doing(|| "failed to make veth pair".into()),
        }
    }
    Err(Error::generic("failed to find a unique veth name"))
}

/// The label of the masquerading rules for the pod interface that `request` is about: `network/container/interface`.
fn owner_of(request: &Request) -> String {
    let id: String = request.container_id.chars().take(64).collect();
    let network: String = request.network().chars().take(40).collect();
    format!("{network}/{id}/{}", request.ifname)
}

/// Deletes the pod's interface, and with it the veth pair. Succeeds if the interface or the namespace is gone already.
fn remove_link(request: &Request) -> Result<(), Error> {
    let Some(ns) = netns::open(&request.netns)? else { return Ok(()) };
    let ifname = &request.ifname;
    netns::within(&ns, &request.netns, |netlink| {
        let Some(link) = netlink.link(ifname).doing(|| format!("failed to lookup {ifname:?}"))? else {
            return Ok(());
        };
        match netlink.delete_link(link.index) {
            Err(e) if e.raw_os_error() != Some(libc::ENODEV) => {
                Err(e).doing(|| format!("failed to delete {ifname:?}"))
            }
            _ => Ok(()),
        }
    })
}

/// The CNI command DEL: releases the pod's addresses, and removes its link and its masquerading rules.
pub fn del(request: &Request) -> Result<(), Error> {
    let conf = read_conf(request)?;
    ipam(Command::Del, request)?;
    // Deleting a namespace deletes the veth pair. A namespace that cannot be entered is treated as deleted.
    match remove_link(request) {
        Err(e)
            if netns::open(&request.netns).is_ok_and(|ns| ns.is_some()) && !e.msg.contains("enter netns") =>
        {
            return Err(e);
        }
        _ => {}
    }
    if conf.masquerade {
        let owner = owner_of(request);
        masquerade::retain(|o| o != owner)?;
    }
    Ok(())
}

/// The CNI command CHECK: verifies that the bridge, links, addresses and routes of the earlier ADD are still in place.
pub fn check(request: &Request) -> Result<(), Error> {
    let conf = read_conf(request)?;
    ipam(Command::Check, request)?;
    let Some(previous) = request.previous()? else {
        return Err(Error::config("Required prevResult missing"));
    };

    let mut netlink = Netlink::open().doing(|| "failed to open netlink".into())?;
    let bridge = match netlink.link(&conf.bridge).doing(|| "failed to find the bridge".into())? {
        Some(link) if link.kind == "bridge" => link,
        Some(link) => {
            return Err(Error::generic(format!("Interface {} does not exist as a bridge", link.name)));
        }
        None => return Err(Error::generic(format!("Interface {} not found", conf.bridge))),
    };

    let in_pod = |i: &&Interface| i.sandbox == request.netns && i.name == request.ifname;
    let Some(want) = previous.interfaces.iter().find(in_pod) else {
        let msg = format!("Sandbox in prevResult doesn't match configured netns: {}", request.netns);
        return Err(Error::generic(msg));
    };
    for interface in previous.interfaces.iter().filter(|i| i.sandbox.is_empty() && i.name != conf.bridge) {
        match netlink.link(&interface.name).doing(|| "failed to find a link".into())? {
            Some(link) if link.master == Some(bridge.index) => {}
            Some(_) => {
                let msg = format!("{} is not a port of {}", interface.name, conf.bridge);
                return Err(Error::generic(msg));
            }
            None => return Err(Error::generic(format!("Interface {} not found", interface.name))),
        }
    }

    let ns = netns::open(&request.netns)?
        .ok_or_else(|| Error::generic(format!("failed to open netns {:?}: no such file", request.netns)))?;
    netns::within(&ns, &request.netns, |netlink| {
        let ifname = &request.ifname;
        let link =
            netlink.link(ifname).doing(|| "failed to find the pod's link".into())?.ok_or_else(|| {
                Error::generic(format!("Container Interface name in prevResult: {ifname} not found"))
            })?;
        if !want.mac.is_empty() && link.mac.is_some_and(|m| !m.to_string().eq_ignore_ascii_case(&want.mac)) {
            let msg =
                format!("Interface {ifname} Mac {:?} doesn't match container Mac: {}", link.mac, want.mac);
            return Err(Error::generic(msg));
        }

        let have = netlink.addresses(link.index).doing(|| "failed to list addresses".into())?;
        if let Some(lost) = previous.ips.iter().find(|ip| !have.contains(&ip.address)) {
            return Err(Error::generic(format!(
                "Failed to match addr {} on interface {ifname}",
                lost.address
            )));
        }

        let have = netlink.routes().doing(|| "failed to list routes".into())?;
        let missing = previous.routes.iter().find(|want| {
            !have.iter().any(|r| r.dst == want.dst && (want.gw.is_none() || r.gateway == want.gw))
        });
        match missing {
            Some(route) => {
                Err(Error::generic(format!("Expected Route {} not found in routing table", route.dst)))
            }
            None => Ok(()),
        }
    })
}

/// The CNI command GC: releases the addresses and masquerading rules of this network's pod interfaces that the runtime
/// does not list in the request as still valid.
pub fn gc(request: &Request) -> Result<(), Error> {
    ipam(Command::Gc, request)?;
    if !masquerade::wanted(&request.config) {
        return Ok(());
    }
    let valid: Vec<String> = request
        .valid_attachments()
        .into_iter()
        .map(|(container_id, ifname)| owner_of(&Request { container_id, ifname, ..request.clone() }))
        .collect();
    let prefix: String = request.network().chars().take(40).chain(['/']).collect();
    masquerade::retain(|o| !o.starts_with(&prefix) || valid.iter().any(|v| v == o))
}

/// The CNI command STATUS: succeeds if the settings are valid and the IPAM plugin is ready.
pub fn status(request: &Request) -> Result<(), Error> {
    read_conf(request)?;
    ipam(Command::Status, request).map(|_| ())
}
