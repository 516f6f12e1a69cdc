//! The flags of `isopod server` and `isopod up`, and the settings derived from them.

mod agent_flags;
pub mod catalogue;
pub mod component_flags;
pub mod configuration;
pub mod k3s;
mod layers;
pub mod saved;
pub mod secret_flags;
mod shared;
mod this_machine;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
pub use host::{DATA_DIR, RUN_DIR};
use ipnet::IpNet;
use local_cluster::{mount, publish, registry};
pub use membership::{ENCRYPTION_FLAG, PEER_PORT, url};
pub use node::config::{Part, flannel_files, join, nth_address, trash_retention};
use node::flags::NodeFlags;
pub use node::runtime_flags;
use snapshots::SnapshotFlags;

pub use agent_flags::AgentFlags;
use component_flags::ControlPlaneFlags;
pub use layers::{Flags, Input, Origin, Reader, Settings, Unread};

// Headings in the help text.
const ACME: &str = "Automatic HTTPS";
const AUDIT: &str = "Audit";
/// The heading in the help text for the flags that choose a cluster.
pub const CLUSTER: &str = "Choosing the cluster";
const SERVERS: &str = "High availability";
/// The heading in the help text for the flags of test clusters.
pub const TEST_CLUSTERS: &str = "Test clusters";

/// The default path of the server's configuration file.
pub const CONFIG: &str = "/etc/isopod/config.yaml";
/// The default path of the administrator's kubeconfig.
pub const KUBECONFIG: &str = "/etc/isopod/kubeconfig.yaml";

/// A command's flags: each flag's name, with its given or default value. `/flagz` reports them.
pub type FlagValues = BTreeMap<String, String>;

#[derive(Debug, clap::Args)]
pub struct LogFlags {
    /// Log level (error, warn, info or debug), also by component: info,scheduler=debug
    #[arg(long, global = true, default_value = "info", env = "ISOPOD_LOG")]
    pub log_level: logging::Filter,
}

/// The flags that say which cluster a command means. Their IDs have a prefix, so that no command's own clash with them.
#[derive(clap::Args)]
#[command(next_help_heading = CLUSTER)]
pub struct Selectors {
    /// The cluster that `isopod up --name` started on this machine
    #[arg(long = "name", value_name = "NAME")]
    selected_name: Option<String>,
    /// The cluster of this kubeconfig
    #[arg(long = "kubeconfig", value_name = "FILE")]
    selected_kubeconfig: Option<PathBuf>,
    /// The context of the kubeconfig [default: its current one]
    #[arg(long = "context", value_name = "CONTEXT")]
    selected_context: Option<String>,
    /// Directory for persistent state [default: /var/lib/isopod]
    #[arg(long = "data-dir", value_name = "DIRECTORY")]
    selected_data_dir: Option<PathBuf>,
    /// Directory for sockets and PID files [default: /run/isopod]
    #[arg(long = "run-dir", value_name = "DIRECTORY")]
    selected_run_dir: Option<PathBuf>,
    /// Where the server writes the administrator's kubeconfig [default: /etc/isopod/kubeconfig.yaml]
    #[arg(long = "write-kubeconfig", value_name = "FILE")]
    selected_write_kubeconfig: Option<PathBuf>,
    /// The server's configuration file [default: /etc/isopod/config.yaml]
    #[arg(long = "config", value_name = "FILE")]
    selected_config: Option<PathBuf>,
}

/// Where a cluster keeps its files on this machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterPaths {
    pub data_dir: PathBuf,
    pub run_dir: PathBuf,
    pub kubeconfig: PathBuf,
}

impl ClusterPaths {
    /// The default paths of a cluster that root runs. `name` is the value of `--name`.
    pub fn system(name: Option<&str>) -> ClusterPaths {
        ClusterPaths::below(["/var/lib", "/run", "/etc"].map(PathBuf::from), name)
    }

    /// The default paths, below `home`, of a control plane that an ordinary user runs.
    pub fn personal(home: &Path, name: Option<&str>) -> ClusterPaths {
        ClusterPaths::below([".local/share", ".local/state", ".config"].map(|path| home.join(path)), name)
    }

    fn below([data, run, config]: [PathBuf; 3], name: Option<&str>) -> ClusterPaths {
        let directory = name.map_or_else(|| "isopod".to_owned(), |name| format!("isopod-{name}"));
        ClusterPaths {
            data_dir: data.join(&directory),
            run_dir: run.join(&directory),
            kubeconfig: config.join(format!("isopod/{}.yaml", name.unwrap_or("kubeconfig"))),
        }
    }
}

/// The value of a flag that takes an IP address or the word `none`, which becomes `None`. `isopod up` saves its flags,
/// so the user needs `none` to turn such a flag off again.
#[derive(Clone, Copy, Debug)]
pub struct AddressOrNone(Option<IpAddr>);

fn address_or_none(text: &str) -> Result<AddressOrNone, std::net::AddrParseError> {
    let address = (text != "none").then(|| text.parse::<IpAddr>()).transpose()?;
    Ok(AddressOrNone(address.map(|address| address.to_canonical())))
}

/// A control plane and, unless disabled, a node.
#[derive(Clone, Debug, clap::Args)]
pub struct ServerFlags {
    /// YAML configuration file with flag names as keys; files in FILE.d are applied after it [default: /etc/isopod/config.yaml]
    #[arg(short, long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Cluster name, for running several clusters on one machine; changes the default directories and kubeconfig path
    #[arg(long)]
    pub name: Option<String>,
    /// Directory for persistent state
    #[arg(long, default_value = DATA_DIR, env = "ISOPOD_DATA_DIR")]
    pub data_dir: PathBuf,
    /// Directory for sockets and PID files
    #[arg(long, default_value = RUN_DIR, env = "ISOPOD_RUN_DIR")]
    pub run_dir: PathBuf,
    /// Address the API server listens on
    #[arg(long, default_value = "0.0.0.0")]
    pub bind_address: IpAddr,
    /// API server address advertised to clients and written to the administrator's kubeconfig [default: the node's address]
    #[arg(long)]
    pub advertise_address: Option<IpAddr>,
    /// Port the API server listens on
    #[arg(long, default_value_t = 6443)]
    pub https_listen_port: u16,
    /// Path to write the administrator's kubeconfig to
    #[arg(long, default_value = KUBECONFIG)]
    pub write_kubeconfig: PathBuf,
    /// File mode of that kubeconfig; anyone who can read it is a cluster administrator
    #[arg(long, default_value = "600", value_parser = file_mode)]
    pub write_kubeconfig_mode: u32,
    /// Name of this node [default: the host name]
    #[arg(long)]
    pub node_name: Option<String>,
    /// IP address of this node, or one per IP family [default: the addresses of the default route interfaces]
    #[arg(long, value_delimiter = ',')]
    pub node_ip: Vec<IpAddr>,
    /// Make a test cluster of so many nodes, each in its own Linux namespaces of this machine (isopod up only)
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=100), help_heading = TEST_CLUSTERS)]
    pub nodes: Option<u8>,
    /// How many of a test cluster's nodes are servers [default: 1]
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=7), help_heading = TEST_CLUSTERS)]
    pub servers: Option<u8>,
    /// Ports of this host that lead to the first node, such as 80,443 for the Ingress; the port 0 is any free one; or none
    #[arg(long, value_delimiter = ',', value_name = "[ADDRESS:]PORT[:NODE_PORT]", value_parser = publish::parse)]
    #[arg(help_heading = TEST_CLUSTERS)]
    pub publish: Vec<publish::PortOrNone>,
    /// A file or directory that the nodes share with this host, whose other files they cannot change; or none
    #[arg(long, value_name = "PATH[:NODE_PATH][:ro]", value_parser = mount::parse, help_heading = TEST_CLUSTERS)]
    pub mount: Vec<mount::MountOrNone>,
    /// Port of the test cluster's image registry on localhost, or none [default: a free one]
    #[arg(long, value_name = "PORT", value_parser = registry::parse_port, help_heading = TEST_CLUSTERS)]
    pub registry_port: Option<registry::WantedPort>,
    /// Additional host names and addresses for the API server's certificate
    #[arg(long, value_delimiter = ',')]
    pub tls_san: Vec<String>,
    /// Pod CIDR, or one per IP family: 10.244.0.0/16,fd00:10:244::/56
    #[arg(long, value_delimiter = ',', default_value = "10.244.0.0/16")]
    pub cluster_cidr: Vec<IpNet>,
    /// Service CIDR, or one per IP family; the first sets the default family of services
    #[arg(long, value_delimiter = ',', default_value = "10.96.0.0/16")]
    pub service_cidr: Vec<IpNet>,
    /// Ports for services of type NodePort [default: 30000-32767]
    #[arg(long, value_name = "FIRST-LAST")]
    pub service_node_port_range: Option<String>,
    /// Directory, on every node, for the volumes of the class local-path [default: volumes in the data directory]
    #[arg(long, value_name = "DIRECTORY")]
    pub default_local_storage_path: Option<PathBuf>,
    /// How long nodes keep deleted volumes of the class local-path, such as 12h or 7d; 0 turns the trash off
    #[arg(long, default_value = "3d", value_name = "DURATION", value_parser = trash_retention)]
    pub trash_retention: std::time::Duration,
    /// How soon traffic and stateless pods leave a dead machine
    #[arg(long, value_enum, default_value = "fast", value_name = "MODE")]
    pub failover: liveness::Failover,
    /// Cluster IPs of the DNS service [default: the tenth address of each --service-cidr]
    #[arg(long, value_delimiter = ',')]
    pub cluster_dns: Vec<IpAddr>,
    /// DNS domain of the cluster
    #[arg(long, default_value = "cluster.local")]
    pub cluster_domain: String,
    /// CRI socket to use, such as unix:///run/containerd/containerd.sock [default: Isopod starts its own containerd]
    #[arg(long)]
    pub container_runtime_endpoint: Option<String>,
    /// Sandbox (pause) image [default: the built-in image]
    #[arg(long)]
    pub pod_infra_container_image: Option<String>,
    /// Directory of static pod manifests
    #[arg(long)]
    pub pod_manifest_path: Option<PathBuf>,
    /// Parent cgroup of all pod cgroups [default: the root cgroup]
    #[arg(long, default_value = "", hide_default_value = true, value_name = "PATH")]
    pub cgroup_root: String,
    /// Network backend between nodes: vxlan, host-gw or wireguard
    #[arg(long, default_value = "vxlan")]
    pub flannel_backend: String,
    /// Further networks that may connect straight to pods and cluster IPs, such as 192.0.2.0/24 [default: only the
    /// cluster's own pods and machines]
    #[arg(long, value_delimiter = ',', value_name = "NETWORK", value_parser = node::config::network)]
    pub allow_routing_from: Vec<IpNet>,
    /// Address pool that gives each LoadBalancer service its own address, such as 192.0.2.200-192.0.2.220 [default: services
    /// share the nodes' addresses]
    #[arg(long, value_delimiter = ',', value_name = "RANGE")]
    pub load_balancer_pool: Vec<service_lb::Pool>,
    /// Which nodes serve a pool address with externalTrafficPolicy Local: single (the one that announces it) or spread
    /// (all with endpoints) [default: single]
    // No default value: it would be published to agents, which restart when a published setting changes.
    #[arg(long, value_name = "MODE")]
    pub load_balancer_mode: Option<service_lb::Mode>,
    /// Ports that LoadBalancer services may take on the nodes although SSH, the cluster or another program uses them
    #[arg(long, value_delimiter = ',', value_name = "PORT")]
    pub load_balancer_allow_ports: Vec<u16>,
    /// Built-in components to disable, for example to replace them with your own
    #[arg(long, value_delimiter = ',', value_name = "PART")]
    pub disable: Vec<Part>,
    /// The same as --disable helm-controller
    #[arg(long)]
    pub disable_helm_controller: bool,
    /// Run only the control plane, without a node
    #[arg(long)]
    pub disable_agent: bool,
    /// Endpoints of an etcd v3 cluster that holds the state [default: Isopod's own store in the data directory]
    #[arg(long, value_delimiter = ',')]
    pub datastore_endpoint: Vec<String>,
    /// CA file for verifying the datastore's certificates
    #[arg(long, requires = "datastore_endpoint")]
    pub datastore_cafile: Option<PathBuf>,
    /// Client certificate for the datastore
    #[arg(long, requires = "datastore_keyfile")]
    pub datastore_certfile: Option<PathBuf>,
    /// Key of the client certificate for the datastore
    #[arg(long, requires = "datastore_certfile")]
    pub datastore_keyfile: Option<PathBuf>,
    /// Start a multi-server cluster with a replicated store; an existing single server becomes its first member
    #[arg(long, help_heading = SERVERS)]
    pub cluster_init: bool,
    /// URL of a running server, such as https://192.0.2.1:6443, whose cluster to join as an additional server
    #[arg(long, value_name = "URL", help_heading = SERVERS)]
    pub server: Option<String>,
    /// Join token, from the file `server-token` in a server's data directory; on the first server, the token to set
    #[arg(long, hide_env_values = true, conflicts_with = "token_file", help_heading = SERVERS)]
    pub token: Option<String>,
    /// File containing the join token
    #[arg(long, help_heading = SERVERS)]
    pub token_file: Option<PathBuf>,
    /// A free address of the servers' network, which one ready server at a time has for the API; or none
    #[arg(long, value_name = "ADDRESS", value_parser = address_or_none, help_heading = SERVERS)]
    pub api_vip: Option<AddressOrNone>,
    /// Recover from quorum loss: make this server the only member, keeping its state, and exit
    #[arg(long, help_heading = SERVERS)]
    pub cluster_reset: bool,
    /// Order certificates for the hosts of Ingresses by ACME, with this contact address; accepts the CA's terms of service
    #[arg(long, value_name = "ADDRESS", help_heading = ACME)]
    pub acme_email: Option<String>,
    /// URL of the CA's ACME directory [default: that of Let's Encrypt]
    #[arg(long, value_name = "URL", requires = "acme_email", help_heading = ACME)]
    pub acme_directory: Option<String>,
    /// CA file for verifying the ACME server [default: the system's CAs]
    #[arg(long, value_name = "FILE", requires = "acme_email", help_heading = ACME)]
    pub acme_ca_file: Option<PathBuf>,
    /// Post lasting problems, and their end, to this ntfy topic, or Discord or Slack-compatible webhook
    #[arg(long, value_name = "URL", hide_env_values = true, help_heading = "Notifications")]
    pub notify_url: Option<String>,
    /// Request this URL every minute while the cluster runs, so that an outside service notices when it stops
    #[arg(long, value_name = "URL", hide_env_values = true, help_heading = "Notifications")]
    pub notify_heartbeat_url: Option<String>,
    /// How long a problem lasts before it is posted to --notify-url [default: 5m]
    #[arg(long, value_name = "DURATION", value_parser = terminal::duration::parse, help_heading = "Notifications")]
    pub notify_after: Option<std::time::Duration>,
    #[command(flatten, next_help_heading = "Snapshots")]
    pub snapshots: SnapshotFlags,
    #[command(flatten, next_help_heading = "Backups")]
    pub backups: backup::Flags,
    #[command(flatten, next_help_heading = "History")]
    pub history: history::Flags,
    /// Sync each write to disk before acknowledging it; if false, a power loss may lose the latest writes
    #[arg(long, default_value_t = true, action = clap::ArgAction::Set)]
    pub durable_writes: bool,
    #[command(flatten, next_help_heading = "Components")]
    pub node: NodeFlags,
    #[command(flatten, next_help_heading = "Components")]
    pub control_plane: ControlPlaneFlags,
    /// Encrypt secrets in the store with a key that Isopod manages; once on, it stays on [default: true for the built-in store]
    #[arg(long, help_heading = "Encryption", value_name = "BOOL", hide_possible_values = true)]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    #[arg(value_parser = clap::builder::BoolishValueParser::new())]
    pub secrets_encryption: Option<bool>,
    #[command(flatten, next_help_heading = "Encryption")]
    pub encryption: kube_apiserver::EncryptionFlags,
    #[command(flatten, next_help_heading = "Authentication")]
    pub authentication: kube_apiserver::AuthenticationFlags,
    #[command(flatten, next_help_heading = "Authorization")]
    pub authorization: kube_apiserver::AuthorizationFlags,
    /// Audit policy file (audit.k8s.io/v1 Policy): which requests are logged, and at what level
    #[arg(long, help_heading = AUDIT)]
    pub audit_policy_file: Option<PathBuf>,
    /// Path of the audit log; - means standard output
    #[arg(long, requires = "audit_policy_file", help_heading = AUDIT)]
    pub audit_log_path: Option<PathBuf>,
    #[command(flatten, next_help_heading = AUDIT)]
    pub audit_webhook: kube_apiserver::AuditWebhookFlags,
}

impl ServerFlags {
    /// Whether the built-in component `part` is enabled.
    pub fn has(&self, part: Part) -> bool {
        !self.disable.contains(&part) && (part != Part::HelmController || !self.disable_helm_controller)
    }

    /// `--trash-retention` as a Go duration, the form in which other machines get it. `None` if it has the default
    /// value.
    pub fn changed_trash_retention(&self) -> Option<String> {
        changed_trash_retention(self.trash_retention)
    }

    pub fn api_vip(&self) -> Option<IpAddr> {
        self.api_vip.and_then(|address| address.0)
    }

    /// The names and addresses that the user has added to the API server's certificate, by `--tls-san` and
    /// `--node-external-ip`.
    pub fn extra_names(&self) -> Vec<String> {
        self.tls_san.iter().cloned().chain(self.node.node_external_ip.iter().map(IpAddr::to_string)).collect()
    }

    /// The cluster IP of the Service `kubernetes`: the first address of the first Service CIDR.
    pub fn api_service_ip(&self) -> Result<IpAddr> {
        nth_address(self.service_cidr.first().context("--service-cidr is empty")?, 1)
    }

    pub fn cluster_dns(&self) -> Result<Vec<IpAddr>> {
        self.node_config().cluster_dns()
    }

    /// The flags that are immutable once the cluster exists: each flag's name, with its value.
    pub fn fixed(&self) -> Result<BTreeMap<String, String>> {
        let flags = [
            ("cluster-cidr", join(&self.cluster_cidr)),
            ("service-cidr", join(&self.service_cidr)),
            ("cluster-dns", join(&self.cluster_dns()?)),
            ("cluster-domain", self.cluster_domain.clone()),
        ];
        Ok(flags.map(|(name, value)| (name.to_owned(), value)).into())
    }

    /// Whether the servers replicate Isopod's own store among themselves, as with `--cluster-init` or `--server`. False
    /// with an external datastore.
    pub fn is_replicated(&self) -> bool {
        self.datastore_endpoint.is_empty() && (self.cluster_init || self.server.is_some())
    }

    /// Whether the cluster may have other servers, because its store is replicated or external. It need not have any
    /// now.
    pub fn may_have_others(&self) -> bool {
        self.is_replicated() || !self.datastore_endpoint.is_empty()
    }

    pub fn paths(&self) -> ClusterPaths {
        ClusterPaths {
            data_dir: self.data_dir.clone(),
            run_dir: self.run_dir.clone(),
            kubeconfig: self.write_kubeconfig.clone(),
        }
    }

    pub fn log_file(&self) -> PathBuf {
        self.data_dir.join("isopod.log")
    }

    /// The URL at which clients on this machine reach the API server: at the advertised address, or else the bind
    /// address, or 127.0.0.1 if that address is unspecified.
    pub fn local_url(&self) -> String {
        let host = match self.advertise_address.unwrap_or(self.bind_address) {
            address if address.is_unspecified() => IpAddr::V4(Ipv4Addr::LOCALHOST),
            address => address,
        };
        url(host, self.https_listen_port)
    }
}

/// Formats `retention`, the time for which deleted volumes are kept, as a Go duration such as `5h0m0s`. `None` if it is
/// the default retention.
pub fn changed_trash_retention(retention: std::time::Duration) -> Option<String> {
    (retention != kubelet::Config::TRASH_RETENTION).then(|| apimachinery::duration::format(retention))
}

/// Parses the octal file mode of a kubeconfig, which must let the owner read and write, and nobody execute. YAML turns
/// an unquoted 0644 into 420, so a number that is no such mode in octal is read as decimal.
fn file_mode(text: &str) -> Result<u32, String> {
    let usable = |mode: &u32| mode & !0o666 == 0 && mode & 0o600 == 0o600;
    let octal = u32::from_str_radix(text.trim_start_matches("0o"), 8).ok().filter(usable);
    octal
        .or_else(|| text.parse().ok().filter(usable))
        .ok_or_else(|| "expected a mode such as 600 or 0644".into())
}

/// Parses flags that are written as `node-name=a disable=ingress`.
#[cfg(test)]
pub fn pairs(text: &str) -> Flags {
    let pairs = text.split_whitespace().map(|word| word.split_once('=').unwrap());
    pairs.map(|(flag, value)| (flag.to_owned(), vec![value.to_owned()])).collect()
}

/// Parses the flags of a server.
#[cfg(test)]
pub fn flags_of(line: &str) -> ServerFlags {
    #[derive(clap::Parser)]
    struct Line {
        #[command(flatten)]
        flags: ServerFlags,
    }
    <Line as clap::Parser>::parse_from(std::iter::once("isopod").chain(line.split_whitespace())).flags
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_octal_and_decimal_file_modes() {
        for (text, want) in [
            ("600", Some(0o600)),
            ("0644", Some(0o644)),
            ("0o640", Some(0o640)),
            ("420", Some(0o644)),
            ("384", Some(0o600)),
            ("0777", None),
            ("rw", None),
        ] {
            assert_eq!(file_mode(text).ok(), want, "{text}");
        }
    }

    #[test]
    fn nodes_read_the_trash_retention_as_the_server_was_given_it() {
        assert_eq!(flags_of("").changed_trash_retention(), None);
        for text in ["0", "90s", "1d12h", "65535d"] {
            let flags = flags_of(&format!("--trash-retention {text}"));
            assert_eq!(trash_retention(&flags.changed_trash_retention().unwrap()), Ok(flags.trash_retention));
        }
        for text in ["", "3", "-1h", "65535d2000000h"] {
            assert!(trash_retention(text).is_err(), "{text}");
        }
    }

    #[test]
    fn the_parts_of_k3s_can_be_disabled_by_its_names() {
        let flags = flags_of("--disable traefik,metrics-server,coredns");
        assert_eq!(flags.disable, [Part::Ingress, Part::MetricsServer, Part::ClusterDns]);
    }

    #[test]
    fn external_addresses_of_the_node_are_names_of_the_api_server() {
        let flags = flags_of("--tls-san api.example --node-external-ip 203.0.113.1,2001:db8::1");
        assert_eq!(flags.extra_names(), ["api.example", "203.0.113.1", "2001:db8::1"]);
    }

    #[test]
    fn an_interface_that_cannot_give_the_node_an_address_is_named() {
        for (interface, why) in
            [("lo", "lo has no IPv4 address"), ("no-such0", "no interface is called no-such0")]
        {
            let error = flags_of(&format!("--flannel-iface {interface}")).node_ips().unwrap_err();
            assert!(format!("{error:#}").contains(why), "{error:#}");
        }
    }

    #[test]
    fn an_agent_makes_of_the_published_settings_what_the_server_makes_of_its_flags() {
        let all = "cluster-cidr=10.1.0.0/16,fd01::/56 service-cidr=10.2.0.0/16 cluster-dns=10.2.0.9 cluster-domain=a.test \
            flannel-backend=host-gw allow-routing-from=192.0.2.0/24,2001:db8::1/128 \
            load-balancer-pool=192.0.2.8-192.0.2.9 load-balancer-mode=spread \
            default-local-storage-path=/v trash-retention=5h0m0s failover=upstream disable=traefik,kube-proxy";
        for text in ["", all] {
            let published: FlagValues =
                pairs(text).into_iter().map(|(flag, values)| (flag, values.concat())).collect();
            let line = Vec::from_iter(text.split_whitespace().map(|word| format!("--{word}"))).join(" ");
            let of_agent = agent::published::parse_settings(&published).unwrap();
            assert_eq!(format!("{of_agent:?}"), format!("{:?}", flags_of(&line).node_config().cluster));
        }
    }
}
