//! What the flags say about the machine.

use std::net::IpAddr;
use std::path::PathBuf;

use ipnet::IpNet;

#[derive(Clone, Debug, Default)]
pub struct Config {
    /// Where the assumptions are stored.
    pub file: PathBuf,
    pub role: Role,
    /// False for a control plane that runs no pods.
    pub has_node: bool,
    /// The cluster does not exist yet, so its ranges can still be changed.
    pub is_new: bool,
    /// Whether `--node-name` is set.
    pub has_node_name: bool,
    /// `--node-ip`.
    pub node_ips: Vec<IpAddr>,
    /// True if the node has run before, and its pod network does not depend on `--node-ip`. Without a record of the
    /// machine's addresses, it may have run with a `--node-ip` that a provider maps to the machine.
    pub may_have_mapped_ip: bool,
    /// `--flannel-iface`.
    pub interface: Option<String>,
    pub advertise_address: Option<IpAddr>,
    pub bind_address: Option<IpAddr>,
    /// `--api-vip`, which the machine has only at times.
    pub floating_address: Option<IpAddr>,
    pub pod_ranges: Vec<IpNet>,
    pub service_ranges: Vec<IpNet>,
    /// IPv6 forwarding was off before this node first started.
    pub enables_ipv6_forwarding: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Role {
    /// The only server of its cluster. It can work without a network.
    #[default]
    SingleServer,
    /// One of the servers of a replicated store. The others know it by its address.
    Member,
    /// A server with an external datastore.
    DatastoreClient,
    Agent,
}
