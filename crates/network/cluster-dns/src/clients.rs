//! Who gets answers. A resolver that answers strangers tells them the cluster's names and amplifies their attacks.

use std::collections::HashSet;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;
use parking_lot::{Mutex, RwLock};

const OWN_ADDRESSES_FOR: Duration = Duration::from_secs(5);

pub struct Clients {
    /// Empty: everybody.
    ranges: Vec<IpNet>,
    nodes: RwLock<HashSet<IpAddr>>,
    /// This machine's addresses, any of which its programs may send from, and when they were read.
    own: Mutex<Option<(Instant, HashSet<IpAddr>)>>,
}

impl Clients {
    pub fn new(ranges: Vec<IpNet>) -> Clients {
        Clients { ranges, nodes: RwLock::default(), own: Mutex::default() }
    }

    pub fn set_nodes(&self, addresses: impl Iterator<Item = IpAddr>) {
        *self.nodes.write() = addresses.collect();
    }

    pub fn admits(&self, client: IpAddr) -> bool {
        let client = client.to_canonical();
        self.ranges.is_empty()
            || self.ranges.iter().any(|range| range.contains(&client))
            || self.nodes.read().contains(&client)
            || self.is_own(client)
    }

    fn is_own(&self, client: IpAddr) -> bool {
        let mut own = self.own.lock();
        own.take_if(|(read, _)| read.elapsed() > OWN_ADDRESSES_FOR);
        own.get_or_insert_with(|| (Instant::now(), own_addresses())).1.contains(&client)
    }
}

fn own_addresses() -> HashSet<IpAddr> {
    let interfaces = nix::ifaddrs::getifaddrs().into_iter().flatten();
    interfaces.filter_map(|i| Some(crate::udp::socket_address(&i.address?)?.ip())).collect()
}

pub fn addresses_of(node: &Node) -> Vec<IpAddr> {
    let addresses = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
    addresses.filter_map(|a| a.address.parse().ok()).collect()
}
