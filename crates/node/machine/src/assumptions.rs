//! The stored record of what a server or an agent assumes of its machine.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::Path;

use anyhow::{Context, Result};
use ip_family::IpFamily;
use serde::{Deserialize, Serialize};

use crate::facts::{Assigned, Identity};

/// A bridge without ports, which stands in for a missing network.
pub const STAND_IN_INTERFACE: &str = "isopod-local";

/// The dummy addresses of RFC 7600 and RFC 9780, which no network has. An endpoint cannot be a loopback address.
const STAND_IN_V4: Ipv4Addr = Ipv4Addr::new(192, 0, 0, 8);
const STAND_IN_V6: Ipv6Addr = Ipv6Addr::new(0x100, 0, 0, 1, 0, 0, 0, 1);

pub const ETHERNET_MTU: u32 = 1500;

/// An address of the node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Address {
    pub ip: IpAddr,
    /// Empty for a `--node-ip` that was not looked up.
    pub interface: String,
    pub mtu: u32,
}

impl Address {
    pub(crate) fn of(assigned: &Assigned) -> Address {
        Address { ip: assigned.ip(), interface: assigned.link.name.clone(), mtu: assigned.link.mtu }
    }

    /// It has the MTU of the `lost` address, so that pods which start meanwhile fit that network when it returns.
    pub(crate) fn stand_in(family: IpFamily, lost: Option<&Address>) -> Address {
        let ip = if family == IpFamily::V4 { STAND_IN_V4.into() } else { STAND_IN_V6.into() };
        let mtu = lost.map_or(ETHERNET_MTU, |lost| lost.mtu.min(ETHERNET_MTU));
        Address { ip, interface: STAND_IN_INTERFACE.to_owned(), mtu }
    }

    /// Whether only this machine and its pods reach it.
    pub fn is_stand_in(&self) -> bool {
        self.interface == STAND_IN_INTERFACE
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Assumptions {
    /// The name that the node took from its host. `None` with `--node-name`.
    pub node_name: Option<String>,
    pub host_name: String,
    /// Recorded by agents only: a clone of an agent's disk must not pose as the original node.
    pub machine_id: Option<String>,
    pub cgroup_version: u8,
    /// At most one of each family, the primary one first.
    pub addresses: Vec<Address>,
    /// The last address of each family in which the machine has none now.
    pub lost: Vec<Address>,
    /// `--advertise-address`, if it has been this machine's own. Otherwise it floats, or is a NAT's or a load balancer's.
    pub advertised: Option<IpAddr>,
    /// What does not work until the network returns.
    pub outages: Vec<String>,
    /// Where flags and machine contradict each other, each with its remedy.
    pub conflicts: Vec<String>,
}

impl Assumptions {
    pub fn load(file: &Path) -> Result<Option<Assumptions>> {
        let json = match std::fs::read(file) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            read => read.with_context(|| format!("read {}", file.display()))?,
        };
        serde_json::from_slice(&json).map(Some).with_context(|| {
            format!(
                "{} is damaged. Delete it, and set --node-name if the host was ever renamed",
                file.display()
            )
        })
    }

    /// Stores the record and logs how it differs from the stored one. A full disk must not stop a node, so a failure
    /// is only logged.
    pub fn record(&self, file: &Path) {
        let earlier = Assumptions::load(file).ok().flatten();
        for problem in self.problems() {
            tracing::warn!("found a problem in this node's network: {problem}");
        }
        if earlier.as_ref() == Some(self) {
            return;
        }

        for difference in earlier.iter().flat_map(|earlier| self.differences(earlier)) {
            tracing::info!("{difference}");
        }
        if let Err(error) = self.write(file) {
            tracing::warn!(file = %file.display(), "failed to record the machine's addresses: {error:#}");
        }
    }

    fn write(&self, file: &Path) -> Result<()> {
        Ok(atomic_file::write(file, serde_json::to_vec_pretty(self)?, 0o644)?)
    }

    fn differences(&self, earlier: &Assumptions) -> Vec<String> {
        let values = [
            ("the node's address", earlier.describe_addresses(), self.describe_addresses()),
            ("the host name", earlier.host_name.clone(), self.host_name.clone()),
            ("the cgroup version", earlier.cgroup_version.to_string(), self.cgroup_version.to_string()),
        ];
        let changed = values.into_iter().filter(|(_, old, new)| old != new);
        changed.map(|(what, old, new)| format!("{what} has changed from {old} to {new}")).collect()
    }

    pub fn ips(&self) -> Vec<IpAddr> {
        self.addresses.iter().map(|address| address.ip).collect()
    }

    pub fn problems(&self) -> impl Iterator<Item = &String> {
        self.conflicts.iter().chain(&self.outages)
    }

    pub fn describe_addresses(&self) -> String {
        let describe = |Address { ip, interface, mtu }: &Address| match interface.is_empty() {
            true => ip.to_string(),
            false => format!("{ip} on {interface} (MTU {mtu})"),
        };
        self.addresses.iter().map(describe).collect::<Vec<_>>().join(", ")
    }

    /// The address that the node last had in a real network of this family.
    pub(crate) fn last(&self, family: IpFamily) -> Option<&Address> {
        let mut known = self.addresses.iter().chain(&self.lost);
        known.find(|address| IpFamily::of(address.ip) == family && !address.is_stand_in())
    }

    /// Volumes and pods are bound to the node's name, so it outlasts a change of the host's.
    pub(crate) fn name_on(&self, machine: &Identity) -> String {
        let is_same_machine = self.machine_id.as_ref().is_none_or(|id| *id == machine.machine_id);
        self.node_name.clone().filter(|_| is_same_machine).unwrap_or_else(|| machine.host_name.clone())
    }
}

/// The name of a node without `--node-name`. A damaged `file` is reported by [`crate::assume`], before any start.
pub fn default_node_name(file: &Path) -> Result<String> {
    let stored = Assumptions::load(file).ok().flatten().unwrap_or_default();
    Ok(stored.name_on(&Identity::read()?))
}
