//! The settings of a node, which are the same for that of a server and that of an agent.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, bail};
use host::run_dir::NodeRecord;
use ipnet::IpNet;

pub use crate::cluster_config::{ClusterConfig, Part, join};
use crate::flags::{NodeFlags, warn_of_ignored};

/// The machine as a node of its cluster.
#[derive(Clone, Debug)]
pub struct Node {
    pub name: String,
    /// At most one per IP family; the first is the primary node IP.
    pub addresses: Vec<IpAddr>,
    /// Additional kubelet settings, such as labels.
    pub kubelet: kubelet::Flags,
    /// Where `ca.crt`, `kubelet.crt` and `kubelet.key` are.
    pub pki: PathBuf,
    /// Where this node publishes which other nodes are silent.
    pub liveness: liveness::Verdicts,
    /// Whether this is the cluster's only machine.
    pub alone: client::Alone,
    /// The kubelet's client certificate. `None` on a server, whose kubelet needs none.
    pub client_certificate: Option<PathBuf>,
    /// A server has offered the ports of its control plane already.
    pub metrics_ports: component::scraping::MetricsPorts,
}

/// One node. The fields mean what the flags of their names mean.
#[derive(Clone, Debug, Default)]
pub struct Config {
    pub cluster: ClusterConfig,
    pub data_dir: PathBuf,
    pub run_dir: PathBuf,
    pub node_name: Option<String>,
    pub node_ip: Vec<IpAddr>,
    pub container_runtime_endpoint: Option<String>,
    pub pod_infra_container_image: Option<String>,
    pub pod_manifest_path: Option<PathBuf>,
    pub cgroup_root: String,
    pub components: NodeFlags,
    /// Isopod's version, as the node publishes it.
    pub version: String,
    /// What an agent's configuration has that it cannot follow. The node reports that as a problem.
    pub mistakes: Vec<String>,
    /// The settings of a server's controller manager that also limit spares.
    pub eviction_rates: liveness::EvictionRates,
    /// What the running server or agent assumes of its machine; `None` before its start.
    pub assumed: Option<machine::Assumptions>,
}

impl Config {
    pub fn has(&self, part: Part) -> bool {
        !self.cluster.disable.contains(&part)
    }

    pub fn node_name(&self) -> Result<String> {
        let assumed = self.assumed.as_ref().and_then(|assumed| assumed.node_name.as_ref());
        match self.node_name.as_ref().or(assumed) {
            Some(name) => Ok(name.clone()),
            None => machine::default_node_name(&self.machine_file()),
        }
    }

    pub fn machine_file(&self) -> PathBuf {
        self.data_dir.join(data_dir::MACHINE)
    }

    pub fn pki_dir(&self) -> PathBuf {
        self.data_dir.join("pki")
    }

    /// The service addresses of the cluster's DNS, one of each family that services have.
    pub fn cluster_dns(&self) -> Result<Vec<IpAddr>> {
        if !self.cluster.cluster_dns.is_empty() {
            return Ok(self.cluster.cluster_dns.clone());
        }
        self.cluster.service_cidr.iter().map(|range| nth_address(range, 10)).collect()
    }

    /// Fails if a component would reject its flags, and warns about those that it ignores.
    pub fn check_flags(&self) -> Result<()> {
        self.components.kubelet()?;
        warn_of_ignored::<kubelet::Flags>("kubelet", &self.components.kubelet_arg)?;
        self.components.kube_proxy(&self.cluster, "node").map(drop)
    }

    /// What to record in the run directory before the node starts.
    pub fn record(&self) -> Result<NodeRecord> {
        Ok(NodeRecord::before_start(
            &self.run_dir,
            self.node_name()?,
            self.container_runtime_endpoint.clone(),
            &self.cgroup_root,
        ))
    }

    /// What the node needs of its machine's addresses. A server adds its own needs.
    pub fn machine_config(&self, role: machine::Role, has_cluster: bool) -> machine::Config {
        machine::Config {
            file: self.machine_file(),
            role,
            has_node: true,
            is_new: false,
            has_node_name: self.node_name.is_some(),
            node_ips: self.node_ip.clone(),
            may_have_mapped_ip: has_cluster && !self.pod_network_needs_node_ip(),
            interface: self.components.flannel_iface.clone(),
            advertise_address: None,
            bind_address: None,
            floating_address: None,
            pod_ranges: self.cluster.cluster_cidr.clone(),
            service_ranges: self.cluster.service_cidr.clone(),
            enables_ipv6_forwarding: false,
        }
    }

    /// Flannel's configuration for this node.
    pub fn flannel_config(&self) -> Result<flannel::Config> {
        let mut config = flannel::Config::of(self.node_name()?, self.cluster.cluster_cidr.clone());
        config.backend = match self.cluster.flannel_backend.as_str() {
            "vxlan" => flannel::Backend::default(),
            "host-gw" => flannel::Backend::HostGw,
            // The second is k3s' name for it.
            "wireguard" | "wireguard-native" => {
                // Routers forget an idle UDP flow after as little as 30 s.
                let settings = flannel::WireguardSettings { keepalive_seconds: 25, ..Default::default() };
                flannel::Backend::Wireguard(settings)
            }
            "none" => bail!("--flannel-backend none: use --disable flannel for another network plugin"),
            other => bail!("--flannel-backend {other}: choose vxlan, host-gw or wireguard"),
        };
        config.guard = self.guard_config();
        self.attach_flannel(&mut config);
        place_flannel(&mut config, &self.data_dir, &self.run_dir);
        Ok(config)
    }

    /// The guard of the pod network starts after a trial from which Isopod 0.7 may return. That release would neither
    /// update nor remove the guard's rules, which would then lock new nodes out.
    fn guard_config(&self) -> Option<flannel::GuardConfig> {
        if host::on_trial::installed_release().is_some_and(|version| version.starts_with("0.7.")) {
            return None;
        }
        Some(flannel::GuardConfig {
            service_cidrs: self.cluster.service_cidr.clone(),
            allowed_networks: self.cluster.allow_routing_from.clone(),
        })
    }

    fn pod_network_needs_node_ip(&self) -> bool {
        self.has(Part::Flannel) && self.components.flannel_iface.is_none()
    }

    /// Gives flannel the interface of the node's address, so that it makes no choice of its own.
    fn attach_flannel(&self, config: &mut flannel::Config) {
        config.iface =
            self.components.flannel_iface.clone().or_else(|| self.node_ip.first().map(IpAddr::to_string));

        let Some(addresses) = self.assumed.as_ref().map(|assumed| &assumed.addresses) else { return };
        // Routers keep their address on the loopback interface, over which no other node is reached.
        let Some(primary) = addresses.first().filter(|primary| primary.interface != "lo") else { return };
        let has_own_network =
            self.components.flannel_iface.as_ref().is_some_and(|name| *name != primary.interface);
        if primary.is_stand_in() || !has_own_network {
            config.iface = Some(primary.ip.to_string());
            config.is_offline = primary.is_stand_in();
            config.tuning.mtu = addresses.iter().map(|address| address.mtu).min();
        }
    }
}

fn place_flannel(config: &mut flannel::Config, data_dir: &Path, run_dir: &Path) {
    config.cni_bin_dir = data_dir.join("cni/bin");
    config.cni_conf_dir = data_dir.join("cni/net.d");
    config.cni_state_dir = data_dir.join("cni");
    config.subnet_env = run_dir.join("flannel/subnet.env");
}

/// The part of flannel's configuration that cleanup needs.
pub fn flannel_files(node: &str, data_dir: &Path, run_dir: &Path) -> flannel::Config {
    let mut config = flannel::Config::of(node, vec![]);
    place_flannel(&mut config, data_dir, run_dir);
    config
}

/// Parses `--trash-retention`.
pub fn trash_retention(text: &str) -> Result<Duration, String> {
    let duration = terminal::duration::parse(text)?;
    // Nodes get the value as one of Go's durations, which count nanoseconds.
    i64::try_from(duration.as_nanos()).map(|_| duration).map_err(|_| "expected at most 292 years".into())
}

/// Parses a value of `--allow-routing-from`: a network such as `192.0.2.0/24`, or a single address.
pub fn network(text: &str) -> Result<IpNet, String> {
    let network: IpNet = text
        .parse()
        .or_else(|_| text.parse::<IpAddr>().map(IpNet::from))
        .map_err(|_| "expected a network such as 192.0.2.0/24, or an address")?;
    Ok(network.trunc())
}

pub fn nth_address(range: &IpNet, n: u32) -> Result<IpAddr> {
    let address = match range.network() {
        IpAddr::V4(base) => IpAddr::V4((u32::from(base) + n).into()),
        IpAddr::V6(base) => IpAddr::V6((u128::from(base) + u128::from(n)).into()),
    };
    if !range.contains(&address) {
        bail!("{range} is too small for a service range");
    }
    Ok(address)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nth_address_stays_within_the_cidr() {
        for (range, n, want) in [
            ("10.96.0.0/16", 1, Some("10.96.0.1")),
            ("10.96.0.0/16", 10, Some("10.96.0.10")),
            ("10.96.0.0/30", 10, None),
            ("fd00::/108", 1, Some("fd00::1")),
        ] {
            let got = nth_address(&range.parse().unwrap(), n).ok().map(|a| a.to_string());
            assert_eq!(got.as_deref(), want, "{range} {n}");
        }
    }
}
