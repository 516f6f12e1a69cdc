//! Keeps running pods connected when a restart of the host's network takes their bridge down, flushes its addresses or
//! deletes it. The CNI plugin sets the bridge up only when it adds a pod, and attaches only that pod.

use std::net::IpAddr;

use anyhow::Context;
use cni::BRIDGE;
use cni::first_address;
use ip_family::IpFamily;
use ipnet::IpNet;
use netlink::pod_ports;
use netlink::route::{Link, Mac, Netlink};

/// Restores the bridge, its gateway addresses and its ports. Does nothing on a node without pods. Continues
/// after a port or address that fails, and returns the first error.
pub fn restore(leases: &[IpNet]) -> anyhow::Result<()> {
    let mut netlink = Netlink::open().context("opening netlink")?;
    let links = netlink.links().context("listing links")?;
    let bridge = links.iter().find(|link| link.name == BRIDGE);
    let is_port = |link: &&Link| match link.master {
        Some(master) => bridge.is_some_and(|bridge| bridge.index == master),
        None => link.kind == "veth" && link.name.starts_with(pod_ports::PREFIX),
    };
    let ports: Vec<&Link> = links.iter().filter(is_port).collect();
    let (Some(first_port), Some(first_lease)) = (ports.first(), leases.first()) else { return Ok(()) };

    let bridge = match bridge {
        Some(bridge) => bridge.clone(),
        None => create(&mut netlink, first_port.mtu, *first_lease)?,
    };
    if !bridge.up {
        tracing::warn!(bridge = BRIDGE, "the pods' bridge is down; setting it up again");
        netlink.set_up(bridge.index).context("setting the bridge up")?;
    }

    let mut outcome = Ok(());
    for port in ports.iter().filter(|port| port.master.is_none()) {
        tracing::warn!(interface = port.name, "a pod's interface was detached from {BRIDGE}; reattaching it");
        let attached =
            netlink.attach(port.index, bridge.index).and_then(|()| netlink.set_hairpin(port.index, true));
        outcome = outcome.and(attached.with_context(|| format!("attaching {}", port.name)));
    }

    for lease in leases {
        let gateway = IpNet::new(first_address(*lease), lease.prefix_len())?;
        let added = netlink.add_address(bridge.index, gateway);
        outcome = outcome.and(added.with_context(|| format!("adding the address {gateway}")));
    }
    outcome
}

/// Removes the bridge's gateway addresses of this node's former leases, which another node may have by now.
pub fn remove_former_gateways(cluster_cidrs: &[IpNet], leases: &[IpNet]) -> anyhow::Result<()> {
    let mut netlink = Netlink::open().context("opening netlink")?;
    let Some(bridge) = netlink.link(BRIDGE).context("looking up the bridge")? else { return Ok(()) };

    for address in netlink.addresses(bridge.index).context("listing the bridge's addresses")? {
        let is_gateway = address.addr() == first_address(address)
            && cluster_cidrs.iter().any(|cluster| cluster.contains(&address));
        if is_gateway && is_outside_leases(address.addr(), leases) {
            netlink.delete_address(bridge.index, address).with_context(|| format!("removing {address}"))?;
        }
    }
    Ok(())
}

/// Whether the node has a lease in the IP family of `address`, and that lease does not contain the address.
pub fn is_outside_leases(address: IpAddr, leases: &[IpNet]) -> bool {
    let lease = leases.iter().find(|lease| IpFamily::of(lease.addr()) == IpFamily::of(address));
    lease.is_some_and(|lease| !lease.contains(&address))
}

/// Creates the bridge with the MAC address that the plugin gives it, which pods have cached.
fn create(netlink: &mut Netlink, mtu: u32, lease: IpNet) -> anyhow::Result<Link> {
    let mac = Mac::from_ip(first_address(lease));
    netlink.create_bridge(BRIDGE, mtu, Some(mac)).context("creating the bridge")?;

    // A pod could otherwise become the host's IPv6 router. A kernel without IPv6 lacks the setting.
    let _ = std::fs::write(format!("/proc/sys/net/ipv6/conf/{BRIDGE}/accept_ra"), "0");
    netlink.link(BRIDGE)?.context("the new bridge has disappeared")
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use testkit::netns::{Namespace, privileged};

    use super::*;

    #[test]
    fn a_pod_answers_again_after_its_bridge_was_broken() {
        if !privileged() {
            return;
        }
        let [node, pod] = [(); 2].map(|()| Namespace::new());
        let repair = || node.run(|| restore(&["10.244.0.0/24".parse().unwrap()]).unwrap());
        let link = |name: &'static str| node.run(move || Netlink::open().unwrap().link(name).unwrap());

        node.sh("ip link add vethother type veth peer name other");
        repair();
        assert!(link(BRIDGE).is_none(), "a node without pods needs no bridge");

        node.sh(&format!("ip link add vethpod0af40002 up type veth peer name eth0 netns {}", pod.tid));
        pod.sh("ip link set eth0 up; ip address add 10.244.0.2/24 dev eth0");
        pod.serve(80, "pod");
        repair();

        for damage in [
            "ip link set cni0 down",
            "ip address flush cni0",
            "ip link set vethpod0af40002 nomaster",
            "ip link delete cni0",
        ] {
            node.sh(damage);
            repair();
            assert!(node.ask_within("10.244.0.2:80", Duration::from_secs(30)).is_ok(), "{damage}");
        }
        assert_eq!(link("vethother").unwrap().master, None);
    }

    #[test]
    fn only_the_gateways_of_former_leases_are_removed() {
        if !privileged() {
            return;
        }
        let node = Namespace::new();
        node.sh("ip link add cni0 type bridge
            for address in 10.244.1.1/24 10.244.2.1/24 192.0.2.1/24 fd00:1:0:1::1/64; do
                ip address add $address dev cni0
            done");
        let left_with = |leases: &[&str]| {
            let leases: Vec<IpNet> = leases.iter().map(|lease| lease.parse().unwrap()).collect();
            node.run(move || {
                let cluster = ["10.244.0.0/16", "fd00:1::/56"].map(|range| range.parse().unwrap());
                remove_former_gateways(&cluster, &leases).unwrap();
                let left = Netlink::open().unwrap().all_addresses().unwrap();
                let left = left.into_iter().map(|(_, address)| address.addr());
                left.filter(|address| !address.is_loopback())
                    .map(|address| address.to_string())
                    .collect::<Vec<_>>()
            })
        };

        assert_eq!(left_with(&["10.244.2.0/24"]), ["10.244.2.1", "192.0.2.1", "fd00:1:0:1::1"]);
        assert_eq!(left_with(&["10.244.2.0/24", "fd00:1:0:2::/64"]), ["10.244.2.1", "192.0.2.1"]);
    }

    #[test]
    fn a_port_that_cannot_be_attached_keeps_no_other_pod_from_its_gateway() {
        if !privileged() {
            return;
        }
        let [node, pod] = [(); 2].map(|()| Namespace::new());
        // A bridge refuses a link that carries a macvlan.
        node.sh(&format!(
            "ip link add vethpod0af40003 type veth peer name other
            ip link add busy link vethpod0af40003 type macvlan
            ip link add vethpod0af40002 up type veth peer name eth0 netns {}",
            pod.tid
        ));
        pod.sh("ip link set eth0 up; ip address add 10.244.0.2/24 dev eth0");
        pod.serve(80, "pod");

        let error = node.run(|| restore(&["10.244.0.0/24".parse().unwrap()])).unwrap_err();
        assert_eq!(error.to_string(), "attaching vethpod0af40003");
        assert!(node.ask_within("10.244.0.2:80", Duration::from_secs(30)).is_ok());
    }
}
