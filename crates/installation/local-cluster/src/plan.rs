//! The record of a test cluster: its machines' names, addresses and directories.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use host::namespaces::{Machine, NamespaceDir};
use host::privileges::NO_CGROUPS;
use ip_family::IpFamily;
use mounts::is_same_file;
use serde::{Deserialize, Serialize};

use crate::mount::Mount;
use crate::publish::Port;

/// The name of the file with the [`Plan`], in the cluster's data directory and in its run directory.
pub const FILE: &str = "nodes.json";

/// The machine numbers whose addresses go to LoadBalancer Services. They lie above those of the machines.
const LOAD_BALANCERS: RangeInclusive<u8> = 150..=249;
/// The machine number whose address moves between several servers.
const API_VIP: u8 = 253;

/// The machines of a test cluster, and their names, addresses and directories on this host. A machine is the set of
/// Linux namespaces in which one node runs. The plan is stored in `nodes.json`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Plan {
    pub(crate) nodes: u8,
    /// How many of the nodes are servers. They come first.
    #[serde(default = "one")]
    pub(crate) servers: u8,
    /// The prefix of node names, which are `PREFIX-1`, `PREFIX-2` and so on.
    pub prefix: String,
    /// Six hex digits that distinguish this cluster's network interface, nftables tables and cgroup from those of other
    /// clusters on the host.
    pub(crate) id: String,
    /// The first three octets of the machines' addresses.
    pub(crate) subnet: [u8; 3],
    /// The IP families of the machines' node IPs: IPv4, IPv6 or both, in the order of the cluster's pod CIDRs.
    #[serde(default = "ipv4")]
    pub(crate) families: Vec<IpFamily>,
    /// The address ranges for LoadBalancer Services, within the machines' network. If a stored plan has none, the
    /// Services use the nodes' addresses.
    #[serde(default)]
    pub(crate) load_balancer_pool: Vec<String>,
    pub data_dir: PathBuf,
    pub run_dir: PathBuf,
    pub(crate) cgroup_root: String,
    /// The value of `--name`.
    pub name: Option<String>,
    /// Where the host has the administrator's kubeconfig.
    pub kubeconfig: Option<PathBuf>,
    /// Whether each node has a copy-on-write view of the host's files. Otherwise the nodes write to the host's own.
    #[serde(default)]
    pub(crate) has_own_files: bool,
    /// Whether the cluster is an ordinary user's.
    #[serde(default)]
    pub is_rootless: bool,
    /// The port on the host's loopback that leads to the API. Only a cluster without root has one.
    pub(crate) api_port: Option<Port>,
    /// The ID of the template whose files this fork shares.
    pub template: Option<String>,
    #[serde(default)]
    pub(crate) origin: Origin,
    /// The ports of `--publish`, with the numbers that they have got.
    #[serde(default)]
    pub published: Vec<Port>,
    /// The port of the cluster's registry on the host's loopback.
    pub registry_port: Option<u16>,
    /// The ports that the registry had before, or in the template. The names of images still have them.
    #[serde(default)]
    pub former_registry_ports: Vec<u16>,
    /// What the nodes have of the host's own files.
    #[serde(default)]
    pub mounts: Vec<Mount>,
    /// The data directory in which the plan was written, if it was read from a copy that has not started yet.
    #[serde(skip)]
    pub(crate) copied_from: Option<PathBuf>,
}

/// Whether a cluster has begun empty, or with the objects and keys of another.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Origin {
    #[default]
    Empty,
    /// A copy that still accepts the credentials of its original.
    NewCopy,
    Copy,
}

fn one() -> u8 {
    1
}

/// The IP families of a stored plan that names none.
fn ipv4() -> Vec<IpFamily> {
    vec![IpFamily::V4]
}

impl Plan {
    /// The plan of the cluster that runs with this run directory. `None` if there is no such test cluster.
    pub fn of_run_dir(run_dir: &Path) -> Result<Option<Plan>> {
        Ok(Plan::read_in(run_dir)?.filter(|plan| is_same_file(&plan.run_dir, run_dir)))
    }

    /// The plan of the cluster in this data directory. `None` if it holds no test cluster.
    ///
    /// A directory that was copied or moved is a cluster of its own, with `run_dir` as its run directory. It keeps
    /// nothing of the original's that lies outside the directory.
    pub fn of_data_dir(data_dir: &Path, run_dir: &Path) -> Result<Option<Plan>> {
        let Some(stored) = Plan::read_in(data_dir)? else { return Ok(None) };
        if is_same_file(&stored.data_dir, data_dir) {
            return Ok(Some(stored));
        }

        let mut plan = Plan {
            copied_from: Some(stored.data_dir.clone()),
            data_dir: data_dir.canonicalize()?,
            run_dir: resolved(run_dir),
            name: None,
            kubeconfig: None,
            published: Vec::new(),
            api_port: None,
            ..stored
        };
        plan.former_registry_ports.extend(plan.registry_port.take());
        plan.take_id("", &[]);
        Ok(Some(plan))
    }

    fn read_in(directory: &Path) -> Result<Option<Plan>> {
        if directory.is_file() {
            return Ok(None);
        }
        Plan::read(&directory.join(FILE))
    }

    pub(crate) fn read(path: &Path) -> Result<Option<Plan>> {
        let Some(text) = pki::files::read(path)? else { return Ok(None) };
        let plan: Plan = serde_json::from_str(&text).with_context(|| format!("read {}", path.display()))?;
        ensure!(plan.nodes > 0, "{} names no node", path.display());
        Ok(Some(plan))
    }

    pub(crate) fn write(&self, path: &Path) -> Result<()> {
        let write = || {
            // The file is world-readable: it holds no secret, and ordinary users' commands find the nodes by it.
            let mut file = atomic_file::Replacement::begin(path, 0o644)?;
            serde_json::to_writer_pretty(&mut file, self)?;
            file.commit()
        };
        write().with_context(|| format!("write {}", path.display()))
    }

    /// Stores the plan in the cluster's directories.
    pub(crate) fn save(&self) -> Result<()> {
        for directory in [&self.data_dir, &self.run_dir] {
            std::fs::create_dir_all(directory).with_context(|| format!("create {}", directory.display()))?;
            if Plan::read_in(directory)?.as_ref() != Some(self) {
                self.write(&directory.join(FILE))?;
            }
        }
        Ok(())
    }

    /// Gives the cluster an ID that none of the `others` has, and a cgroup of that name below `parent_cgroup`.
    pub(crate) fn take_id(&mut self, parent_cgroup: &str, others: &[Plan]) {
        let mut hasher = DefaultHasher::new();
        loop {
            self.data_dir.hash(&mut hasher);
            self.id = format!("{:06x}", hasher.finish() & 0xff_ffff);
            if others.iter().all(|other| other.id != self.id) {
                break;
            }
        }
        self.take_cgroup(parent_cgroup);
    }

    pub(crate) fn take_cgroup(&mut self, parent: &str) {
        self.cgroup_root = match parent {
            NO_CGROUPS => NO_CGROUPS.to_owned(),
            _ => format!("{}/isopod-{}", parent.trim_end_matches('/'), self.id),
        };
    }

    /// Whether the pods get cgroups, which their limits need.
    pub fn has_cgroups(&self) -> bool {
        self.cgroup_root != NO_CGROUPS
    }

    /// Moves the machines and load balancers to `subnet`.
    pub(crate) fn take_subnet(&mut self, subnet: [u8; 3]) {
        self.subnet = subnet;
        let (first, last) = (self.addresses(*LOAD_BALANCERS.start()), self.addresses(*LOAD_BALANCERS.end()));
        self.load_balancer_pool =
            first.iter().zip(&last).map(|(first, last)| format!("{first}-{last}")).collect();
    }

    /// The numbers of the machines, from 1.
    pub fn numbers(&self) -> RangeInclusive<u8> {
        1..=self.nodes
    }

    pub fn is_server(&self, number: u8) -> bool {
        number <= self.servers
    }

    /// The node name of machine `number`, such as `node-2`.
    pub fn name(&self, number: u8) -> String {
        format!("{}-{number}", self.prefix)
    }

    /// The number of the machine whose node is called `name`.
    pub fn number_of(&self, name: &str) -> Result<u8> {
        self.numbers().find(|number| self.name(*number) == name).with_context(|| {
            let names = terminal::names(self.numbers().map(|number| self.name(number)));
            format!("the cluster has no node {name}. It has {names}")
        })
    }

    /// The IPv4 address of machine `number`. Number 0 is the host, which has the subnet's first address.
    pub(crate) fn address(&self, number: u8) -> Ipv4Addr {
        let [a, b, c] = self.subnet;
        Ipv4Addr::new(a, b, c, number + 1)
    }

    /// The IPv6 address of machine `number`, in a range for private use (RFC 4193). Number 0 is the host.
    pub(crate) fn ipv6_address(&self, number: u8) -> Ipv6Addr {
        let [a, b, c] = self.subnet.map(u16::from);
        Ipv6Addr::new(0xfd69, 0x736f, a << 8 | b, c, 0, 0, 0, u16::from(number) + 1)
    }

    pub(crate) fn has_ipv6(&self) -> bool {
        self.families.contains(&IpFamily::V6)
    }

    /// A machine's node IPs.
    pub(crate) fn addresses(&self, number: u8) -> Vec<IpAddr> {
        let address = |family: &IpFamily| match family {
            IpFamily::V4 => IpAddr::V4(self.address(number)),
            IpFamily::V6 => IpAddr::V6(self.ipv6_address(number)),
        };
        self.families.iter().map(address).collect()
    }

    /// A machine's first node IP.
    pub fn node_address(&self, number: u8) -> IpAddr {
        self.addresses(number).first().copied().unwrap_or(IpAddr::V4(self.address(number)))
    }

    /// The address at which clients reach the API. With several servers, one of them has it at a time.
    pub fn server_address(&self) -> IpAddr {
        self.node_address(if self.servers > 1 { API_VIP } else { 1 })
    }

    /// Whether a kubeconfig with this server URL leads to this cluster, and to no other.
    pub fn serves(&self, url: &str) -> bool {
        let url = url.parse::<http::Uri>().unwrap_or_default();
        let address = url.host().and_then(|host| host.trim_matches(['[', ']']).parse().ok());
        let is_same = match self.api_port {
            Some(port) => address == Some(IpAddr::V4(port.address)) && url.port_u16() == Some(port.host),
            None => address == Some(self.server_address()),
        };
        is_same && self.copied_from.is_none()
    }

    /// Whether what a node writes to `path` reaches the host.
    pub fn shares(&self, path: &Path) -> bool {
        !self.has_own_files || self.mounts.iter().any(|mount| resolved(path).starts_with(&mount.node))
    }

    /// The ports of the host that lead to the cluster.
    pub(crate) fn held_ports(&self) -> impl Iterator<Item = &Port> {
        self.published.iter().chain(&self.api_port)
    }

    /// The data directory of machine `number`.
    pub fn data_of(&self, number: u8) -> PathBuf {
        self.data_dir.join("nodes").join(self.name(number))
    }

    /// The run directory of machine `number`.
    pub fn run_of(&self, number: u8) -> PathBuf {
        self.run_dir.join("nodes").join(self.name(number))
    }

    /// The data directories of the machines.
    pub fn data_dirs(&self) -> Vec<PathBuf> {
        self.numbers().map(|number| self.data_of(number)).collect()
    }

    pub(crate) fn cgroup_of(&self, number: u8) -> String {
        if self.has_cgroups() {
            format!("{}/{}", self.cgroup_root, self.name(number))
        } else {
            NO_CGROUPS.to_owned()
        }
    }

    pub(crate) fn namespace_dir(&self) -> NamespaceDir {
        NamespaceDir::new(self.run_dir.join("machines"))
    }

    /// The namespaces of machine `number`. `None` while it is off.
    pub(crate) fn machine(&self, number: u8) -> Option<Machine> {
        self.namespace_dir().find(&self.name(number))
    }

    /// How many of the machines are on.
    pub fn running_nodes(&self) -> usize {
        self.numbers().filter(|number| self.machine(*number).is_some()).count()
    }

    /// Whether the data directory has lost the cluster, as when a CI runner has wiped its workspace.
    pub fn is_lost(&self) -> bool {
        matches!(self.data_dir.join(FILE).try_exists(), Ok(false))
    }

    /// The name of the host's network interface that leads to the machines.
    pub(crate) fn host_link(&self) -> String {
        format!("iso{}", self.id)
    }
}

/// A path without links, as the mount table has it. Its last components need not exist.
pub(crate) fn resolved(path: &Path) -> PathBuf {
    match (path.canonicalize(), path.parent(), path.file_name()) {
        (Ok(canonical), ..) => canonical,
        (_, Some(parent), Some(name)) => resolved(parent).join(name),
        _ => path.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_plan_without_the_later_fields_has_one_server_and_the_hosts_files() {
        let plan: Plan = serde_json::from_str(include_str!("released/nodes-shared-files.json")).unwrap();

        assert_eq!((plan.servers, plan.has_own_files, plan.origin), (1, false, Origin::Empty));
        assert_eq!(plan.server_address().to_string(), "198.18.7.2");
        assert_eq!(plan.cgroup_of(2), "/isopod-0a1b2c/node-2");
    }

    #[test]
    fn the_plan_of_a_fork_keeps_its_stored_form() {
        let sample = include_str!("released/nodes-fork.json");
        let plan: Plan = serde_json::from_str(sample).unwrap();

        assert_eq!(serde_json::json!(plan), sample.parse::<serde_json::Value>().unwrap());
    }

    #[test]
    fn a_copied_directory_leads_to_nothing_of_its_original() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| resolved(&directory.path().join(name));
        let mut original: Plan = serde_json::from_str(include_str!("released/nodes-fork.json")).unwrap();
        (original.data_dir, original.run_dir) = (path("data"), path("run"));
        original.save().unwrap();
        for (from, to) in [("data", "copy"), ("run", "copy-of-run")] {
            std::fs::create_dir(path(to)).unwrap();
            std::fs::copy(path(from).join(FILE), path(to).join(FILE)).unwrap();
        }

        let copy = Plan::of_data_dir(&path("copy"), &path("other-run")).unwrap().unwrap();

        assert_eq!((&copy.data_dir, &copy.run_dir), (&path("copy"), &path("other-run")));
        assert!(copy.host_link() != original.host_link() && copy.cgroup_root != original.cgroup_root);
        assert!(copy.kubeconfig.is_none() && !copy.serves("https://198.18.7.2:6443"));
        assert!(original.serves("https://198.18.7.2:6443") && !original.serves("https://198.18.8.2:6443"));
        assert_eq!(Plan::of_run_dir(&path("copy-of-run")).unwrap(), None);
        assert_eq!(Plan::of_data_dir(&path("data"), &path("other-run")).unwrap(), Some(original));
    }

    #[test]
    fn an_id_that_another_cluster_has_is_not_taken() {
        let mut first = Plan { data_dir: "/a".into(), ..Plan::default() };
        first.take_id("", &[]);
        let mut second = first.clone();

        second.take_id("/jobs/", std::slice::from_ref(&first));

        assert_ne!(second.id, first.id);
        assert_eq!(second.cgroup_root, format!("/jobs/isopod-{}", second.id));
    }
}
