//! The controller manager's configuration.

mod autoscaling;
mod concurrency;
mod endpoints;
mod signers;
mod volumes;
mod zones;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use client::LeaderElection;
use component::accepted::AcceptedByAll;
use component::accepted_flags;
use component::feature_gates::FeatureGates;
use component::flags::{ElectionFlags, Serving, ServingFlags, duration};
use ipnet::IpNet;

pub use autoscaling::AutoscalingSettings;
pub use concurrency::Concurrency;
pub use endpoints::EndpointSettings;
pub use signers::SignerFiles;
pub use volumes::VolumeSettings;
pub use zones::UnhealthyZones;

/// Upstream's port for health and metrics.
const PORT: u16 = 10257;

accepted_flags! {
    /// Upstream's flags for features that Isopod lacks, or for behaviour that it always has.
    Accepted:
    "cidr-allocator-type", "cloud-config", "cloud-provider", "cluster-name", "configure-cloud-routes", "controller-start-interval",
    "enable-garbage-collector" => component::accepted::only::<true>,
    "enable-leader-migration", "external-cloud-volume-plugin", "leader-migration-config",
    "min-resync-period", "namespace-sync-period", "node-monitor-period", "pvclaimbinder-sync-period",
    "resource-quota-sync-period", "route-reconciliation-period", "unsupported-kube-api-over-localhost",
    "attach-detach-reconcile-sync-period", "concurrent-service-syncs",
    "concurrent-validating-admission-policy-status-syncs", "controller-shutdown-timeout",
    "disable-attach-detach-reconcile-sync", "enable-hostpath-provisioner", "flex-volume-plugin-dir",
}

/// Settings of the controller manager.
#[derive(Clone, Debug)]
pub struct Config {
    /// Names of controllers to run: `*` for all that are on by default, `name` to enable one, `-name` to disable one.
    pub controllers: Vec<String>,
    pub cluster_cidrs: Vec<IpNet>,
    pub service_cidrs: Vec<IpNet>,
    /// Whether nodes get a pod CIDR out of `cluster_cidrs`.
    pub allocate_node_cidrs: bool,
    pub node_cidr_mask_size: Option<u8>,
    pub node_cidr_mask_size_ipv6: Option<u8>,
    pub leader_elect: bool,
    /// The PEM CA bundle with which pods verify the API server.
    pub root_ca: Option<String>,
    pub root_ca_file: Option<PathBuf>,
    pub service_account_private_key_file: Option<PathBuf>,
    pub cluster_signing_cert_file: Option<PathBuf>,
    pub cluster_signing_key_file: Option<PathBuf>,
    pub signer_files: SignerFiles,
    pub cluster_signing_duration: Duration,
    pub terminated_pod_gc_threshold: i32,
    pub node_monitor_grace_period: Duration,
    pub node_startup_grace_period: Duration,
    /// The node that runs in this process. Its grace period is at least its Lease's duration, which is long while it is
    /// the only one.
    pub own_node: Option<String>,
    /// Whether the ready pods of a node that has stopped reporting remain `serving` in EndpointSlices.
    pub keeps_unconfirmed_endpoints: bool,
    pub node_eviction_rate: f32,
    pub unhealthy_zones: UnhealthyZones,
    pub concurrent_gc_syncs: usize,
    pub concurrency: Concurrency,
    pub endpoints: EndpointSettings,
    pub volumes: VolumeSettings,
    /// The leader election lease, held as `identity`.
    pub election: LeaderElection,
    /// Where health and metrics are served.
    pub serving: Option<Serving>,
    /// How long an auto-generated legacy token may remain unused.
    pub legacy_token_clean_up_period: Duration,
    pub autoscaling: AutoscalingSettings,
    pub feature_gates: FeatureGates,
    /// This process's identity in leader election.
    pub identity: String,
    /// Gives each controller a client of its own service account, named here without its namespace (kube-system);
    /// `None` lets all act as the controller manager.
    pub credentials: Option<Credentials>,
}

/// From a service account's name to a client that acts as it.
#[derive(Clone)]
pub struct Credentials(pub Arc<dyn Fn(&str) -> client::Client + Send + Sync>);

impl std::fmt::Debug for Credentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Credentials")
    }
}

impl Default for Config {
    fn default() -> Config {
        Config {
            controllers: vec!["*".to_owned()],
            cluster_cidrs: Vec::new(),
            service_cidrs: Vec::new(),
            allocate_node_cidrs: false,
            node_cidr_mask_size: None,
            node_cidr_mask_size_ipv6: None,
            leader_elect: true,
            root_ca: None,
            root_ca_file: None,
            service_account_private_key_file: None,
            cluster_signing_cert_file: None,
            cluster_signing_key_file: None,
            signer_files: SignerFiles::default(),
            cluster_signing_duration: Duration::from_secs(365 * 24 * 3600),
            terminated_pod_gc_threshold: 12_500,
            node_monitor_grace_period: Duration::from_secs(50),
            node_startup_grace_period: Duration::from_secs(60),
            own_node: None,
            keeps_unconfirmed_endpoints: false,
            node_eviction_rate: 0.1,
            unhealthy_zones: UnhealthyZones::default(),
            concurrent_gc_syncs: 20,
            concurrency: Concurrency::default(),
            endpoints: EndpointSettings::default(),
            volumes: VolumeSettings::default(),
            election: LeaderElection::new("kube-system", "kube-controller-manager", ""),
            serving: None,
            legacy_token_clean_up_period: Duration::from_secs(365 * 24 * 3600),
            autoscaling: AutoscalingSettings::default(),
            feature_gates: FeatureGates::default(),
            identity: format!("{}_{}", hostname(), apimachinery::names::uid()),
            credentials: None,
        }
    }
}

impl Config {
    /// Whether this is the program that watches the nodes' heartbeats.
    pub fn watches_heartbeats(&self) -> bool {
        self.enables("node-lifecycle-controller", true)
    }

    /// Whether `--controllers` lets a controller run.
    pub(crate) fn enables(&self, name: &str, on_by_default: bool) -> bool {
        let mut star = false;
        for entry in &self.controllers {
            if canonical(entry) == name {
                return true;
            }
            if entry.strip_prefix('-').map(canonical) == Some(name) {
                return false;
            }
            star |= entry == "*";
        }
        star && on_by_default
    }
}

/// Resolves a controller's name or legacy alias to its canonical name.
pub(crate) fn canonical(name: &str) -> &str {
    match name {
        "attachdetach" => "persistentvolume-attach-detach-controller",
        "bootstrapsigner" => "bootstrap-signer-controller",
        "clusterrole-aggregation" => "clusterrole-aggregation-controller",
        "cronjob" => "cronjob-controller",
        "csrapproving" => "certificatesigningrequest-approving-controller",
        "csrcleaner" => "certificatesigningrequest-cleaner-controller",
        "csrsigning" => "certificatesigningrequest-signing-controller",
        "daemonset" => "daemonset-controller",
        "deployment" => "deployment-controller",
        "disruption" => "disruption-controller",
        "endpoint" => "endpoints-controller",
        "endpointslice" => "endpointslice-controller",
        "endpointslicemirroring" => "endpointslice-mirroring-controller",
        "ephemeral-volume" => "ephemeral-volume-controller",
        "garbagecollector" => "garbage-collector-controller",
        "horizontalpodautoscaling" => "horizontal-pod-autoscaler-controller",
        "job" => "job-controller",
        "legacy-service-account-token-cleaner" => "legacy-serviceaccount-token-cleaner-controller",
        "namespace" => "namespace-controller",
        "nodeipam" => "node-ipam-controller",
        "nodelifecycle" => "node-lifecycle-controller",
        "persistentvolume-binder" => "persistentvolume-binder-controller",
        "persistentvolume-expander" => "persistentvolume-expander-controller",
        "podgc" => "pod-garbage-collector-controller",
        "pv-protection" => "persistentvolume-protection-controller",
        "pvc-protection" => "persistentvolumeclaim-protection-controller",
        "replicaset" => "replicaset-controller",
        "replicationcontroller" => "replicationcontroller-controller",
        "resourcequota" => "resourcequota-controller",
        "root-ca-cert-publisher" => "root-ca-certificate-publisher-controller",
        "serviceaccount" => "serviceaccount-controller",
        "statefulset" => "statefulset-controller",
        "tokencleaner" => "token-cleaner-controller",
        "ttl" => "ttl-controller",
        "ttl-after-finished" => "ttl-after-finished-controller",
        same => same,
    }
}

fn hostname() -> String {
    std::fs::read_to_string("/proc/sys/kernel/hostname")
        .map(|h| h.trim().to_owned())
        .unwrap_or_else(|_| "localhost".to_owned())
}

/// Command-line flags, named as upstream's.
#[derive(Clone, Debug, clap::Args)]
pub struct Flags {
    /// Kubeconfig for connecting to the API server
    #[arg(long, value_name = "FILE")]
    pub kubeconfig: Option<PathBuf>,
    /// Address of the API server; overrides the kubeconfig's
    #[arg(long, num_args = 0..=1, value_name = "URL")]
    pub master: Option<String>,
    /// Controllers to run: '*' for the defaults, 'name' to enable one, '-name' to disable one.
    #[arg(long, value_delimiter = ',', default_value = "*", allow_hyphen_values = true)]
    pub controllers: Vec<String>,
    /// Pod CIDR of the cluster.
    #[arg(long, value_delimiter = ',', value_name = "CIDR")]
    pub cluster_cidr: Vec<IpNet>,
    /// Service CIDR of the cluster.
    #[arg(long, value_delimiter = ',', value_name = "CIDR")]
    pub service_cluster_ip_range: Vec<IpNet>,
    /// Allocate a pod CIDR from --cluster-cidr to each node.
    #[arg(long, num_args = 0..=1, default_value_t = false, default_missing_value = "true", action = clap::ArgAction::Set)]
    pub allocate_node_cidrs: bool,
    /// Prefix length of a node's pod CIDR.
    #[arg(long, value_name = "BITS")]
    pub node_cidr_mask_size: Option<u8>,
    /// Prefix length of a node's IPv4 pod CIDR.
    #[arg(long, value_name = "BITS")]
    pub node_cidr_mask_size_ipv4: Option<u8>,
    /// Prefix length of a node's IPv6 pod CIDR.
    #[arg(long, value_name = "BITS")]
    pub node_cidr_mask_size_ipv6: Option<u8>,
    /// Let each controller act as its own service account.
    #[arg(long, num_args = 0..=1, default_value_t = false, default_missing_value = "true", require_equals = true, action = clap::ArgAction::Set)]
    pub use_service_account_credentials: bool,
    /// Enable leader election: run only while holding the lease kube-system/kube-controller-manager.
    #[arg(long, num_args = 0..=1, default_value_t = true, default_missing_value = "true", action = clap::ArgAction::Set)]
    pub leader_elect: bool,
    /// CA certificate published to pods for verifying the API server.
    #[arg(long, value_name = "FILE")]
    pub root_ca_file: Option<PathBuf>,
    /// Key that signs legacy service account tokens.
    #[arg(long, value_name = "FILE")]
    pub service_account_private_key_file: Option<PathBuf>,
    /// CA certificate that signs certificate requests.
    #[arg(long, value_name = "FILE")]
    pub cluster_signing_cert_file: Option<PathBuf>,
    /// Key of --cluster-signing-cert-file.
    #[arg(long, value_name = "FILE")]
    pub cluster_signing_key_file: Option<PathBuf>,
    /// Maximum lifetime of signed certificates.
    #[arg(long, default_value = "8760h", value_parser = duration, value_name = "DURATION")]
    pub cluster_signing_duration: Duration,
    /// Finished pods beyond this number are deleted, oldest first; 0 turns it off.
    #[arg(long, default_value_t = 12_500, value_name = "N")]
    pub terminated_pod_gc_threshold: i32,
    /// Time without a heartbeat after which a node is marked unhealthy.
    #[arg(long, default_value = "50s", value_parser = duration, value_name = "DURATION")]
    pub node_monitor_grace_period: Duration,
    /// As --node-monitor-grace-period, for nodes that just started.
    #[arg(long, default_value = "1m0s", value_parser = duration, value_name = "DURATION")]
    pub node_startup_grace_period: Duration,
    /// Nodes per second from which pods are evicted in a healthy zone.
    #[arg(long, default_value_t = 0.1, value_name = "RATE")]
    pub node_eviction_rate: f32,
    #[command(flatten)]
    pub unhealthy_zones: UnhealthyZones,
    #[command(flatten)]
    pub endpoints: EndpointSettings,
    #[command(flatten)]
    pub volumes: VolumeSettings,
    #[command(flatten)]
    pub signer_files: SignerFiles,
    #[command(flatten)]
    pub feature_gates: FeatureGates,
    #[command(flatten)]
    pub election: ElectionFlags,
    #[command(flatten)]
    pub serving: ServingFlags,
    #[command(flatten)]
    pub concurrency: Concurrency,
    #[command(flatten)]
    pub accepted_by_all: AcceptedByAll,
    #[command(flatten)]
    pub accepted: Accepted,
    /// Number of concurrent garbage collector workers.
    #[arg(long, default_value_t = 20, value_name = "N")]
    pub concurrent_gc_syncs: usize,
    /// How long a service account's token in a secret may be unused before it is deleted.
    #[arg(long, default_value = "8760h", value_parser = clean_up_period, value_name = "DURATION")]
    pub legacy_service_account_token_clean_up_period: Duration,
    /// Interval at which autoscalers evaluate their metrics.
    #[arg(long, default_value = "15s", value_parser = duration, value_name = "DURATION")]
    pub horizontal_pod_autoscaler_sync_period: Duration,
    /// How long a higher recommendation keeps a workload from scaling down.
    #[arg(long, default_value = "5m0s", value_parser = duration, value_name = "DURATION")]
    pub horizontal_pod_autoscaler_downscale_stabilization: Duration,
    /// Fraction by which a metric may deviate from its target without triggering scaling.
    #[arg(long, default_value_t = 0.1, value_name = "SHARE")]
    pub horizontal_pod_autoscaler_tolerance: f64,
    /// Time after a pod starts during which its CPU usage may be ignored.
    #[arg(long, default_value = "5m0s", value_parser = duration, value_name = "DURATION")]
    pub horizontal_pod_autoscaler_cpu_initialization_period: Duration,
    /// Time after a pod starts during which it counts as still starting if it becomes unready.
    #[arg(long, default_value = "30s", value_parser = duration, value_name = "DURATION")]
    pub horizontal_pod_autoscaler_initial_readiness_delay: Duration,
}

fn clean_up_period(text: &str) -> Result<Duration, String> {
    duration(text)
        .and_then(|d| if d.is_zero() { Err(format!("invalid CleanUpPeriod: {text}")) } else { Ok(d) })
}

impl From<Flags> for Config {
    fn from(f: Flags) -> Config {
        Config {
            controllers: f.controllers,
            cluster_cidrs: f.cluster_cidr,
            service_cidrs: f.service_cluster_ip_range,
            allocate_node_cidrs: f.allocate_node_cidrs,
            node_cidr_mask_size: f.node_cidr_mask_size_ipv4.or(f.node_cidr_mask_size),
            node_cidr_mask_size_ipv6: f.node_cidr_mask_size_ipv6,
            leader_elect: f.leader_elect,
            root_ca_file: f.root_ca_file,
            service_account_private_key_file: f.service_account_private_key_file,
            cluster_signing_cert_file: f.cluster_signing_cert_file,
            cluster_signing_key_file: f.cluster_signing_key_file,
            cluster_signing_duration: f.cluster_signing_duration,
            terminated_pod_gc_threshold: f.terminated_pod_gc_threshold,
            node_monitor_grace_period: f.node_monitor_grace_period,
            node_startup_grace_period: f.node_startup_grace_period,
            concurrent_gc_syncs: f.concurrent_gc_syncs.max(1),
            concurrency: f.concurrency,
            election: f.election.election("kube-controller-manager"),
            serving: f.serving.serving(PORT),
            feature_gates: f.feature_gates,
            node_eviction_rate: f.node_eviction_rate,
            unhealthy_zones: f.unhealthy_zones,
            endpoints: f.endpoints,
            volumes: f.volumes,
            signer_files: f.signer_files,
            legacy_token_clean_up_period: f.legacy_service_account_token_clean_up_period,
            autoscaling: AutoscalingSettings {
                sync_period: f.horizontal_pod_autoscaler_sync_period,
                downscale_stabilization: f.horizontal_pod_autoscaler_downscale_stabilization,
                tolerance: f.horizontal_pod_autoscaler_tolerance,
                cpu_initialization_period: f.horizontal_pod_autoscaler_cpu_initialization_period,
                initial_readiness_delay: f.horizontal_pod_autoscaler_initial_readiness_delay,
            },
            ..Config::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn controllers_flag_enables_and_disables_controllers() {
        for (list, name, default, want) in [
            (&["*"][..], "a", true, true),
            (&["*"], "a", false, false),
            (&["*", "-a"], "a", true, false),
            (&["*", "a"], "a", false, true),
            (&["b"], "a", true, false),
            (&["*", "tokencleaner"], "token-cleaner-controller", false, true),
            (&["*", "-csrsigning"], "certificatesigningrequest-signing-controller", true, false),
        ] {
            let config =
                Config { controllers: list.iter().map(|s| s.to_string()).collect(), ..Config::default() };
            assert_eq!(config.enables(name, default), want, "{list:?}");
        }
    }
}
