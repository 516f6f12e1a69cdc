//! The proxy's configuration.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context;
use component::feature_gates::{Component, EmulatedVersion, FeatureGates};
use ipnet::IpNet;

use crate::node_port_addresses::NodePortAddresses;
use crate::ruleset::LocalTraffic;

pub(crate) const HEALTHZ_PORT: u16 = 10256;
pub(crate) const METRICS_PORT: u16 = 10249;

#[derive(Clone, Debug)]
pub struct Config {
    pub node_name: String,
    /// How traffic of pods is recognized; other traffic is masqueraded on its way to a cluster IP.
    pub local_traffic: LocalTraffic,
    /// The service CIDRs; traffic to an unallocated cluster IP is dropped.
    pub service_cidrs: Vec<IpNet>,
    pub masquerade_all: bool,
    pub node_port_addresses: NodePortAddresses,
    /// Node ports answer on 127.0.0.1 too (IPv4).
    pub localhost_node_ports: bool,
    pub healthz_bind_address: Option<SocketAddr>,
    pub metrics_bind_address: Option<SocketAddr>,
    /// A further port for the metrics, for a proxy that runs inside a server or an agent.
    pub cluster_metrics: Option<component::scraping::MetricsPort>,
    /// The minimum interval between transactions. The first change after an idle period is never delayed.
    pub min_sync_period: Duration,
    /// Overrides the address from the Node object.
    pub node_ip: Option<IpAddr>,
    /// The conntrack table holds at least this many flows, and this many per CPU; 0 leaves it alone.
    pub conntrack_min: u32,
    pub conntrack_max_per_core: u32,
    pub conntrack: Conntrack,
    pub feature_gates: FeatureGates,
    /// Gets the outcome of each attempt to apply the rules.
    pub attempts: component::Attempts,
}

/// How long the kernel keeps flows; zero leaves its own setting.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Conntrack {
    pub tcp_established: Duration,
    pub tcp_close_wait: Duration,
    pub udp: Duration,
    pub udp_stream: Duration,
    /// Lets TCP packets outside the window count as part of their connection. Otherwise such a packet is not
    /// translated, and its receiver answers with a reset that ends the connection.
    pub tcp_be_liberal: bool,
}

impl Default for Conntrack {
    fn default() -> Conntrack {
        Conntrack {
            tcp_established: Duration::from_secs(24 * 3600),
            tcp_close_wait: Duration::from_secs(3600),
            udp: Duration::ZERO,
            udp_stream: Duration::ZERO,
            tcp_be_liberal: true,
        }
    }
}

impl Conntrack {
    /// Kernel parameters below `net/netfilter` with their values.
    pub fn parameters(&self) -> Vec<(&'static str, u64)> {
        let timeouts = [
            ("nf_conntrack_tcp_timeout_established", self.tcp_established.as_secs()),
            ("nf_conntrack_tcp_timeout_close_wait", self.tcp_close_wait.as_secs()),
            ("nf_conntrack_udp_timeout", self.udp.as_secs()),
            ("nf_conntrack_udp_timeout_stream", self.udp_stream.as_secs()),
            ("nf_conntrack_tcp_be_liberal", u64::from(self.tcp_be_liberal)),
        ];
        timeouts.into_iter().filter(|(_, value)| *value > 0).collect()
    }
}

/// A length of time in Go's notation, such as `1h0m0s`.
pub(crate) fn duration(text: &str) -> Result<Duration, String> {
    apimachinery::duration::read(text).map_err(|why| why.to_string())?;
    apimachinery::duration::parse(text).ok_or_else(|| "expected a length of time that is not negative".into())
}

impl Config {
    pub fn new(node_name: impl Into<String>, cluster_cidrs: Vec<IpNet>, service_cidrs: Vec<IpNet>) -> Config {
        Config {
            node_name: node_name.into(),
            local_traffic: match cluster_cidrs.is_empty() {
                true => LocalTraffic::Unknown,
                false => LocalTraffic::Cidrs(cluster_cidrs),
            },
            service_cidrs,
            masquerade_all: false,
            node_port_addresses: NodePortAddresses::All,
            localhost_node_ports: true,
            healthz_bind_address: Some(SocketAddr::from(([0, 0, 0, 0], 10256))),
            metrics_bind_address: Some(SocketAddr::from(([127, 0, 0, 1], 10249))),
            cluster_metrics: None,
            min_sync_period: Duration::from_millis(50),
            node_ip: None,
            conntrack_min: 131_072,
            conntrack_max_per_core: 32_768,
            conntrack: Conntrack::default(),
            feature_gates: FeatureGates::default(),
            attempts: component::Attempts::default(),
        }
    }
}

/// Parses an address whose port may be left out.
pub(crate) fn socket_address(text: &str, default_port: u16) -> Result<SocketAddr, std::net::AddrParseError> {
    text.parse().map(|ip| SocketAddr::new(ip, default_port)).or_else(|_| text.parse())
}

/// Flags of the stand-alone proxy, named as upstream's.
#[derive(Clone, Debug, clap::Args)]
pub struct Flags {
    /// Path to a KubeProxyConfiguration. Its settings override the flags, except for --hostname-override.
    #[arg(long)]
    pub config: Option<PathBuf>,
    /// Path to a kubeconfig.
    #[arg(long)]
    pub kubeconfig: Option<PathBuf>,
    /// The name of the node this runs on, where it is not the host's.
    #[arg(long)]
    pub hostname_override: Option<String>,
    /// The CIDR ranges of pods.
    #[arg(long, value_delimiter = ',')]
    pub cluster_cidr: Vec<IpNet>,
    /// The CIDR ranges of cluster IPs.
    #[arg(long, value_delimiter = ',')]
    pub service_cidr: Vec<IpNet>,
    /// How traffic of pods is recognized: ClusterCIDR, BridgeInterface or InterfaceNamePrefix.
    #[arg(long, default_value = "ClusterCIDR")]
    pub detect_local_mode: String,
    /// The bridge of pods, for BridgeInterface.
    #[arg(long)]
    pub pod_bridge_interface: Option<String>,
    /// The beginning of pod interfaces' names, for InterfaceNamePrefix.
    #[arg(long)]
    pub pod_interface_name_prefix: Option<String>,
    /// Masquerade everything sent to cluster IPs.
    #[arg(long)]
    pub masquerade_all: bool,
    /// The local addresses that accept node ports: CIDR ranges, "primary", "localhost" or "all".
    #[arg(long, value_delimiter = ',')]
    pub nodeport_addresses: Vec<String>,
    /// Let node ports answer on 127.0.0.1, unless --nodeport-addresses leaves it out.
    #[arg(long, default_value_t = true, action = clap::ArgAction::Set, num_args = 0..=1, default_missing_value = "true")]
    pub iptables_localhost_nodeports: bool,
    /// The minimum interval between updates of the rules.
    #[arg(long, default_value = "50ms", value_parser = duration)]
    pub iptables_min_sync_period: Duration,
    /// The proxy mode: nftables.
    #[arg(long, default_value = "nftables")]
    pub proxy_mode: String,
    /// This node's address, where the node object is not to say.
    #[arg(long)]
    pub bind_address: Option<IpAddr>,
    #[arg(long, default_value = "0.0.0.0:10256")]
    pub healthz_bind_address: String,
    #[arg(long, default_value = "127.0.0.1:10249")]
    pub metrics_bind_address: String,
    #[arg(long, default_value_t = 32_768)]
    pub conntrack_max_per_core: u32,
    #[arg(long, default_value_t = 131_072)]
    pub conntrack_min: u32,
    /// Idle timeout of established TCP connections; 0 leaves the kernel's.
    #[arg(long, default_value = "24h0m0s", value_parser = duration)]
    pub conntrack_tcp_timeout_established: Duration,
    /// Timeout of TCP connections in the state CLOSE_WAIT; 0 leaves the kernel's.
    #[arg(long, default_value = "1h0m0s", value_parser = duration)]
    pub conntrack_tcp_timeout_close_wait: Duration,
    /// Idle timeout of UDP flows without answers; 0 leaves the kernel's.
    #[arg(long, default_value = "0s", value_parser = duration)]
    pub conntrack_udp_timeout: Duration,
    /// Idle timeout of UDP flows with answers; 0 leaves the kernel's.
    #[arg(long, default_value = "0s", value_parser = duration)]
    pub conntrack_udp_timeout_stream: Duration,
    /// Do not mark TCP packets outside the window as invalid; false leaves the kernel's setting.
    #[arg(long, default_value_t = true, action = clap::ArgAction::Set, num_args = 0..=1, default_missing_value = "true")]
    pub conntrack_tcp_be_liberal: bool,
    /// Features to turn on or off, as comma-separated NAME=true|false.
    #[arg(long, value_name = "GATES")]
    pub feature_gates: Vec<String>,
    /// Use the feature gate defaults of the previous Kubernetes version
    #[arg(long, value_name = "VERSION")]
    pub emulated_version: Option<EmulatedVersion>,
    /// Remove everything the proxy made, and exit.
    #[arg(long)]
    pub cleanup: bool,
}

impl Flags {
    pub fn into_config(mut self, host_name: &str) -> anyhow::Result<Config> {
        self.read_config_file()?;
        let mode = self.proxy_mode.as_str();
        anyhow::ensure!(matches!(mode, "" | "nftables"), "proxy mode {mode:?} is not supported; nftables is");
        let local_traffic = match self.detect_local_mode.as_str() {
            "ClusterCIDR" if self.cluster_cidr.is_empty() => LocalTraffic::Unknown,
            "ClusterCIDR" => LocalTraffic::Cidrs(self.cluster_cidr),
            "BridgeInterface" => {
                LocalTraffic::Bridge(interface(self.pod_bridge_interface, "pod-bridge-interface")?)
            }
            "InterfaceNamePrefix" => LocalTraffic::InterfacePrefix(interface(
                self.pod_interface_name_prefix,
                "pod-interface-name-prefix",
            )?),
            other => anyhow::bail!("--detect-local-mode {other:?} is not supported"),
        };
        let node_port_addresses =
            NodePortAddresses::parse(&self.nodeport_addresses).context("--nodeport-addresses")?;
        let address = |text: &str, flag: &str, port: u16| -> anyhow::Result<Option<SocketAddr>> {
            match text {
                "" => Ok(None),
                text => socket_address(text, port).map(Some).with_context(|| format!("--{flag} {text:?}")),
            }
        };
        let feature_gates =
            FeatureGates { lists: self.feature_gates, emulated: self.emulated_version.unwrap_or_default() };
        feature_gates.check(Component::Proxy)?;
        Ok(Config {
            feature_gates,
            local_traffic,
            masquerade_all: self.masquerade_all,
            min_sync_period: self.iptables_min_sync_period,
            localhost_node_ports: self.iptables_localhost_nodeports && node_port_addresses.has_localhost(),
            node_port_addresses,
            healthz_bind_address: address(&self.healthz_bind_address, "healthz-bind-address", HEALTHZ_PORT)?,
            metrics_bind_address: address(&self.metrics_bind_address, "metrics-bind-address", METRICS_PORT)?,
            node_ip: self.bind_address.filter(|ip| !ip.is_unspecified()),
            conntrack_min: self.conntrack_min,
            conntrack_max_per_core: self.conntrack_max_per_core,
            conntrack: Conntrack {
                tcp_established: self.conntrack_tcp_timeout_established,
                tcp_close_wait: self.conntrack_tcp_timeout_close_wait,
                udp: self.conntrack_udp_timeout,
                udp_stream: self.conntrack_udp_timeout_stream,
                tcp_be_liberal: self.conntrack_tcp_be_liberal,
            },
            ..Config::new(self.hostname_override.as_deref().unwrap_or(host_name), vec![], self.service_cidr)
        })
    }
}

/// An interface name ends up in a rule.
fn interface(name: Option<String>, flag: &str) -> anyhow::Result<String> {
    let name = name.with_context(|| format!("--{flag} is required"))?;
    let plain = name.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '_' | '-' | '.' | '@'));
    anyhow::ensure!(plain && !name.is_empty() && name.len() < 16, "--{flag} {name:?} is no interface name");
    Ok(name)
}

#[cfg(test)]
pub(crate) mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        flags: Flags,
    }

    pub(crate) fn flags(line: &str) -> Flags {
        Line::try_parse_from(format!("kube-proxy {line}").split_whitespace()).unwrap().flags
    }

    fn parameters(line: &str) -> Vec<(&'static str, u64)> {
        flags(line).into_config("node").unwrap().conntrack.parameters()
    }

    #[test]
    fn a_bind_address_without_a_port_gets_the_usual_one() {
        let config =
            flags("--metrics-bind-address=0.0.0.0 --healthz-bind-address=::1").into_config("node").unwrap();
        assert_eq!(config.metrics_bind_address, "0.0.0.0:10249".parse().ok());
        assert_eq!(config.healthz_bind_address, "[::1]:10256".parse().ok());
    }

    #[test]
    fn node_ports_on_localhost_can_be_switched_off() {
        for (line, want) in [
            ("", true),
            ("--iptables-localhost-nodeports", true),
            ("--iptables-localhost-nodeports=false", false),
            ("--nodeport-addresses=primary", false),
            ("--nodeport-addresses=primary,localhost", true),
            ("--nodeport-addresses=all --iptables-localhost-nodeports=false", false),
        ] {
            assert_eq!(flags(line).into_config("node").unwrap().localhost_node_ports, want, "{line}");
        }
    }

    #[test]
    fn flags_set_the_timeouts_of_connection_tracking() {
        let (established, close_wait) =
            ("nf_conntrack_tcp_timeout_established", "nf_conntrack_tcp_timeout_close_wait");
        assert_eq!(
            parameters("--conntrack-tcp-be-liberal=false"),
            [(established, 86_400), (close_wait, 3_600)]
        );
        assert_eq!(
            parameters(
                "--conntrack-tcp-timeout-established=0s --conntrack-tcp-timeout-close-wait=1m30s \
                 --conntrack-udp-timeout=10s"
            ),
            [(close_wait, 90), ("nf_conntrack_udp_timeout", 10), ("nf_conntrack_tcp_be_liberal", 1)]
        );
        assert!(Line::try_parse_from(["kube-proxy", "--conntrack-udp-timeout=-1s"]).is_err());
    }
}
