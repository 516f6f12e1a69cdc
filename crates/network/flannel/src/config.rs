//! The daemon's configuration.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::PathBuf;

use anyhow::Context;
use apimachinery::config_file;
use ip_family::IpFamily;
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use netlink::route::Key;
use serde_json::{Map, Value};

/// How pods of different nodes reach each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Backend {
    /// A VXLAN tunnel: works wherever nodes reach each other by UDP.
    Vxlan { vni: u32, port: u16 },
    /// Plain routes: all nodes in one layer-2 network.
    HostGw,
    /// An encrypted tunnel, where the kernel has WireGuard.
    Wireguard(WireguardSettings),
}

/// The WireGuard fields of net-conf.json.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WireguardSettings {
    pub port: u16,
    pub port_v6: u16,
    /// A pre-shared key for all nodes, in addition to their own keys.
    pub shared_key: Option<Key>,
    /// The persistent keepalive interval, which keeps state alive in gateways between idle nodes; 0 disables it.
    pub keepalive_seconds: u16,
}

impl Default for WireguardSettings {
    fn default() -> WireguardSettings {
        WireguardSettings { port: 51820, port_v6: 51821, shared_key: None, keepalive_seconds: 0 }
    }
}

impl WireguardSettings {
    pub fn port(&self, family: IpFamily) -> u16 {
        match family {
            IpFamily::V4 => self.port,
            IpFamily::V6 => self.port_v6,
        }
    }
}

impl Default for Backend {
    fn default() -> Backend {
        Backend::Vxlan { vni: 1, port: 8472 }
    }
}

impl Backend {
    /// The name in the `backend-type` annotation.
    pub fn name(self) -> &'static str {
        match self {
            Backend::Vxlan { .. } => "vxlan",
            Backend::HostGw => "host-gw",
            Backend::Wireguard(_) => "wireguard",
        }
    }
}

/// Backend options from net-conf.json.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tuning {
    /// With VXLAN: nodes in the same layer-2 network get plain routes.
    pub direct_routing: bool,
    /// The MTU between nodes; by default the interface's.
    pub mtu: Option<u32>,
    /// VXLAN group based policy.
    pub gbp: bool,
    /// Let the tunnel learn addresses from what it receives.
    pub learning: bool,
}

/// What the guard protects besides the pod ranges, and whom it admits besides the cluster's own machines.
#[derive(Clone, Debug, Default)]
pub struct GuardConfig {
    /// The Service ranges. Cluster IPs outside them are protected one by one.
    pub service_cidrs: Vec<IpNet>,
    /// The networks from which the pod and Service ranges are routed on purpose.
    pub allowed_networks: Vec<IpNet>,
}

#[derive(Clone, Debug)]
pub struct Config {
    pub node_name: String,
    /// The cluster's pod CIDRs, one per IP family.
    pub cluster_cidrs: Vec<IpNet>,
    pub backend: Backend,
    pub tuning: Tuning,
    /// The interface (name or address) to the other nodes; by default the one of the default route.
    pub iface: Option<String>,
    /// `iface` leads nowhere, so no routes to other nodes are set.
    pub is_offline: bool,
    /// The address other nodes reach this one at; by default the interface's first.
    pub public_ip: Option<Ipv4Addr>,
    pub public_ipv6: Option<Ipv6Addr>,
    /// Masquerade traffic that leaves the pod network.
    pub ip_masq: bool,
    /// Keeps other machines from reaching pods and cluster IPs. The client must then be allowed to watch Services and
    /// EndpointSlices, which upstream's role for flannel does not grant.
    pub guard: Option<GuardConfig>,
    pub cni_conf_dir: PathBuf,
    /// The directory in which the runtime looks for plugins.
    pub cni_bin_dir: PathBuf,
    pub subnet_env: PathBuf,
    /// Where the plugins keep `networks/` and `flannel/`.
    pub cni_state_dir: PathBuf,
    /// The program that the plugins run; by default the running executable.
    pub plugin_binary: Option<PathBuf>,
    /// Gets the outcome of each attempt to set up the devices, routes and masquerading rules.
    pub attempts: component::Attempts,
    /// Gets the outcome of each check that traffic between this node's pods passes the rules for network policies.
    pub bridge_filter: component::Attempts,
}

impl Config {
    pub fn new(node_name: impl Into<String>, cluster_cidr: Ipv4Net) -> Config {
        Config::of(node_name, vec![cluster_cidr.into()])
    }

    /// For networks of either family, or of both.
    pub fn of(node_name: impl Into<String>, cluster_cidrs: Vec<IpNet>) -> Config {
        Config {
            node_name: node_name.into(),
            cluster_cidrs,
            backend: Backend::default(),
            tuning: Tuning::default(),
            iface: None,
            is_offline: false,
            public_ip: None,
            public_ipv6: None,
            ip_masq: true,
            guard: None,
            cni_conf_dir: "/etc/cni/net.d".into(),
            cni_bin_dir: "/opt/cni/bin".into(),
            subnet_env: "/run/flannel/subnet.env".into(),
            cni_state_dir: "/var/lib/cni".into(),
            plugin_binary: None,
            attempts: component::Attempts::default(),
            bridge_filter: component::Attempts::default(),
        }
    }

    pub(crate) fn cluster_cidr(&self, family: IpFamily) -> Option<IpNet> {
        self.cluster_cidrs.iter().copied().find(|c| IpFamily::of(c.addr()) == family)
    }

    pub(crate) fn public_ip(&self, family: IpFamily) -> Option<IpAddr> {
        match family {
            IpFamily::V4 => self.public_ip.map(IpAddr::V4),
            IpFamily::V6 => self.public_ipv6.map(IpAddr::V6),
        }
    }
}

/// Flags of the stand-alone daemon, named as flanneld's.
#[derive(Clone, Debug, clap::Args)]
pub struct Flags {
    /// Interface (name or IP) to use for communication between nodes.
    #[arg(long)]
    pub iface: Option<String>,
    /// IP address other nodes reach this one at.
    #[arg(long)]
    pub public_ip: Option<Ipv4Addr>,
    /// IPv6 address other nodes reach this one at.
    #[arg(long)]
    pub public_ipv6: Option<Ipv6Addr>,
    /// Masquerade traffic that leaves the pod network.
    #[arg(long, default_value_t = false, action = clap::ArgAction::Set, num_args = 0..=1, default_missing_value = "true")]
    pub ip_masq: bool,
    /// Take the subnet from the Kubernetes node (the only way so far).
    #[arg(long, default_value_t = true, action = clap::ArgAction::Set, num_args = 0..=1, default_missing_value = "true")]
    pub kube_subnet_mgr: bool,
    /// Where to write the lease for the CNI plugin.
    #[arg(long, default_value = "/run/flannel/subnet.env")]
    pub subnet_file: PathBuf,
    /// The network configuration (net-conf.json).
    #[arg(long, default_value = "/etc/kube-flannel/net-conf.json")]
    pub net_config_path: PathBuf,
    /// Path to a kubeconfig.
    #[arg(long)]
    pub kubeconfig_file: Option<PathBuf>,
    /// Directory for the CNI configuration.
    #[arg(long, default_value = "/etc/cni/net.d")]
    pub cni_conf_dir: PathBuf,
    /// Directory for the CNI plugins.
    #[arg(long, default_value = "/opt/cni/bin")]
    pub cni_bin_dir: PathBuf,
}

impl Flags {
    /// Reads net-conf.json and completes the configuration of node `node_name`.
    pub fn into_config(self, node_name: &str) -> anyhow::Result<Config> {
        anyhow::ensure!(
            self.kube_subnet_mgr,
            "only --kube-subnet-mgr is supported: leases come from the Kubernetes API"
        );
        let path = &self.net_config_path;
        let text = std::fs::read(path).with_context(|| format!("reading {}", path.display()))?;
        let (cluster_cidrs, backend, tuning) =
            parse_net_conf(&text).with_context(|| format!("in {}", path.display()))?;
        Ok(Config {
            backend,
            tuning,
            iface: self.iface,
            public_ip: self.public_ip,
            public_ipv6: self.public_ipv6,
            ip_masq: self.ip_masq,
            cni_conf_dir: self.cni_conf_dir,
            cni_bin_dir: self.cni_bin_dir,
            subnet_env: self.subnet_file,
            ..Config::of(node_name, cluster_cidrs)
        })
    }
}

/// Looks up a field case-insensitively, as flannel does; an exact match wins.
fn member<'a>(value: &'a Value, name: &str) -> &'a Value {
    let members = value.as_object();
    let same = |members: &'a Map<String, Value>| {
        members.iter().find(|(key, _)| key.eq_ignore_ascii_case(name)).map(|(_, value)| value)
    };
    members.and_then(|m| m.get(name).or_else(|| same(m))).unwrap_or(&Value::Null)
}

/// The networks of net-conf.json: IPv4 unless `EnableIPv4` is false, IPv6 where `EnableIPv6` is true.
fn networks(value: &Value) -> anyhow::Result<Vec<IpNet>> {
    let mut networks = vec![];
    if switch(value, "EnableIPv4", true)? {
        let text = member(value, "Network").as_str().context("no Network")?;
        let network: Ipv4Net = text.parse().with_context(|| format!("Network {text:?}"))?;
        networks.push(IpNet::V4(network.trunc()));
    }
    if switch(value, "EnableIPv6", false)? {
        let text = member(value, "IPv6Network").as_str().context("EnableIPv6 is set, but no IPv6Network")?;
        let network: Ipv6Net = text.parse().with_context(|| format!("IPv6Network {text:?}"))?;
        networks.push(IpNet::V6(network.trunc()));
    }
    anyhow::ensure!(!networks.is_empty(), "neither EnableIPv4 nor EnableIPv6 is true");
    Ok(networks)
}

fn switch(conf: &Value, field: &str, default: bool) -> anyhow::Result<bool> {
    match member(conf, field) {
        Value::Null => Ok(default),
        Value::Bool(on) => Ok(*on),
        other => anyhow::bail!("{field} is {other}, not true or false"),
    }
}

fn parse_net_conf(text: &[u8]) -> anyhow::Result<(Vec<IpNet>, Backend, Tuning)> {
    let value = config_file::read(text)?.value;
    let networks = networks(&value)?;
    let conf = member(&value, "Backend");
    let number = |field: &str, default: u64| match member(conf, field) {
        Value::Null => Ok(default),
        value => match value.as_u64().with_context(|| format!("Backend.{field} {value} is not a number"))? {
            0 => Ok(default),
            number => anyhow::Ok(number),
        },
    };
    let kind = match member(conf, "Type") {
        Value::Null => "vxlan",
        value => value.as_str().with_context(|| format!("Backend.Type {value} is not a string"))?,
    };
    let backend = match kind.to_ascii_lowercase().as_str() {
        "vxlan" => Backend::Vxlan {
            vni: number("VNI", 1)?.try_into().context("VNI")?,
            port: number("Port", 8472)?.try_into().context("Port")?,
        },
        "host-gw" => Backend::HostGw,
        "wireguard" => {
            let mode = member(conf, "Mode").as_str().unwrap_or("separate");
            anyhow::ensure!(
                mode.eq_ignore_ascii_case("separate"),
                "Backend.Mode {mode:?} is not supported: each IP family has a tunnel of its own (\"separate\")"
            );
            let shared_key = match member(conf, "PSK") {
                Value::Null => None,
                value => value.as_str().filter(|key| !key.is_empty()).map(|key| {
                    // The value is secret and is left out of the message.
                    Key::from_base64(key)
                        .context("Backend.PSK is not a valid key: generate one with wg genpsk")
                }),
            };
            let defaults = WireguardSettings::default();
            Backend::Wireguard(WireguardSettings {
                port: number("ListenPort", defaults.port.into())?.try_into().context("ListenPort")?,
                port_v6: number("ListenPortV6", defaults.port_v6.into())?
                    .try_into()
                    .context("ListenPortV6")?,
                shared_key: shared_key.transpose()?,
                keepalive_seconds: number("PersistentKeepaliveInterval", 0)?
                    .try_into()
                    .context("PersistentKeepaliveInterval")?,
            })
        }
        other => anyhow::bail!("backend {other:?} is not supported; vxlan, host-gw and wireguard are"),
    };
    const KNOWN: [&str; 12] = [
        "Type",
        "VNI",
        "Port",
        "DirectRouting",
        "MTU",
        "GBP",
        "Learning",
        "Mode",
        "PSK",
        "ListenPort",
        "ListenPortV6",
        "PersistentKeepaliveInterval",
    ];
    for name in conf.as_object().into_iter().flat_map(Map::keys) {
        if !KNOWN.iter().any(|known| known.eq_ignore_ascii_case(name)) {
            tracing::warn!("Backend.{name} in flannel's network configuration has no effect");
        }
    }
    let tuning = Tuning {
        direct_routing: switch(conf, "DirectRouting", false)?,
        mtu: Some(number("MTU", 0)?.try_into().context("MTU")?).filter(|mtu| *mtu > 0),
        gbp: switch(conf, "GBP", false)?,
        learning: switch(conf, "Learning", false)?,
    };
    Ok((networks, backend, tuning))
}

/// The address of an interface option, when it is one.
pub fn iface_address(iface: &str) -> Option<IpAddr> {
    iface.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_net_conf() {
        let show =
            |networks: &[IpNet]| networks.iter().map(ToString::to_string).collect::<Vec<_>>().join(" ");
        let (networks, backend, tuning) =
            parse_net_conf(br#"{"Network": "10.244.0.0/16", "Backend": {"Type": "vxlan", "Port": 4789}}"#)
                .unwrap();
        assert_eq!(tuning, Tuning::default());
        assert_eq!(show(&networks), "10.244.0.0/16");
        assert_eq!(backend, Backend::Vxlan { vni: 1, port: 4789 });
        for (text, want) in [
            (r#"{"Network":"10.0.0.0/8","Backend":{"Type":"host-gw"}}"#, Backend::HostGw),
            (
                "\u{feff}{\r\n\t\"network\": \"10.0.0.0/8\",\r\n\t\"BACKEND\": {\"type\": \"Host-GW\"}\r\n}\r\n",
                Backend::HostGw,
            ),
            (
                r#"{"network":"10.0.0.0/8","backend":{"type":"VXLAN","vni":7,"port":0}}"#,
                Backend::Vxlan { vni: 7, port: 8472 },
            ),
            (r#"{"Network":"10.0.0.0/8","EnableIPv4":true}"#, Backend::default()),
            (
                r#"{"Network":"10.0.0.0/8","Backend":{"Type":"wireguard"}}"#,
                Backend::Wireguard(WireguardSettings::default()),
            ),
            (
                r#"{"Network":"10.0.0.0/8","Backend":{"Type":"WireGuard","listenport":4000,"PSK":"AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=",
                    "PersistentKeepaliveInterval":25,"Mode":"separate"}}"#,
                Backend::Wireguard(WireguardSettings {
                    port: 4000,
                    port_v6: 51821,
                    shared_key: Some(Key(std::array::from_fn(|i| i as u8))),
                    keepalive_seconds: 25,
                }),
            ),
        ] {
            let (networks, backend, _) = parse_net_conf(text.as_bytes()).unwrap();
            assert_eq!((show(&networks).as_str(), backend), ("10.0.0.0/8", want), "{text}");
        }
        for (text, want) in [
            (
                r#"{"Network":"10.0.0.0/8","EnableIPv6":true,"IPv6Network":"fd00:1::7/56"}"#,
                "10.0.0.0/8 fd00:1::/56",
            ),
            (r#"{"EnableIPv4":false,"EnableIPv6":true,"IPv6Network":"fd00:1::/56"}"#, "fd00:1::/56"),
            (r#"{"Network":"10.0.0.0/8","EnableIPv6":false,"IPv6Network":"fd00:1::/56"}"#, "10.0.0.0/8"),
        ] {
            assert_eq!(show(&parse_net_conf(text.as_bytes()).unwrap().0), want, "{text}");
        }
        let all = br#"{"Network": "10.0.0.0/8",
            "backend": {"Type": "vxlan", "directRouting": true, "MTU": 1400, "GBP": true, "Learning": true}}"#;
        let tuning = parse_net_conf(all).unwrap().2;
        assert_eq!(tuning, Tuning { direct_routing: true, mtu: Some(1400), gbp: true, learning: true });
        for bad in [
            "{}",
            r#"{"Network":"10.0.0.0/8","Backend":{"GBP":"yes"}}"#,
            r#"{"Network":"x"}"#,
            r#"{"Network":"10.0.0.0/8","EnableIPv6":true}"#,
            r#"{"Network":"10.0.0.0/8","EnableIPv4":false}"#,
            r#"{"Network":"10.0.0.0/8","Backend":{"Type":"udp"}}"#,
            r#"{"Network":"10.0.0.0/8","Backend":{"Type":"wireguard","Mode":"auto"}}"#,
            r#"{"Network":"10.0.0.0/8","Backend":{"Type":"wireguard","PSK":"secret"}}"#,
            r#"{"Network":"10.0.0.0/8","Backend":{"Port":"4789"}}"#,
        ] {
            assert!(parse_net_conf(bad.as_bytes()).is_err(), "{bad}");
        }
    }
}
