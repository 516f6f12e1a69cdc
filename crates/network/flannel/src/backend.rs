//! Routes to the pods of other nodes.

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;

use anyhow::Context;
use cni::BRIDGE;
use erased::Sort;
use ip_family::IpFamily;
use ipnet::IpNet;
use netlink::route::{Entries, Link, Mac, Neighbour, Netlink, ReportedNeighbour, Route, Vxlan};

use crate::config::{Backend, Config, Tuning, iface_address};
use crate::lease::{End, Node, Peer};
use crate::links::Event;
use crate::wireguard;

/// Encapsulation overhead: the IP, UDP, VXLAN and Ethernet headers.
fn vxlan_overhead(family: IpFamily) -> u32 {
    match family {
        IpFamily::V4 => 50,
        IpFamily::V6 => 70,
    }
}

/// The interface to the other nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct External {
    pub index: u32,
    pub name: String,
    pub mtu: u32,
    pub ip: IpAddr,
}

/// Finds the external interface for an IP family: the configured one, else that of the default route, else the one
/// with the node's address, else the first with an externally reachable address.
pub fn find_external(
    netlink: &mut Netlink,
    config: &Config,
    node: &Node,
    family: IpFamily,
) -> anyhow::Result<External> {
    let links = netlink.links().context("listing links")?;
    let addresses = netlink.all_addresses().context("listing addresses")?;
    let first_of = |index: u32| {
        let mut mine = addresses.iter().filter(|(i, _)| *i == index).map(|(_, net)| net.addr());
        mine.find(|ip| IpFamily::of(*ip) == family && is_reachable(*ip))
    };
    let carrier = |ip: IpAddr| addresses.iter().find(|(_, net)| net.addr() == ip).map(|(index, _)| *index);
    let by_node = || node.internal_ip(family).and_then(carrier);
    let chosen: (u32, Option<IpAddr>) = match &config.iface {
        Some(iface) => match iface_address(iface) {
            Some(ip) if IpFamily::of(ip) == family => {
                (carrier(ip).with_context(|| format!("no interface has the address {ip}"))?, Some(ip))
            }
            // The configured address is of the other IP family. Use its interface, unless the node's address is on another one.
            Some(ip) => {
                let index = by_node().or_else(|| carrier(ip));
                (index.with_context(|| format!("no interface has the address {ip}"))?, None)
            }
            None => {
                let link = links.iter().find(|l| l.name == *iface);
                (link.with_context(|| format!("no interface is called {iface}"))?.index, None)
            }
        },
        None => {
            let routes = netlink.routes().context("listing routes")?;
            let mut defaults: Vec<&Route> = routes
                .iter()
                .filter(|r| r.dst.prefix_len() == 0 && IpFamily::of(r.dst.addr()) == family && r.device != 0)
                .collect();
            defaults.order_by_key(|r| r.metric);
            let by_route = defaults.first().map(|r| r.device);
            let any = || links.iter().find(|l| l.up && !is_ours(l) && first_of(l.index).is_some());
            let index = by_route.or_else(by_node).or_else(|| any().map(|l| l.index));
            (index.context("found no interface to the other nodes; set one")?, None)
        }
    };
    let link = links.iter().find(|l| l.index == chosen.0).context("the interface disappeared")?;
    // Prefer the node's address if this interface has it, because the other nodes know it.
    let internal = node.internal_ip(family).filter(|ip| carrier(*ip) == Some(link.index));
    let ip = chosen.1.or(internal).or_else(|| first_of(link.index)).or(config.public_ip(family));
    let ip = ip.with_context(|| format!("{} has no {family} address", link.name))?;
    Ok(External { index: link.index, name: link.name.clone(), mtu: link.mtu, ip })
}

fn is_reachable(ip: IpAddr) -> bool {
    !ip.is_loopback()
        && match ip {
            IpAddr::V4(v4) => !v4.is_link_local(),
            IpAddr::V6(v6) => !v6.is_unicast_link_local(),
        }
}

fn is_ours(link: &Link) -> bool {
    link.name == BRIDGE || is_tunnel(link) || link.kind == "veth" && link.master.is_some()
}

/// Whether a link is a tunnel of flannel's, of whichever network.
pub fn is_tunnel(link: &Link) -> bool {
    match link.kind.as_str() {
        "vxlan" => ["flannel.", "flannel-v6."].iter().any(|prefix| link.name.starts_with(prefix)),
        "wireguard" => IpFamily::ALL.iter().any(|family| link.name == wireguard::device_name(*family)),
        _ => false,
    }
}

/// The name of the backend's tunnel for an IP family, if it has one.
pub fn tunnel_name(backend: Backend, family: IpFamily) -> Option<String> {
    match backend {
        Backend::Vxlan { vni, .. } => Some(vxlan_name(vni, family)),
        Backend::Wireguard(_) => Some(wireguard::device_name(family).to_owned()),
        Backend::HostGw => None,
    }
}

fn vxlan_name(vni: u32, family: IpFamily) -> String {
    match family {
        IpFamily::V4 => format!("flannel.{vni}"),
        IpFamily::V6 => format!("flannel-v6.{vni}"),
    }
}

/// Where a route sends the packets for a destination. Routes are compared by this, as the kernel fills in other fields.
#[derive(PartialEq, Eq, Hash)]
struct NextHop {
    destination: IpNet,
    gateway: Option<IpAddr>,
    device: u32,
}

impl NextHop {
    fn of(route: &Route) -> NextHop {
        NextHop { destination: route.dst, gateway: route.gateway, device: route.device }
    }
}

/// The kernel state of a backend for one IP family.
pub struct Network {
    netlink: Netlink,
    backend: Backend,
    /// The networks of the external interface, whose nodes need no tunnel; empty without direct routing.
    direct: Vec<IpNet>,
    pub family: IpFamily,
    pub lease: IpNet,
    device: u32,
    wireguard: Option<wireguard::Device>,
    pub external: External,
    /// The tunnel endpoint that this node announces.
    pub end: Option<End>,
    pub mtu: u32,
    /// The peers programmed into the kernel, by node name.
    peers: HashMap<String, Peer>,
}

impl Network {
    /// Creates the tunnel device if the backend needs one. A new device gets `mac`, the previously announced
    /// address, if any.
    pub fn start(
        mut netlink: Netlink,
        backend: Backend,
        tuning: Tuning,
        external: External,
        lease: IpNet,
        mac: Option<Mac>,
    ) -> anyhow::Result<Network> {
        let family = IpFamily::of(lease.addr());
        let outer = tuning.mtu.unwrap_or(external.mtu);
        let mut direct = vec![];
        // Links that carry IPv6 have an MTU of 1280 at least.
        let least = if family == IpFamily::V4 { 576 } else { 1280 };
        let mut encrypted = None;
        let (device, end, mtu) = match backend {
            Backend::HostGw => (external.index, None, outer),
            Backend::Wireguard(settings) => {
                let mtu = wireguard::mtu(outer, least);
                let device = wireguard::Device::ensure(&mut netlink, family, mtu, settings)?;
                give_address(&mut netlink, device.index, lease)?;
                let (index, end) = (device.index, device.end);
                encrypted = Some(device);
                (index, Some(end), mtu)
            }
            Backend::Vxlan { vni, port } => {
                let mtu = outer.saturating_sub(vxlan_overhead(family)).max(least);
                // The kernel refuses a tunnel whose packets exceed its interface's MTU. A lone node must still start.
                let fits = mtu + vxlan_overhead(family) <= external.mtu;
                let wanted = Vxlan {
                    vni,
                    port,
                    local: Some(external.ip),
                    device: if fits { external.index } else { 0 },
                    learning: tuning.learning,
                    gbp: tuning.gbp,
                };
                if tuning.direct_routing {
                    let all =
                        netlink.addresses(external.index).context("listing the interface's addresses")?;
                    let reachable =
                        all.iter().filter(|n| IpFamily::of(n.addr()) == family && is_reachable(n.addr()));
                    direct.extend(reachable.map(IpNet::trunc));
                }
                let link = ensure_vxlan(&mut netlink, &vxlan_name(vni, family), mtu, mac, &wanted)?;
                give_address(&mut netlink, link.index, lease)?;
                (link.index, link.mac.map(End::Vxlan), mtu)
            }
        };
        let peers = HashMap::new();
        let wireguard = encrypted;
        Ok(Network { netlink, backend, direct, family, lease, device, wireguard, external, end, mtu, peers })
    }

    /// The index of the tunnel, if it has neighbour and forwarding entries.
    pub fn vxlan_device(&self) -> Option<u32> {
        matches!(self.backend, Backend::Vxlan { .. }).then_some(self.device)
    }

    /// Whether an event may call for a [repair](Network::repair). Setting a route or an entry that any peer needs does
    /// not, so two peers with the same subnet or MAC address cause no endless repairs.
    pub fn is_affected_by(&self, event: &Event) -> bool {
        match event {
            Event::Link(index) | Event::Address(index) => [self.device, self.external.index].contains(index),
            Event::RouteDeleted(dst) => self.peers.values().any(|p| p.subnet == *dst),
            Event::RouteSet(route) => {
                let peers = self.peers.values().filter(|peer| peer.subnet == route.dst);
                let wanted: Vec<NextHop> = peers.map(|peer| NextHop::of(&self.route(peer))).collect();
                !wanted.is_empty() && !wanted.contains(&NextHop::of(route))
            }
            Event::NeighbourDeleted(entry) => !self.wanted_in_place_of(entry).is_empty(),
            Event::NeighbourSet(entry) => {
                let wanted = self.wanted_in_place_of(entry);
                !wanted.is_empty() && entry.plain().is_none_or(|entry| !wanted.contains(&entry))
            }
        }
    }

    /// The peers' entries that have the key of `entry`: the MAC address of a forwarding entry, or a neighbour's IP address.
    fn wanted_in_place_of(&self, entry: &ReportedNeighbour) -> Vec<Neighbour> {
        if entry.device != self.device {
            return vec![];
        }

        let all = self.peers.values().filter_map(|peer| self.entries(peer));
        if entry.is_forwarding {
            all.map(|(_, fdb)| fdb).filter(|fdb| Some(fdb.mac) == entry.mac).collect()
        } else {
            all.map(|(arp, _)| arp).filter(|arp| Some(arp.ip) == entry.ip).collect()
        }
    }

    fn entries_in_kernel(&mut self, table: Entries) -> anyhow::Result<HashSet<Neighbour>> {
        let Some(device) = self.vxlan_device() else { return Ok(HashSet::new()) };
        let entries = self.netlink.neighbours(device, table).context("listing the tunnel's entries")?;
        Ok(entries.into_iter().collect())
    }

    /// Restores kernel state that is missing or wrong: routes are deleted when a link goes down and do not return with
    /// it. Returns the nodes whose routes could not be restored, which must be [set](Network::set) again. After an error
    /// the network must be restarted.
    pub fn repair(&mut self) -> anyhow::Result<Vec<String>> {
        let addresses = self.netlink.addresses(self.external.index).context("listing addresses")?;
        let own = self.external.ip;
        anyhow::ensure!(
            addresses.iter().any(|net| net.addr() == own),
            "{} no longer has the address {own}",
            self.external.name
        );
        if self.device != self.external.index {
            let links = self.netlink.links().context("listing links")?;
            let tunnel = links.iter().find(|l| l.index == self.device).context("the tunnel is gone")?;
            if !tunnel.up {
                self.netlink.set_up(self.device).context("setting the tunnel up")?;
            }
            // A link loses its IPv6 addresses when it goes down.
            give_address(&mut self.netlink, self.device, self.lease)?;
            if let Some(End::Vxlan(_)) = self.end {
                self.end = tunnel.mac.map(End::Vxlan);
            }
        }
        let routes = self.netlink.routes().context("listing routes")?;
        let next_hops: HashSet<NextHop> = routes.iter().map(NextHop::of).collect();
        let neighbours = self.entries_in_kernel(self.entries_kind())?;
        let forwarding = self.entries_in_kernel(Entries::Forwarding)?;
        let keys = match &mut self.wireguard {
            Some(device) => device.peers().context("listing WireGuard's peers")?,
            None => vec![],
        };

        let mut unrouted = vec![];
        for (node, peer) in self.peers.clone() {
            let wanted = self.route(&peer);
            let route = next_hops.contains(&NextHop::of(&wanted));
            let entries = self
                .entries(&peer)
                .is_none_or(|(arp, fdb)| neighbours.contains(&arp) && forwarding.contains(&fdb));
            let known = self.wireguard.is_none() || keys.iter().any(|key| peer.has_key(*key));
            if route && entries && known {
                continue;
            }

            self.peers.remove(&node);
            match self.add(&node, peer) {
                Ok(()) => tracing::info!(node, subnet = %wanted.dst, "restored the route to a node's pods"),
                Err(_) => unrouted.push(node),
            }
        }
        Ok(unrouted)
    }

    /// Programs the route to `node` from `peer`; `None` removes it. Does nothing if the peer is unchanged.
    pub fn set(&mut self, node: &str, peer: Option<Peer>) -> anyhow::Result<()> {
        if self.peers.get(node) == peer.as_ref() {
            return Ok(());
        }
        tracing::debug!(
            node,
            from = ?self.peers.get(node).map(|old| (old.subnet, old.public_ip)),
            to = ?peer.as_ref().map(|new| (new.subnet, new.public_ip)),
            "changing the route to the node's pods"
        );

        if let Some(peer) = &peer {
            self.check(node, peer)?;
        }

        // The old route stays until the new route replaces it, so that no packet takes the default route meanwhile.
        let mut replaced = None;
        if let Some(old) = self.peers.get(node).cloned() {
            // Keep the subnet's entries if another node has taken it over.
            let taken = self.peers.iter().any(|(n, p)| n != node && p.subnet == old.subnet);
            let same = peer.as_ref().is_some_and(|p| p.subnet == old.subnet);
            // A removed WireGuard peer loses its session, which a node behind NAT takes minutes to notice.
            let has_only_moved =
                same && self.wireguard.is_some() && peer.as_ref().is_some_and(|p| p.end == old.end);
            if !taken && !has_only_moved {
                self.remove(&old, same).with_context(|| format!("removing the route to {node}"))?;
                replaced = same.then(|| self.route(&old));
            }
            self.peers.remove(node);
        }
        if let Some(peer) = peer {
            let Peer { subnet, public_ip, .. } = peer;
            let outcome = self.add(node, peer);
            if let (Err(_), Some(route)) = (&outcome, replaced) {
                self.netlink.delete_route(&route).with_context(|| format!("removing the route to {node}"))?;
            }
            outcome.with_context(|| {
                let advice = match self.backend {
                    Backend::HostGw => ", which host-gw needs to be in this machine's network",
                    _ => "",
                };
                format!("adding the route to {subnet} via {public_ip}{advice}")
            })?;
            tracing::info!(node, %subnet, via = %public_ip, "pods of a node are reachable");
        }
        Ok(())
    }

    /// Refuses a peer that the kernel would accept, although its route cannot work or would take this node's own pods.
    fn check(&self, node: &str, peer: &Peer) -> anyhow::Result<()> {
        anyhow::ensure!(
            !self.lease.contains(&peer.subnet),
            "the pod subnet {} of {node} is also this node's",
            peer.subnet
        );

        if matches!(self.backend, Backend::Vxlan { .. }) && self.tunnelled(peer) {
            let needed = self.mtu + vxlan_overhead(self.family);
            let External { name, mtu, .. } = &self.external;
            anyhow::ensure!(
                needed <= *mtu,
                "VXLAN to {node} needs an MTU of {needed}, and {name} has {mtu}. Raise it, or choose another backend"
            );
        }
        Ok(())
    }

    /// The neighbours of the tunnel by their addresses.
    fn entries_kind(&self) -> Entries {
        match self.family {
            IpFamily::V4 => Entries::Ipv4,
            IpFamily::V6 => Entries::Ipv6,
        }
    }

    fn route(&self, peer: &Peer) -> Route {
        if !self.tunnelled(peer) {
            return Route::via(peer.subnet, peer.public_ip, self.external.index);
        }
        if self.wireguard.is_some() {
            // WireGuard selects the peer by its allowed IPs.
            return Route::on_device(peer.subnet, self.device);
        }
        let mut route = Route::via(peer.subnet, peer.subnet.network(), self.device);
        route.onlink = true;
        route
    }

    fn tunnelled(&self, peer: &Peer) -> bool {
        self.backend != Backend::HostGw && !self.direct.iter().any(|net| net.contains(&peer.public_ip))
    }

    /// The neighbour and forwarding entries of a tunnel's far end.
    fn entries(&self, peer: &Peer) -> Option<(Neighbour, Neighbour)> {
        let Some(End::Vxlan(mac)) = peer.end.filter(|_| self.tunnelled(peer)) else { return None };
        let arp = Neighbour { device: self.device, mac, ip: peer.subnet.network() };
        let fdb = Neighbour { device: self.device, mac, ip: peer.public_ip };
        Some((arp, fdb))
    }

    /// Programs a peer that is not in `peers`, and records it there. A failure leaves nothing of it in the kernel.
    fn add(&mut self, node: &str, peer: Peer) -> std::io::Result<()> {
        let outcome = self.program(&peer);
        if outcome.is_ok() {
            self.peers.insert(node.to_owned(), peer);
        } else if !self.peers.values().any(|other| other.subnet == peer.subnet) {
            // The first error is the one to report.
            let _ = self.remove(&peer, false);
        }
        outcome
    }

    fn program(&mut self, peer: &Peer) -> std::io::Result<()> {
        if let Some((arp, fdb)) = self.entries(peer) {
            self.netlink.set_neighbour(&arp)?;
            self.netlink.set_fdb(&fdb)?;
        }
        if let Some(device) = &mut self.wireguard {
            device.add(peer)?;
        }
        let route = self.route(peer);
        self.netlink.replace_route(&route)
    }

    fn remove(&mut self, peer: &Peer, keep_route: bool) -> std::io::Result<()> {
        if !keep_route {
            let route = self.route(peer);
            self.netlink.delete_route(&route)?;
        }
        if let Some((arp, fdb)) = self.entries(peer) {
            self.netlink.delete_neighbour(&arp)?;
            self.netlink.delete_fdb(&fdb)?;
        }
        if let Some(device) = &mut self.wireguard {
            device.remove(peer)?;
        }
        Ok(())
    }

    /// Removes entries that a previous run left in the kernel for deleted nodes.
    pub fn sweep(&mut self, cluster: IpNet) -> anyhow::Result<()> {
        let wanted: Vec<Peer> = self.peers.values().cloned().collect();
        let routes: Vec<Route> = wanted.iter().map(|p| self.route(p)).collect();
        let own = IpNet::from(self.lease.network());
        let mut outcome = Ok(());
        for have in self.netlink.routes().context("listing routes")? {
            // WireGuard routes have no gateway, nor does the route for the tunnel's own address.
            let to_a_node = have.gateway.is_some()
                || self.wireguard.is_some() && have.device == self.device && have.dst != own;
            // On the machine's own interface, other routes into the cluster's range are the administrator's.
            let may_be_ours = if have.device == self.external.index {
                let routes_directly = self.backend == Backend::HostGw || !self.direct.is_empty();
                routes_directly && have.dst.prefix_len() == self.lease.prefix_len()
            } else {
                have.device == self.device
            };
            let ours = may_be_ours && to_a_node && cluster.contains(&have.dst) && have.dst != cluster;
            if ours && !routes.iter().any(|r| r.dst == have.dst) {
                let removed = self.netlink.delete_route(&have);
                outcome = outcome.and(removed.with_context(|| format!("removing the route to {}", have.dst)));
            }
        }
        if let Some(device) = &mut self.wireguard {
            outcome = outcome.and(device.sweep(&wanted).context("removing WireGuard's old peers"));
        }
        if !matches!(self.backend, Backend::Vxlan { .. }) {
            return outcome;
        }

        let entries: Vec<(Neighbour, Neighbour)> = wanted.iter().filter_map(|p| self.entries(p)).collect();
        let by_address = self.entries_kind();
        for have in self.netlink.neighbours(self.device, by_address).context("listing neighbours")? {
            if !entries.iter().any(|(arp, _)| *arp == have) {
                outcome = outcome.and(self.netlink.delete_neighbour(&have).context("removing a neighbour"));
            }
        }
        for have in
            self.netlink.neighbours(self.device, Entries::Forwarding).context("listing forwarding entries")?
        {
            if !entries.iter().any(|(_, fdb)| *fdb == have) {
                outcome = outcome.and(self.netlink.delete_fdb(&have).context("removing a forwarding entry"));
            }
        }
        outcome
    }
}

/// Reuses a matching device, whose MAC address other nodes know; replaces one that does not match.
fn ensure_vxlan(
    netlink: &mut Netlink,
    name: &str,
    mtu: u32,
    mac: Option<Mac>,
    wanted: &Vxlan,
) -> anyhow::Result<Link> {
    if let Some(link) = netlink.link(name).with_context(|| format!("looking up {name}"))? {
        if link.vxlan.as_ref() == Some(wanted) {
            if link.mtu != mtu {
                netlink.set_mtu(link.index, mtu).with_context(|| format!("setting the MTU of {name}"))?;
            }
            if !link.up {
                netlink.set_up(link.index).with_context(|| format!("setting {name} up"))?;
            }
            return Ok(link);
        }
        netlink.delete_link(link.index).with_context(|| format!("replacing {name}"))?;
    }
    // An address that the kernel chose would be replaced by udev (MACAddressPolicy=persistent) after others know it.
    let mac = mac.unwrap_or_else(Mac::random);
    netlink.create_vxlan(name, Some(mac), wanted).with_context(|| format!("creating {name}"))?;
    let link = netlink.link(name)?.with_context(|| format!("{name} disappeared"))?;
    // Set the MTU separately: kernels reject one above 1500 at creation.
    netlink.set_mtu(link.index, mtu).with_context(|| format!("setting the MTU of {name}"))?;
    Ok(link)
}

/// Gives the tunnel the lease's first address as its only one in that family, except the kernel's link-local ones.
fn give_address(netlink: &mut Netlink, device: u32, lease: IpNet) -> anyhow::Result<()> {
    let wanted = IpNet::from(lease.network());
    for have in netlink.addresses(device).context("listing the tunnel's addresses")? {
        let same_family = have.addr().is_ipv4() == wanted.addr().is_ipv4();
        if same_family && is_reachable(have.addr()) && have != wanted {
            netlink
                .delete_address(device, have)
                .with_context(|| format!("removing {have} from the tunnel"))?;
        }
    }
    netlink.add_address(device, wanted).with_context(|| format!("assigning {wanted} to the tunnel"))
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::{TcpListener, TcpStream};
    use std::time::Duration;

    use super::*;
    use testkit::netns::{Namespace, privileged};

    struct TestNode {
        namespace: Namespace,
        index: usize,
    }

    impl TestNode {
        fn lease(index: usize, family: IpFamily) -> IpNet {
            match family {
                IpFamily::V4 => format!("10.244.{index}.0/24").parse().unwrap(),
                IpFamily::V6 => format!("fd00:1:0:{index}::/64").parse().unwrap(),
            }
        }

        /// A node with `eth0` at 192.0.2.<index> and 2001:db8::<index>, and one of its pods' addresses on `cni0`.
        fn new(index: usize) -> TestNode {
            TestNode { namespace: Namespace::new(), index }
        }

        fn wire(&self, other: &TestNode) {
            let (path, a, b) = (other.namespace.path.clone(), self.index, other.index);
            self.namespace.run(move || {
                let ns = std::fs::File::open(path).unwrap();
                let mut netlink = Netlink::open().unwrap();
                netlink.create_veth("eth0", None, 1500, "eth0", None, std::os::fd::AsFd::as_fd(&ns)).unwrap();
                configure(&mut netlink, a);
            });
            other.namespace.run(move || configure(&mut Netlink::open().unwrap(), b));
        }

        fn start(&self, backend: Backend, family: IpFamily) -> Network {
            self.start_tuned(backend, Tuning::default(), family)
        }

        fn start_tuned(&self, backend: Backend, tuning: Tuning, family: IpFamily) -> Network {
            let index = self.index;
            self.namespace.run(move || {
                let mut netlink = Netlink::open().unwrap();
                let config = Config::new("n", "10.244.0.0/16".parse().unwrap());
                let external = find_external(&mut netlink, &config, &Node::default(), family).unwrap();
                let wanted = if family == IpFamily::V4 { "192.0.2." } else { "2001:db8::" };
                assert_eq!(external.ip.to_string(), format!("{wanted}{index}"));
                let lease = TestNode::lease(index, family);
                Network::start(netlink, backend, tuning, external, lease, None).unwrap()
            })
        }

        fn peer(&self, network: &Network) -> Peer {
            Peer { subnet: network.lease, public_ip: network.external.ip, end: network.end }
        }
    }

    fn configure(netlink: &mut Netlink, index: usize) {
        let eth0 = netlink.link("eth0").unwrap().unwrap().index;
        netlink.add_address(eth0, format!("192.0.2.{index}/24").parse().unwrap()).unwrap();
        netlink.add_address(eth0, format!("2001:db8::{index}/64").parse().unwrap()).unwrap();
        netlink.set_up(eth0).unwrap();
        netlink.create_bridge("cni0", 1450, None).unwrap();
        let bridge = netlink.link("cni0").unwrap().unwrap().index;
        netlink.add_address(bridge, format!("10.244.{index}.1/24").parse().unwrap()).unwrap();
        netlink.add_address(bridge, format!("fd00:1:0:{index}::1/64").parse().unwrap()).unwrap();
    }

    fn talk(from: &Namespace, to: &Namespace, address: &'static str) -> bool {
        talk_within(from, to, address, Duration::from_secs(5))
    }

    fn talk_within(from: &Namespace, to: &Namespace, address: &'static str, timeout: Duration) -> bool {
        let listener = to.run(|| {
            loop {
                match TcpListener::bind("[::]:80") {
                    Ok(listener) => return listener,
                    // A process forked by another test holds all open sockets until it execs.
                    Err(error) if error.kind() == std::io::ErrorKind::AddrInUse => std::thread::yield_now(),
                    Err(error) => panic!("{error}"),
                }
            }
        });
        let server = std::thread::spawn(move || {
            if let Ok((mut stream, _)) = listener.accept() {
                stream.write_all(&[7; 100_000]).unwrap();
            }
        });
        let reached = from.run(move || {
            let Ok(mut stream) = TcpStream::connect_timeout(&address.parse().unwrap(), timeout) else {
                return false;
            };
            let mut all = vec![];
            stream.read_to_end(&mut all).unwrap();
            all.len() == 100_000
        });
        if !reached {
            // Lets the server exit.
            to.run(|| drop(TcpStream::connect("127.0.0.1:80")));
        }
        let _ = server.join();
        reached
    }

    #[test]
    fn a_link_too_small_for_the_tunnel_serves_a_lone_node() {
        if !privileged() {
            return;
        }
        let [a, b] = [1, 2].map(TestNode::new);
        a.wire(&b);
        let [mut of_a, of_b] = [&a, &b].map(|node| {
            node.namespace.run(|| {
                let mut netlink = Netlink::open().unwrap();
                let eth0 = netlink.link("eth0").unwrap().unwrap().index;
                netlink.set_mtu(eth0, 1280).unwrap();
            });
            node.start(Backend::default(), IpFamily::V6)
        });

        assert_eq!(of_a.mtu, 1280);
        let refusal = of_a.set("b", Some(b.peer(&of_b))).unwrap_err();
        assert!(refusal.to_string().contains("needs an MTU of 1350"), "{refusal}");
    }

    fn kernel_has_wireguard() -> bool {
        let has = crate::modules::load_wireguard();
        if let Err(reason) = &has {
            prerequisites::kernel_lacks(&format!("WireGuard: {reason}"));
        }
        has.is_ok()
    }

    #[test]
    fn a_node_behind_nat_stays_reachable_when_its_server_restarts_or_stops_relaying() {
        if !privileged() || !kernel_has_wireguard() {
            return;
        }
        let backend = Backend::Wireguard(Default::default());
        let server = TestNode::new(1);
        let home = TestNode::new(2);
        server.wire(&home);
        let mut of_server = server.start(backend, IpFamily::V4);
        let mut of_home = home.start(backend, IpFamily::V4);

        let hidden = Peer { public_ip: IpAddr::from([0; 4]), ..home.peer(&of_home) };
        let relayed = Peer { subnet: TestNode::lease(3, IpFamily::V4), ..server.peer(&of_server) };
        of_server.set("home", Some(hidden.clone())).unwrap();
        of_home.set("server", Some(server.peer(&of_server))).unwrap();
        of_home.set("office", Some(relayed)).unwrap();
        assert!(talk(&home.namespace, &server.namespace, "10.244.1.1:80"));

        server.start(backend, IpFamily::V4).set("home", Some(hidden)).unwrap();
        of_home.set("office", None).unwrap();
        assert!(talk(&server.namespace, &home.namespace, "10.244.2.1:80"));
    }

    #[test]
    fn nodes_reach_each_others_pods() {
        if !privileged() {
            return;
        }
        let wireguard = Backend::Wireguard(Default::default());
        for (backend, family, target, cluster, mtu) in [
            (Backend::default(), IpFamily::V4, "10.244.2.1:80", "10.244.0.0/16", 1450),
            (Backend::HostGw, IpFamily::V4, "10.244.2.1:80", "10.244.0.0/16", 1500),
            (Backend::default(), IpFamily::V6, "[fd00:1:0:2::1]:80", "fd00:1::/56", 1430),
            (Backend::HostGw, IpFamily::V6, "[fd00:1:0:2::1]:80", "fd00:1::/56", 1500),
            (wireguard, IpFamily::V4, "10.244.2.1:80", "10.244.0.0/16", 1420),
            (wireguard, IpFamily::V6, "[fd00:1:0:2::1]:80", "fd00:1::/56", 1420),
        ] {
            if backend == wireguard && !kernel_has_wireguard() {
                continue;
            }
            let (a, b) = (TestNode::new(1), TestNode::new(2));
            a.wire(&b);
            let (mut na, mut nb) = (a.start(backend, family), b.start(backend, family));
            let (pa, pb) = (a.peer(&na), b.peer(&nb));
            na.set("b", Some(pb.clone())).unwrap();
            nb.set("a", Some(pa.clone())).unwrap();
            assert!(talk(&a.namespace, &b.namespace, target), "{backend:?} {family}");
            assert_eq!(na.mtu, mtu);

            // After a restart the device is reused and stale entries are removed.
            let mut again = a.start(backend, family);
            assert_eq!(again.end, na.end);
            again.set("b", Some(pb.clone())).unwrap();
            again.sweep(cluster.parse().unwrap()).unwrap();
            assert!(talk(&a.namespace, &b.namespace, target), "{backend:?} {family}");
            let mut third = a.start(backend, family);
            third.sweep(cluster.parse().unwrap()).unwrap();
            let moment = Duration::from_millis(700);
            assert!(!talk_within(&a.namespace, &b.namespace, target, moment), "{backend:?} {family}");
            // A node under a new name with the old one's subnet, then the old one's removal.
            third.set("b2", Some(pb.clone())).unwrap();
            third.set("b", Some(pb.clone())).unwrap();
            third.set("b", None).unwrap();
            assert!(talk(&a.namespace, &b.namespace, target), "{backend:?} {family}");
        }
    }

    #[test]
    fn the_administrators_routes_into_the_clusters_range_stay() {
        if !privileged() {
            return;
        }
        let node = TestNode::new(1);
        let router = TestNode::new(2);
        node.wire(&router);

        for (backend, range) in
            [(Backend::default(), "10.244.200.0/24"), (Backend::HostGw, "10.244.128.0/20")]
        {
            let mut network = node.start(backend, IpFamily::V4);
            let route =
                Route::via(range.parse().unwrap(), IpAddr::from([192, 0, 2, 2]), network.external.index);
            network.netlink.replace_route(&route).unwrap();

            network.sweep("10.244.0.0/16".parse().unwrap()).unwrap();
            assert!(network.netlink.routes().unwrap().iter().any(|left| left.dst == route.dst), "{range}");
        }
    }

    #[test]
    fn deleted_routes_are_restored() {
        if !privileged() {
            return;
        }
        let direct = Tuning { direct_routing: true, ..Tuning::default() };
        let wireguard = Backend::Wireguard(Default::default());
        let (four, six) = (("10.244.2.0/24", "10.244.2.1:80"), ("fd00:1:0:2::/64", "[fd00:1:0:2::1]:80"));
        for (backend, tuning, device, (subnet, target)) in [
            (Backend::default(), Tuning::default(), "flannel.1", four),
            (Backend::default(), direct, "eth0", four),
            (Backend::HostGw, Tuning::default(), "eth0", four),
            (Backend::default(), Tuning::default(), "flannel-v6.1", six),
            (wireguard, Tuning::default(), "flannel-wg", four),
            (wireguard, Tuning::default(), "flannel-wg-v6", six),
        ] {
            if backend == wireguard && !kernel_has_wireguard() {
                continue;
            }
            let family = IpFamily::of(subnet.parse::<IpNet>().unwrap().addr());
            let (a, b) = (TestNode::new(1), TestNode::new(2));
            a.wire(&b);
            let (mut na, mut nb) =
                (a.start_tuned(backend, tuning, family), b.start_tuned(backend, tuning, family));
            let (pa, pb) = (a.peer(&na), b.peer(&nb));
            na.set("b", Some(pb)).unwrap();
            nb.set("a", Some(pa)).unwrap();
            assert!(talk(&a.namespace, &b.namespace, target), "{backend:?} {tuning:?}");
            let way = a.namespace.run(move || {
                let mut netlink = Netlink::open().unwrap();
                let index = netlink.link(device).unwrap().unwrap().index;
                let ways = netlink.routes().unwrap();
                let way = ways.into_iter().find(|r| r.dst.to_string() == subnet).unwrap();
                // Simulates unplugging and reconnecting the cable.
                netlink.set_down(index).unwrap();
                netlink.set_up(index).unwrap();
                assert!(!netlink.routes().unwrap().contains(&way));
                (way.device == index).then_some(way)
            });
            assert!(way.is_some(), "{backend:?} {tuning:?}: the route leads to another node");
            assert!(na.is_affected_by(&Event::RouteDeleted(subnet.parse().unwrap())));
            assert_eq!(na.repair().unwrap(), [""; 0]);
            assert!(talk(&a.namespace, &b.namespace, target), "{backend:?} {tuning:?}");
        }
    }

    #[test]
    fn only_damage_to_a_peers_entries_calls_for_a_repair() {
        if !privileged() {
            return;
        }
        let [a, b] = [1, 2].map(TestNode::new);
        a.wire(&b);
        let mut network = a.start(Backend::default(), IpFamily::V4);
        let peer = b.peer(&b.start(Backend::default(), IpFamily::V4));
        let clone = Peer {
            subnet: TestNode::lease(3, IpFamily::V4),
            public_ip: [192, 0, 2, 3].into(),
            ..peer.clone()
        };
        network.set("b", Some(peer.clone())).unwrap();
        network.set("clone", Some(clone.clone())).unwrap();

        for peer in [peer, clone] {
            let (_, Neighbour { device, mac, ip }) = network.entries(&peer).unwrap();
            let own = ReportedNeighbour {
                device,
                is_forwarding: true,
                mac: Some(mac),
                ip: Some(ip),
                is_plain: true,
            };
            let unrelated = ReportedNeighbour { mac: Some(Mac([2; 6])), ..own.clone() };

            assert!(!network.is_affected_by(&Event::RouteSet(network.route(&peer))));
            assert!(!network.is_affected_by(&Event::NeighbourSet(own.clone())));
            assert!(!network.is_affected_by(&Event::NeighbourDeleted(unrelated)));
            assert!(network.is_affected_by(&Event::NeighbourDeleted(own)));
        }
    }

    #[test]
    fn cleaning_up_removes_links_and_rules() {
        if !privileged() {
            return;
        }
        let (a, b) = (TestNode::new(1), TestNode::new(2));
        a.wire(&b);
        a.start(Backend::default(), IpFamily::V4);
        a.start(Backend::default(), IpFamily::V6);
        a.namespace.run(|| {
            for (family, cluster) in [(IpFamily::V4, "10.244.0.0/16"), (IpFamily::V6, "fd00:1::/56")] {
                let rules = crate::masquerade::script(cluster.parse().unwrap(), TestNode::lease(1, family));
                cni::nft::apply(&rules).unwrap();
            }
            let dir = tempfile::tempdir().unwrap();
            let config = Config {
                cni_conf_dir: dir.path().into(),
                cni_bin_dir: dir.path().into(),
                subnet_env: dir.path().join("e"),
                cni_state_dir: dir.path().join("s"),
                ..Config::new("n", "10.244.0.0/16".parse().unwrap())
            };
            crate::cleanup(&config).unwrap();
            crate::cleanup(&config).unwrap();
            let mut netlink = Netlink::open().unwrap();
            let left: Vec<String> = netlink.links().unwrap().into_iter().map(|l| l.name).collect();
            assert!(!left.iter().any(|n| n == "cni0" || n.starts_with("flannel")), "{left:?}");
            assert!(left.iter().any(|n| n == "eth0"));
            for family in ["ip", "ip6"] {
                assert!(cni::nft::table(family, crate::masquerade::TABLE).unwrap().is_none());
            }
        });
    }
}
