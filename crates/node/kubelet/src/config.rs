//! The settings of a kubelet: flags, the configuration file, and the resulting `Config`.

pub(crate) mod alignment;
mod drop_in;
pub mod eviction;
mod feature_gates;
mod file;
pub mod file_flags;
mod kernel;
pub mod registration;
mod reserved;
pub mod small_machine;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use clap::builder::{OsStringValueParser, TypedValueParser as _};
use component::accepted_flags;
use futures::future::BoxFuture;
use jiff::SignedDuration;
use k8s_openapi::api::core::v1::Taint;

use self::eviction::Eviction;
use self::file_flags::FileFlags;

/// A callback that gets the runtime's endpoint once the runtime answers, before the first pod starts. It is the place
/// to import images. The kubelet calls it only if the runtime is containerd.
pub type RuntimeReady = Arc<dyn Fn(String) -> BoxFuture<'static, Result<()>> + Send + Sync>;

/// A TLS version, as the minimum that the kubelet API accepts.
pub use transport::tls::Version as TlsVersion;

/// The authorization mode of the kubelet API.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Authorization {
    /// Asks the API server about each request, and caches an approval for `allowed_ttl` and a denial for `denied_ttl`.
    Webhook { allowed_ttl: Duration, denied_ttl: Duration },
    /// Every authenticated request is allowed.
    AlwaysAllow,
}

/// The default of the first CrashLoopBackOff delay.
pub const CRASH_LOOP_FIRST: SignedDuration = SignedDuration::from_secs(10);

/// The default of the longest CrashLoopBackOff delay.
pub const CRASH_LOOP_MAX: SignedDuration = SignedDuration::from_mins(5);

/// The lowest priority at which a pod counts as critical.
const CRITICAL: i32 = 2_000_000_000;
/// Upstream's default healthz address.
const HEALTHZ: (IpAddr, u16) = (IpAddr::V4(Ipv4Addr::LOCALHOST), 10248);
/// For how long the API server's authorization decisions are cached by default: approvals, and denials.
const AUTHORIZATION_TTLS: (Duration, Duration) = (Duration::from_secs(300), Duration::from_secs(30));

/// All settings of a kubelet. Make it with [`Config::new`], and then assign fields or call [`Flags::apply`].
#[derive(Clone)]
pub struct Config {
    pub node_name: String,
    /// The node's IP addresses. If the list is empty, they are detected from the default route. `0.0.0.0` and `::`
    /// stand for the detected address of their family.
    pub node_ips: Vec<IpAddr>,
    /// True if `node_ips` were detected by the program that runs the kubelet, and not given by the user. Detected
    /// addresses are not passed on to an external cloud provider.
    pub node_ips_are_detected: bool,
    /// The addresses that the Node's status reports with the type `ExternalIP`.
    pub external_ips: Vec<IpAddr>,
    /// The kubelet's own directory, with the pods' volumes and state.
    pub root_dir: PathBuf,
    /// The directory that holds the persistent volumes of the StorageClass `local-path`.
    pub local_volumes_dir: PathBuf,
    /// The directory in which the node lists the host paths whose files a restore has yet to copy back. The kubelet
    /// must not create those paths empty, and starts no pod on them.
    pub awaited_paths_dir: PathBuf,
    /// The directory in which the node lists the host paths, besides its volumes, that a server may read for a backup
    /// and write for a restore.
    pub admitted_paths_dir: PathBuf,
    /// How long a deleted `local-path` volume stays in the trash; zero erases it at once.
    pub trash_retention: Duration,
    /// If true, a deleted pod that is an endpoint of a Service gets its stop signal only after a short delay, in which
    /// the proxies stop sending it new connections.
    pub drains_endpoints: bool,
    /// The directory of container logs.
    pub pod_logs_dir: PathBuf,
    /// The socket of the CRI runtime, as `unix://PATH`. If `None`, the kubelet starts its own containerd, configured by
    /// the field `containerd`.
    pub container_runtime_endpoint: Option<String>,
    /// The settings of the containerd that the kubelet starts if `container_runtime_endpoint` is `None`.
    pub containerd: crate::runtime::containerd::Containerd,
    /// The addresses of the cluster's DNS servers, for the pods' `resolv.conf`.
    pub cluster_dns: Vec<IpAddr>,
    pub cluster_domain: String,
    /// The `resolv.conf` file whose settings pods inherit from the node, as far as their DNS policy says so. With an
    /// empty path, they inherit nothing from the host.
    pub resolv_conf: PathBuf,
    pub max_pods: u32,
    /// True for the cgroup driver `systemd`, false for `cgroupfs`.
    pub systemd_cgroup: bool,
    /// The parent of the pod cgroups; empty for the root cgroup.
    pub cgroup_root: String,
    /// The HTTPS port of the kubelet API.
    pub port: u16,
    /// A port that serves pods, statistics and metrics over plain HTTP, without authentication. `None` disables it.
    pub read_only_port: Option<u16>,
    /// How long an exec, attach or port-forward session may carry no data before the kubelet ends it.
    pub streaming_idle_timeout: Duration,
    /// The IP address that the kubelet API listens on.
    pub address: IpAddr,
    /// Whether the kubelet creates its Node object.
    pub register_node: bool,
    /// The taints that the node registers with.
    pub taints: Vec<Taint>,
    /// The labels that the node registers with.
    pub labels: BTreeMap<String, String>,
    /// The directory or file with the manifests of static pods.
    pub manifest_path: Option<PathBuf>,
    /// The URL from which manifests of static pods are fetched.
    pub manifest_url: Option<String>,
    pub provider_id: Option<String>,
    /// True if a cloud controller manager initializes the node and sets its addresses.
    pub external_cloud_provider: bool,
    /// The CA for client certificates; `None` disables certificate authentication.
    pub client_ca_file: Option<PathBuf>,
    /// The files with the kubelet API's certificate and its private key. If `None`, the kubelet generates a pair.
    pub tls: Option<(PathBuf, PathBuf)>,
    /// Whether the kubelet serves its API over HTTPS.
    pub serve: bool,
    pub tls_min_version: TlsVersion,
    /// The cipher suites that the kubelet API accepts with TLS 1.2, by their IANA names. An empty list allows all.
    pub tls_cipher_suites: Vec<String>,
    /// Whether the kubelet API treats a request without credentials as anonymous, instead of refusing it.
    pub anonymous_auth: bool,
    /// Whether the kubelet API accepts bearer tokens, which it verifies with TokenReviews.
    pub authenticate_tokens: bool,
    /// How long the result of a TokenReview is cached.
    pub authentication_ttl: Duration,
    pub authorization: Authorization,
    /// Whether the kubelet API serves exec, attach, port-forward, run, logs and its other debugging endpoints.
    pub enable_debugging_handlers: bool,
    /// Whether the kubelet API serves the files in the host's `/var/log`. It also needs `enable_debugging_handlers`.
    pub enable_system_log_handler: bool,
    /// Whether the kubelet API serves the logs of the host's services, at `/logs/?query=`.
    pub enable_system_log_query: bool,
    /// The values of the command line's flags, by flag name, which `/flagz` shows.
    pub flag_values: BTreeMap<String, String>,
    /// The HTTP headers, as name and value, of the requests to `manifest_url`.
    pub manifest_url_header: Vec<(String, String)>,
    /// How often `manifest_url` is fetched.
    pub http_check_frequency: Duration,
    /// The most pods that the node runs per CPU core. Zero disables this limit.
    pub pods_per_core: u32,
    /// The most processes and threads that one pod may have. `None` for no limit.
    pub pod_pids_limit: Option<i64>,
    /// The `oom_score_adj` of the process that the kubelet runs in.
    pub oom_score_adj: i32,
    /// If true, the kubelet fails to start when kernel parameters differ from the values that a node needs.
    pub protect_kernel_defaults: bool,
    /// If true, the kubelet fails to start on a machine that has swap turned on.
    pub fail_swap_on: bool,
    /// The sysctls that pods may set besides the safe ones: names, or prefixes followed by `*`.
    pub allowed_unsafe_sysctls: Vec<String>,
    /// If true, a container without a seccomp profile gets `RuntimeDefault`.
    pub seccomp_default: bool,
    /// Settings of the CPU, memory and topology managers.
    pub alignment: crate::resources::alignment::Settings,
    pub max_parallel_image_pulls: u32,
    pub node_lease_duration_seconds: u32,
    /// The duration of the node's Lease while this is the cluster's only node and only server (see `alone`), in place
    /// of `node_lease_duration_seconds`. `None` if the user has set the duration, which then always applies.
    pub lone_node_lease_duration_seconds: Option<u32>,
    /// Whether this is the cluster's only node and its only server, so that nothing could act on a missed heartbeat.
    pub alone: client::Alone,
    /// Annotations for the node's Lease, with facts about this process. A Lease with these annotations also gets an
    /// `acquireTime`. Other kubelets remove the `acquireTime` but leave the annotations, so readers can tell when the
    /// annotations are outdated.
    pub lease_annotations: BTreeMap<String, String>,
    /// How often the Node's status is written if it has not changed.
    pub node_status_report_frequency: Duration,
    /// The most images that the Node's status lists.
    pub node_status_max_images: usize,
    /// How often container logs are checked for rotation.
    pub container_log_monitor_interval: Duration,
    /// The size in bytes at which a container's log is rotated.
    pub container_log_max_size: u64,
    pub container_log_max_files: u32,
    /// The hard eviction thresholds by signal, such as `100Mi` for `memory.available`.
    pub eviction_hard: BTreeMap<String, String>,
    pub eviction: Eviction,
    /// Whether the node offers `ephemeral-storage`, and evicts pods that exceed their storage limits.
    pub local_storage_capacity_isolation: bool,
    /// Whether a container that runs out of memory loses one process instead of all. With cgroup v1 it always does.
    pub single_process_oom_kill: bool,
    /// The quantities that are reserved for system daemons, by resource name.
    pub system_reserved: BTreeMap<String, String>,
    /// The quantities that are reserved for Kubernetes' components, by resource name.
    pub kube_reserved: BTreeMap<String, String>,
    pub image_gc_high_percent: u8,
    pub image_gc_low_percent: u8,
    pub image_minimum_gc_age: Duration,
    /// How long an image may stay unused before it is removed regardless of disk usage. `None` for no limit.
    pub image_maximum_gc_age: Option<Duration>,
    /// If true, an image that has been unused for two weeks is removed once two newer images of its repository have
    /// been unused for as long, even if the disk has room. This is meant for machines with little memory.
    pub removes_superseded_images: bool,
    /// The timeout of each request to the runtime, except for pulls and streams.
    pub runtime_request_timeout: Duration,
    pub serialize_image_pulls: bool,
    /// The policy that says which of the images that are already on the node a pod may use only if it has the
    /// credentials to pull them.
    pub image_access: image_sources::access::Policy,
    /// The configuration file or directory of the credential provider plugins, and the directory of their programs.
    /// `None` for no plugins.
    pub image_credential_provider: Option<(PathBuf, PathBuf)>,
    /// How long a shutdown of the machine waits for pods to stop, in total. With zero it does not wait.
    pub shutdown_grace_period: Duration,
    /// The last part of `shutdown_grace_period`, which is reserved for critical pods.
    pub shutdown_grace_period_critical_pods: Duration,
    /// Pairs of a minimum pod priority and its grace period at a shutdown of the machine, in ascending order of
    /// priority. If not empty, it replaces `shutdown_grace_period` and `shutdown_grace_period_critical_pods`.
    pub shutdown_grace_period_by_priority: Vec<(i32, Duration)>,
    /// Whether the kubelet's client certificate is renewed before it expires. The program that runs the kubelet does
    /// the renewing.
    pub rotate_certificates: bool,
    /// The file with that certificate, for the metrics.
    pub client_certificate: Option<PathBuf>,
    /// Whether the kubelet's serving certificate is requested from the cluster.
    pub server_tls_bootstrap: bool,
    /// The address at which `/healthz` is served over plain HTTP. `None` disables it.
    pub healthz: Option<SocketAddr>,
    /// Whether CPU limits are enforced with CFS quotas.
    pub cpu_cfs_quota: bool,
    /// If true, a cgroup limits the memory of all pods together to the node's allocatable memory.
    pub enforce_pods_allocatable: bool,
    /// If true, the kubelet keeps adjusting the memory limit of each pod's cgroup to the memory that the machine can
    /// spare.
    pub limits_pods_to_spare_memory: bool,
    pub memory_qos: crate::resources::memory_qos::MemoryQos,
    pub swap_behavior: crate::resources::swap::Behavior,
    pub feature_gates: component::feature_gates::FeatureGates,
    /// The first CrashLoopBackOff delay.
    pub crash_loop_first: SignedDuration,
    /// The longest CrashLoopBackOff delay.
    pub crash_loop_max: SignedDuration,
    pub on_runtime_ready: Option<RuntimeReady>,
    /// Metrics of the node's other components, which `/metrics` includes.
    pub node_metrics: ::metrics::Families,
    /// Provides images that are in no registry, such as those of `isopod images load`, and is asked before any pull.
    /// With `None`, each pod's pull policy alone applies.
    pub image_source: Option<std::sync::Arc<dyn image_sources::ImageSource>>,
    /// A client that may list and watch namespaces, which say how long the files of Compose's containers are kept. With
    /// `None`, the kubelet uses its own client, which needs a role for that.
    pub namespace_reader: Option<client::Client>,
    /// The recorder that keeps failed containers' last log lines and past resource usage. With `None`, they are not
    /// kept.
    pub evidence: Option<std::sync::Arc<evidence::Recorder>>,
    /// A channel on which the kubelet says whether the node was Ready in the last status that this process reported.
    /// Every report wakes the receivers, even with the same value. The first report comes only after the runtime has
    /// answered.
    pub ready: tokio::sync::watch::Sender<bool>,
    /// Shows whether the kubelet's loop that takes up pods is stuck, for `/healthz` and a service manager's watchdog.
    pub heartbeat: crate::host::heartbeat::Heartbeat,
}

impl Config {
    /// The default of `trash_retention`.
    pub const TRASH_RETENTION: Duration = Duration::from_secs(3 * 24 * 3600);

    /// Returns the default settings for a node that keeps its state under `data_dir`, and its sockets and other
    /// short-lived files under `run_dir`.
    pub fn new(
        node_name: impl Into<String>,
        data_dir: impl Into<PathBuf>,
        run_dir: impl Into<PathBuf>,
    ) -> Config {
        let (data_dir, run_dir) = (data_dir.into(), run_dir.into());
        Config {
            node_name: node_name.into(),
            node_ips: vec![],
            node_ips_are_detected: false,
            external_ips: vec![],
            root_dir: data_dir.join("kubelet"),
            local_volumes_dir: data_dir.join("volumes"),
            awaited_paths_dir: data_dir.join(volume_copy::awaited::RECORDS),
            admitted_paths_dir: data_dir.join(volume_copy::host_paths::RECORDS),
            trash_retention: Config::TRASH_RETENTION,
            drains_endpoints: false,
            pod_logs_dir: "/var/log/pods".into(),
            container_runtime_endpoint: None,
            containerd: crate::runtime::containerd::Containerd {
                root: data_dir.join("containerd"),
                state: run_dir.join("containerd"),
                sandbox_image: "isopod.local/pause:1".into(),
                cni_bin_dir: data_dir.join("cni/bin"),
                cni_conf_dir: data_dir.join("cni/net.d"),
                registry_dir: data_dir.join("containerd/registries"),
                systemd_cgroup: false,
                has_cgroups: true,
                selinux: false,
                shim: Default::default(),
                pod_helper: None,
                additions: Default::default(),
            },
            cluster_dns: vec![],
            cluster_domain: "cluster.local".into(),
            resolv_conf: "/etc/resolv.conf".into(),
            max_pods: 110,
            systemd_cgroup: false,
            cgroup_root: String::new(),
            port: 10250,
            read_only_port: None,
            streaming_idle_timeout: Duration::from_secs(4 * 3600),
            address: IpAddr::from([0, 0, 0, 0]),
            register_node: true,
            taints: vec![],
            labels: BTreeMap::new(),
            manifest_path: None,
            manifest_url: None,
            provider_id: None,
            external_cloud_provider: false,
            client_ca_file: None,
            tls: None,
            serve: true,
            tls_min_version: TlsVersion::Tls12,
            tls_cipher_suites: vec![],
            anonymous_auth: false,
            authenticate_tokens: true,
            authentication_ttl: Duration::from_secs(120),
            authorization: Authorization::Webhook {
                allowed_ttl: AUTHORIZATION_TTLS.0,
                denied_ttl: AUTHORIZATION_TTLS.1,
            },
            enable_debugging_handlers: true,
            enable_system_log_handler: true,
            enable_system_log_query: false,
            flag_values: BTreeMap::new(),
            manifest_url_header: vec![],
            http_check_frequency: Duration::from_secs(20),
            pods_per_core: 0,
            pod_pids_limit: None,
            oom_score_adj: crate::resources::oom_score::KUBELET,
            protect_kernel_defaults: false,
            fail_swap_on: false,
            allowed_unsafe_sysctls: vec![],
            seccomp_default: false,
            alignment: Default::default(),
            max_parallel_image_pulls: 8,
            node_lease_duration_seconds: 40,
            lone_node_lease_duration_seconds: Some(240),
            alone: client::Alone::default(),
            lease_annotations: BTreeMap::new(),
            node_status_report_frequency: Duration::from_secs(300),
            node_status_max_images: 50,
            container_log_monitor_interval: Duration::from_secs(10),
            container_log_max_size: 10 << 20,
            container_log_max_files: 5,
            eviction_hard: [
                ("memory.available", "100Mi"),
                ("nodefs.available", "5%"),
                ("nodefs.inodesFree", "5%"),
                ("imagefs.available", "5%"),
                ("imagefs.inodesFree", "5%"),
            ]
            .map(|(k, v)| (k.to_owned(), v.to_owned()))
            .into(),
            eviction: Eviction::default(),
            local_storage_capacity_isolation: true,
            single_process_oom_kill: false,
            system_reserved: BTreeMap::new(),
            kube_reserved: BTreeMap::new(),
            image_gc_high_percent: 85,
            image_gc_low_percent: 80,
            image_minimum_gc_age: Duration::from_secs(120),
            image_maximum_gc_age: None,
            removes_superseded_images: false,
            runtime_request_timeout: cri::DEFAULT_TIMEOUT,
            serialize_image_pulls: false,
            image_access: Default::default(),
            image_credential_provider: None,
            shutdown_grace_period: Duration::from_secs(60),
            shutdown_grace_period_critical_pods: Duration::from_secs(10),
            shutdown_grace_period_by_priority: vec![],
            rotate_certificates: false,
            server_tls_bootstrap: false,
            healthz: Some(HEALTHZ.into()),
            cpu_cfs_quota: true,
            enforce_pods_allocatable: true,
            limits_pods_to_spare_memory: false,
            memory_qos: Default::default(),
            swap_behavior: Default::default(),
            feature_gates: Default::default(),
            crash_loop_first: CRASH_LOOP_FIRST,
            crash_loop_max: CRASH_LOOP_MAX,
            on_runtime_ready: None,
            client_certificate: None,
            node_metrics: ::metrics::Families::default(),
            image_source: None,
            namespace_reader: None,
            evidence: None,
            ready: tokio::sync::watch::Sender::new(false),
            heartbeat: Default::default(),
        }
    }
}

impl Config {
    /// Checks the settings that may be impossible to honour on this machine: cipher suites, sysctls, certificate files,
    /// reserved resources and kernel requirements. Fails with the name of the setting. Changes nothing.
    pub fn check(&self) -> Result<()> {
        transport::tls::provider(&self.tls_cipher_suites).context("tlsCipherSuites")?;
        if let Some(pattern) = crate::model::sysctls::not_namespaced(&self.allowed_unsafe_sysctls) {
            bail!("allowedUnsafeSysctls: the sysctls {pattern:?} are not known to be namespaced");
        }
        let given_files = self.tls.iter().filter(|_| !self.server_tls_bootstrap);
        let pair = given_files
            .flat_map(|(certificate, key)| [("tlsCertFile", certificate), ("tlsPrivateKeyFile", key)]);
        for (setting, path) in pair.chain(self.client_ca_file.iter().map(|path| ("clientCAFile", path))) {
            std::fs::File::open(path).with_context(|| format!("{setting} {}", path.display()))?;
        }
        reserved::check(self)?;
        kernel::check(self)
    }

    /// Returns pairs of a minimum pod priority and its grace period at a shutdown of the machine, in ascending order of
    /// priority.
    pub fn shutdown_periods(&self) -> Vec<(i32, Duration)> {
        if !self.shutdown_grace_period_by_priority.is_empty() {
            return self.shutdown_grace_period_by_priority.clone();
        }
        let last = self.shutdown_grace_period_critical_pods.min(self.shutdown_grace_period);
        vec![(0, self.shutdown_grace_period - last), (CRITICAL, last)]
    }
}

/// The kubelet's flags, named as upstream's.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct Flags {
    /// Kubeconfig file with the API server's address and the node's credentials.
    #[arg(long, value_name = "FILE")]
    pub kubeconfig: Option<PathBuf>,
    /// Kubeconfig file for TLS bootstrapping, used if --kubeconfig is missing or its certificate has expired.
    #[arg(long, value_name = "FILE")]
    pub bootstrap_kubeconfig: Option<PathBuf>,
    /// Directory of the certificates that the kubelet requests [default: /var/lib/kubelet/pki].
    #[arg(long, value_name = "DIR")]
    pub cert_dir: Option<PathBuf>,
    /// KubeletConfiguration file; flags override its settings.
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Directory of drop-in files (*.conf) that override --config; later files take precedence.
    #[arg(long, value_name = "DIR")]
    pub config_dir: Option<PathBuf>,
    /// Node name to use instead of the hostname.
    #[arg(long, value_name = "NAME")]
    pub hostname_override: Option<String>,
    /// IP address of the node, or two for dual-stack. Defaults to the address of the default route.
    #[arg(long, value_delimiter = ',', value_name = "IP")]
    pub node_ip: Vec<IpAddr>,
    /// Directory or file with static pod manifests.
    #[arg(long, value_name = "PATH")]
    pub pod_manifest_path: Option<PathBuf>,
    /// URL to fetch static pod manifests from.
    #[arg(long, value_name = "URL")]
    pub manifest_url: Option<String>,
    /// Socket of the CRI runtime. If unset, the kubelet starts its own containerd.
    #[arg(long, value_name = "unix://PATH")]
    pub container_runtime_endpoint: Option<String>,
    /// IP addresses of the cluster DNS servers.
    #[arg(long, value_delimiter = ',', value_name = "IP")]
    pub cluster_dns: Vec<IpAddr>,
    /// Cluster domain, added to the DNS search path of pods.
    #[arg(long, value_name = "DOMAIN")]
    pub cluster_domain: Option<String>,
    /// The resolver configuration that pods inherit.
    #[arg(long, value_name = "FILE", value_parser = OsStringValueParser::new().map(PathBuf::from))]
    pub resolv_conf: Option<PathBuf>,
    /// Maximum number of pods on this node.
    #[arg(long, value_name = "N")]
    pub max_pods: Option<u32>,
    /// Cgroup driver: cgroupfs or systemd.
    #[arg(long, value_name = "DRIVER")]
    pub cgroup_driver: Option<String>,
    /// Parent cgroup of all pod cgroups.
    #[arg(long, value_name = "PATH")]
    pub cgroup_root: Option<String>,
    /// Directory of the pods' volumes and state.
    #[arg(long, value_name = "DIR")]
    pub root_dir: Option<PathBuf>,
    /// HTTPS port of the kubelet API.
    #[arg(long, value_name = "PORT")]
    pub port: Option<u16>,
    /// IP address that the kubelet API listens on.
    #[arg(long, value_name = "IP")]
    pub address: Option<IpAddr>,
    /// Taints to register the node with, as comma-separated key=value:Effect.
    #[arg(long, value_delimiter = ',', value_name = "TAINTS")]
    pub register_with_taints: Vec<String>,
    /// Whether the kubelet creates its Node object.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    pub register_node: Option<bool>,
    /// Labels to register the node with, as comma-separated key=value.
    #[arg(long, value_delimiter = ',', value_name = "LABELS")]
    pub node_labels: Vec<String>,
    /// The cloud provider's ID of this machine, for the node's spec.providerID.
    #[arg(long, value_name = "ID")]
    pub provider_id: Option<String>,
    /// Set to external if a cloud controller manager initializes the node and sets its addresses.
    #[arg(long, value_name = "PROVIDER")]
    pub cloud_provider: Option<String>,
    /// CA bundle for verifying client certificates.
    #[arg(long, value_name = "FILE")]
    pub client_ca_file: Option<PathBuf>,
    /// Serving certificate of the kubelet API.
    #[arg(long, value_name = "FILE")]
    pub tls_cert_file: Option<PathBuf>,
    /// Private key for --tls-cert-file.
    #[arg(long, value_name = "FILE")]
    pub tls_private_key_file: Option<PathBuf>,
    /// Minimum TLS version: VersionTLS12 or VersionTLS13.
    #[arg(long, value_name = "VERSION")]
    pub tls_min_version: Option<String>,
    /// Maximum number of processes and threads per pod; -1 for no limit.
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    pub pod_max_pids: Option<i64>,
    /// Authorization mode of the kubelet API: Webhook (SubjectAccessReview) or AlwaysAllow.
    #[arg(long, value_name = "MODE")]
    pub authorization_mode: Option<String>,
    /// Fail at startup if kernel parameters differ from the values that the kubelet expects.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    pub protect_kernel_defaults: Option<bool>,
    /// Hard eviction thresholds, as comma-separated signal<quantity.
    #[arg(long, value_delimiter = ',', value_name = "THRESHOLDS")]
    pub eviction_hard: Vec<String>,
    /// Resources reserved for system daemons, as comma-separated name=quantity.
    #[arg(long, value_delimiter = ',', value_name = "RESOURCES")]
    pub system_reserved: Vec<String>,
    /// Resources reserved for Kubernetes components, as comma-separated name=quantity.
    #[arg(long, value_delimiter = ',', value_name = "RESOURCES")]
    pub kube_reserved: Vec<String>,
    /// Whether to disallow parallel image pulls.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    pub serialize_image_pulls: Option<bool>,
    /// Configuration file of the image credential provider plugins.
    #[arg(long, value_name = "FILE", requires = "image_credential_provider_bin_dir")]
    pub image_credential_provider_config: Option<PathBuf>,
    /// Directory of the image credential provider binaries.
    #[arg(long, value_name = "DIR", requires = "image_credential_provider_config")]
    pub image_credential_provider_bin_dir: Option<PathBuf>,
    /// Use the feature gate defaults of the previous Kubernetes version
    #[arg(long, value_name = "VERSION")]
    pub emulated_version: Option<component::feature_gates::EmulatedVersion>,
    #[command(flatten)]
    pub file_settings: FileFlags,
    #[command(flatten)]
    pub accepted: Accepted,
}

accepted_flags! {
    /// Upstream's flags for features that Isopod lacks, or for behaviour that it always has.
    Accepted:
    "boot-id-file", "container-hints", "containerd", "containerd-namespace", "enable-load-reader",
    "event-storage-age-limit", "event-storage-event-limit", "global-housekeeping-interval", "housekeeping-interval",
    "log-cadvisor-usage", "log-flush-frequency", "log-text-info-buffer-size", "log-text-split-stream", "logging-format",
    "machine-id-file", "max-housekeeping-interval", "runtime-cgroups", "storage-driver-buffer-duration", "storage-driver-db",
    "storage-driver-host", "storage-driver-password", "storage-driver-secure", "storage-driver-table", "storage-driver-user",
    "v", "vmodule",
    "application-metrics-count-limit", "exit-on-lock-contention", "experimental-allocatable-ignore-eviction",
    "experimental-mounter-path", "lock-file", "maximum-dead-containers", "maximum-dead-containers-per-container",
    "minimum-container-ttl-duration", "runonce",
    // kubeadm passes this up to v1.34. The sandbox image is the runtime's choice.
    "pod-infra-container-image",
}

impl Flags {
    /// Reads the configuration file, or takes an empty one without `--config`, and merges the drop-in files into it.
    /// With `--config`, `defaults` supplies the default hard eviction thresholds for that merge. Returns the text, and
    /// a description of where it came from, for messages.
    fn file(&self, defaults: &Config) -> Result<(Vec<u8>, String)> {
        let (text, origin) = match &self.config {
            Some(path) => (
                std::fs::read(path).with_context(|| format!("reading {}", path.display()))?,
                path.display().to_string(),
            ),
            None => (br#"{"kind": "KubeletConfiguration"}"#.to_vec(), "flags".to_owned()),
        };
        let hard = self.config.is_some().then_some(&defaults.eviction_hard);
        match &self.config_dir {
            None => Ok((text, origin)),
            Some(directory) => Ok((
                drop_in::merge(&text, hard, directory).with_context(|| format!("in {origin}"))?,
                format!("{origin} with {}", directory.display()),
            )),
        }
    }

    /// Applies the configuration file and then the flags to `config`.
    pub fn apply(&self, config: &mut Config) -> Result<()> {
        if let Some(emulated) = self.emulated_version {
            config.feature_gates.emulated = emulated;
        }

        let has_file = self.config.is_some() || self.config_dir.is_some();
        if has_file || !self.file_settings.0.is_empty() || self.emulated_version.is_some() {
            let (text, origin) = self.file(config)?;
            let mut settings = self.file_settings.0.clone();
            if let Some(endpoint) = &self.container_runtime_endpoint {
                // `imageServiceEndpoint` is checked against it.
                settings.insert("containerRuntimeEndpoint".into(), endpoint.as_str().into());
            }
            let warnings = file::apply(&text, &settings, config);
            for warning in warnings.with_context(|| format!("in {origin}"))? {
                tracing::warn!("{origin}: {warning}");
            }
        }

        macro_rules! set {
            ($($from:ident => $to:ident),*) => { $(if let Some(v) = &self.$from { config.$to = v.clone().into(); })* };
        }
        if let Some(name) = self.hostname_override.as_deref().map(str::trim).filter(|name| !name.is_empty()) {
            config.node_name = name.to_lowercase();
        }
        set!(cluster_domain => cluster_domain, resolv_conf => resolv_conf,
            max_pods => max_pods, root_dir => root_dir, port => port, address => address,
            register_node => register_node, pod_manifest_path => manifest_path, manifest_url => manifest_url,
            provider_id => provider_id, client_ca_file => client_ca_file,
            container_runtime_endpoint => container_runtime_endpoint,
            serialize_image_pulls => serialize_image_pulls, cgroup_root => cgroup_root,
            protect_kernel_defaults => protect_kernel_defaults);

        if let Some(version) = &self.tls_min_version {
            config.tls_min_version =
                version.parse::<TlsVersion>().map_err(|why| anyhow!("--tls-min-version: {why}"))?;
        }
        match self.cloud_provider.as_deref() {
            None | Some("") => {}
            Some("external") => config.external_cloud_provider = true,
            Some(other) => {
                tracing::warn!("--cloud-provider={other} has no effect: only external is supported")
            }
        }
        if let Some(limit) = self.pod_max_pids {
            config.pod_pids_limit = Some(limit).filter(|limit| *limit > 0);
        }
        match self.authorization_mode.as_deref() {
            Some("Webhook") if config.authorization == Authorization::AlwaysAllow => {
                let (allowed_ttl, denied_ttl) = AUTHORIZATION_TTLS;
                config.authorization = Authorization::Webhook { allowed_ttl, denied_ttl };
            }
            None | Some("Webhook") => {}
            Some("AlwaysAllow") => config.authorization = Authorization::AlwaysAllow,
            Some(other) => bail!("--authorization-mode: {other:?} is neither Webhook nor AlwaysAllow"),
        }

        if !self.node_ip.is_empty() {
            config.node_ips = self.node_ip.clone();
            config.node_ips_are_detected = false;
        }
        if !self.cluster_dns.is_empty() {
            config.cluster_dns = self.cluster_dns.clone();
        }
        if let Some(driver) = &self.cgroup_driver {
            config.systemd_cgroup = parse_driver(driver)?;
        }

        for taint in listed(&self.register_with_taints) {
            let taint = parse_taint(taint)?;
            // The API refuses a Node that has a taint twice.
            config.taints.retain(|other| (&other.key, &other.effect) != (&taint.key, &taint.effect));
            config.taints.push(taint);
        }
        for pair in listed(&self.node_labels) {
            let (key, value) =
                pair.split_once('=').with_context(|| format!("--node-labels: {pair:?} is not key=value"))?;
            config.labels.insert(key.into(), value.into());
        }
        registration::check(config)?;

        set_tls(self.tls_cert_file.clone(), self.tls_private_key_file.clone(), config)?;
        if let (Some(file), Some(directory)) =
            (&self.image_credential_provider_config, &self.image_credential_provider_bin_dir)
        {
            config.image_credential_provider = Some((file.clone(), directory.clone()));
        }

        if !self.eviction_hard.is_empty() {
            config.eviction_hard = pairs(&self.eviction_hard, '<')?;
            config.eviction.has_chosen_memory_threshold = true;
            config
                .eviction
                .thresholds(&config.eviction_hard)
                .map_err(|why| anyhow!("--eviction-hard: {why}"))?;
        }
        for signal in config.eviction.ignored_signals(&config.eviction_hard) {
            tracing::warn!("eviction settings for {signal} have no effect: set them for nodefs or imagefs");
        }

        if !self.system_reserved.is_empty() {
            config.system_reserved = pairs(&self.system_reserved, '=')?;
        }
        if !self.kube_reserved.is_empty() {
            config.kube_reserved = pairs(&self.kube_reserved, '=')?;
        }
        alignment::reserve_listed_cpus(config);
        config.containerd.systemd_cgroup = config.systemd_cgroup;
        Ok(())
    }
}

/// Sets the serving certificate and its key in `config`. Fails if only one of the two is given.
fn set_tls(certificate: Option<PathBuf>, key: Option<PathBuf>, config: &mut Config) -> Result<()> {
    match (certificate, key) {
        (Some(certificate), Some(key)) => config.tls = Some((certificate, key)),
        (None, None) => {}
        _ => bail!(
            "tlsCertFile (--tls-cert-file) and tlsPrivateKeyFile (--tls-private-key-file) must be set together"
        ),
    }
    Ok(())
}

/// Returns a list flag's items, trimmed and without empty ones. Provisioning tools write `--node-labels=` for an empty
/// list.
fn listed(items: &[String]) -> impl Iterator<Item = &str> {
    items.iter().map(|item| item.trim()).filter(|item| !item.is_empty())
}

/// Splits each item of a list flag at `separator`, into a key and a value.
fn pairs(items: &[String], separator: char) -> Result<BTreeMap<String, String>> {
    listed(items)
        .map(|i| {
            let (k, v) = i.split_once(separator).with_context(|| format!("{i:?} has no {separator:?}"))?;
            Ok((k.trim().to_owned(), v.trim().to_owned()))
        })
        .collect()
}

/// Parses the name of a cgroup driver. Returns true for `systemd`, and false for `cgroupfs`.
fn parse_driver(driver: &str) -> Result<bool> {
    match driver {
        "cgroupfs" => Ok(false),
        "systemd" => Ok(true),
        other => bail!("cgroup driver {other:?}: must be cgroupfs or systemd"),
    }
}

/// Parses a taint of the form `key=value:Effect` or `key:Effect`.
fn parse_taint(text: &str) -> Result<Taint> {
    let (rest, effect) = text.rsplit_once(':').with_context(|| format!("taint {text:?} has no effect"))?;
    let (key, value) = rest.split_once('=').map_or((rest, None), |(k, v)| (k, Some(v.to_owned())));
    if !["NoSchedule", "PreferNoSchedule", "NoExecute"].contains(&effect) {
        bail!("taint {text:?}: unknown effect {effect:?}");
    }
    Ok(Taint { key: key.into(), value, effect: effect.into(), ..Taint::default() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_config_file_is_applied_before_flags() {
        let mut config = Config::new("n", "/d", "/r");
        let file = tempfile::NamedTempFile::new().unwrap();
        let text =
            "apiVersion: kubelet.config.k8s.io/v1beta1\nkind: KubeletConfiguration\nmaxPods: 20\nport: 1\n";
        std::fs::write(file.path(), text).unwrap();
        let flags = Flags {
            config: Some(file.path().to_owned()),
            max_pods: Some(7),
            register_with_taints: vec!["a=b:NoSchedule".into(), "c:NoExecute".into()],
            ..Flags::default()
        };
        flags.apply(&mut config).unwrap();
        assert_eq!((config.max_pods, config.port), (7, 1));
        assert_eq!(config.taints[0].value.as_deref(), Some("b"));
        assert_eq!(config.taints[1].value, None);
    }

    fn configured(file: &str, flags: Flags) -> Result<Config> {
        let path = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&path, format!("kind: KubeletConfiguration\n{file}\n")).unwrap();
        let mut config = Config::new("n", "/d", "/r");
        Flags { config: Some(path.path().to_owned()), ..flags }.apply(&mut config)?;
        config.check().map(|()| config)
    }

    #[test]
    fn a_flag_turns_authorization_on_again() {
        let flags = Flags { authorization_mode: Some("Webhook".into()), ..Flags::default() };
        let config = configured("authorization: {mode: AlwaysAllow}", flags).unwrap();
        assert_ne!(config.authorization, Authorization::AlwaysAllow);
    }

    #[test]
    fn a_security_setting_works_or_is_named_in_an_error() {
        let file = "readOnlyPort: 10255\nstreamingConnectionIdleTimeout: 5m\nallowedUnsafeSysctls: ['net.*', kernel.sem]\n\
                    featureGates: {RotateKubeletServerCertificate: true}\nuserNamespaces: {idsPerPod: 65536}";
        let config = configured(file, Flags::default()).unwrap();
        assert_eq!((config.read_only_port, config.streaming_idle_timeout.as_secs()), (Some(10255), 300));
        for (file, name) in [
            ("tlsCipherSuites: [TLS_MADE_UP]", "tlsCipherSuites"),
            ("tlsCurvePreferences: [23]", "tlsCurvePreferences"),
            ("tlsCertFile: /nonexistent", "tlsCertFile"),
            ("authentication: {x509: {clientCAFile: /nonexistent}}", "clientCAFile"),
            ("authentication: {anonymus: {enabled: false}}", "anonymus"),
            ("allowedUnsafeSysctls: ['kernel.*']", "allowedUnsafeSysctls"),
            ("allowedUnsafeSysctls: ['*']", "allowedUnsafeSysctls"),
            ("userNamespaces: {idsPerPod: 131072}", "userNamespaces"),
            ("imageServiceEndpoint: unix:///images.sock", "imageServiceEndpoint"),
            ("featureGates: {ProcMountType: false}", "ProcMountType"),
        ] {
            let error = configured(file, Flags::default()).err().map(|error| format!("{error:#}"));
            assert!(error.as_ref().is_some_and(|error| error.contains(name)), "{file}: {error:?}");
        }
    }

    #[test]
    fn a_flag_may_be_an_empty_list() {
        let empty = || vec![String::new()];
        let flags = Flags {
            node_labels: empty(),
            register_with_taints: empty(),
            eviction_hard: empty(),
            kube_reserved: empty(),
            ..Flags::default()
        };
        let config = configured("kubeReserved: {cpu: 1m}", flags).unwrap();
        assert!(config.eviction_hard.is_empty() && config.kube_reserved.is_empty());
    }

    #[test]
    fn the_name_of_the_node_is_in_lower_case_and_never_empty() {
        for (given, want) in [(" Worker-1 ", "worker-1"), ("", "n")] {
            let flags = Flags { hostname_override: Some(given.into()), ..Flags::default() };
            assert_eq!(configured("", flags).unwrap().node_name, want);
        }
    }

    #[test]
    fn a_drop_in_with_one_hard_threshold_keeps_the_others() {
        let directory = tempfile::tempdir().unwrap();
        let text = "kind: KubeletConfiguration\nevictionHard: {memory.available: 1Gi}";
        std::fs::write(directory.path().join("memory.conf"), text).unwrap();
        for (file, count) in [("", 5), ("evictionHard: {pid.available: '9'}", 2), ("evictionHard: {}", 1)] {
            let flags = Flags { config_dir: Some(directory.path().into()), ..Flags::default() };
            let hard = configured(file, flags).unwrap().eviction_hard;
            assert_eq!((hard["memory.available"].as_str(), hard.len()), ("1Gi", count), "{file}");
        }
    }

    #[test]
    fn a_taint_in_both_the_file_and_the_flag_is_registered_once() {
        let flags = Flags { register_with_taints: vec!["a=new:NoSchedule".into()], ..Flags::default() };
        let config = configured("registerWithTaints: [{key: a, effect: NoSchedule}]", flags).unwrap();
        assert_eq!(config.taints, [parse_taint("a=new:NoSchedule").unwrap()]);
    }

    #[test]
    fn a_list_of_reserved_cpus_overrides_the_quantities_of_flags() {
        let (system_reserved, kube_reserved) = (vec!["memory=1Mi".into()], vec!["cpu=100m".into()]);
        let flags = Flags { system_reserved, kube_reserved, ..Flags::default() };
        let config = configured("reservedSystemCPUs: '0'", flags).unwrap();
        let cpu =
            [&config.system_reserved, &config.kube_reserved].map(|all| all.get("cpu").map(String::as_str));
        assert_eq!(cpu, [Some("1"), None]);
    }

    #[test]
    fn the_image_service_may_be_the_runtime_itself() {
        for (in_file, flag, is_valid) in
            [("/a", None, true), ("/b", Some("/a"), true), ("/a", Some("/b"), false)]
        {
            let file = format!("imageServiceEndpoint: /a\ncontainerRuntimeEndpoint: {in_file}");
            let flags = Flags { container_runtime_endpoint: flag.map(Into::into), ..Flags::default() };
            assert_eq!(configured(&file, flags).is_ok(), is_valid, "{in_file} {flag:?}");
        }
    }

    #[test]
    fn the_flag_for_the_resolver_file_may_be_empty() {
        assert_eq!(configured("", parsed("--resolv-conf=")).unwrap().resolv_conf, PathBuf::new());
    }

    #[test]
    fn a_switch_needs_no_value() {
        for (value, want) in
            [("", true), ("=true", true), (" true", true), ("=false", false), (" false", false)]
        {
            let flags = parsed(&format!("--register-node{value} --serialize-image-pulls{value}"));
            assert_eq!([flags.register_node, flags.serialize_image_pulls], [Some(want); 2], "{value}");
        }
    }

    fn parsed(line: &str) -> Flags {
        let command = <Flags as clap::Args>::augment_args(clap::Command::new("kubelet").no_binary_name(true));
        let matches = command.try_get_matches_from(line.split_whitespace()).unwrap();
        clap::FromArgMatches::from_arg_matches(&matches).unwrap()
    }

    /// What is logged while a file and a command line are applied.
    fn log_of(file: &str, line: &str) -> String {
        let log = tempfile::NamedTempFile::new().unwrap();
        let subscriber = tracing_subscriber::fmt().with_writer(log.reopen().unwrap()).finish();
        tracing::subscriber::with_default(subscriber, || configured(file, parsed(line)).unwrap());
        std::fs::read_to_string(log).unwrap()
    }

    #[test]
    fn unsupported_flags_that_would_affect_pods_are_named_as_without_effect() {
        for (flag, value) in [
            ("experimental-allocatable-ignore-eviction", "true"),
            ("experimental-mounter-path", "/mounter"),
            ("maximum-dead-containers", "-1"),
            ("maximum-dead-containers-per-container", "3"),
            ("minimum-container-ttl-duration", "1h"),
        ] {
            let mut command = <Flags as clap::Args>::augment_args(clap::Command::new("kubelet"));
            let line = ["kubelet".to_owned(), format!("--{flag}={value}")];
            let matches = command.try_get_matches_from_mut(line).unwrap();
            assert_eq!(component::accepted::without_effect(&command, &matches), [format!("--{flag}")]);
        }
    }

    #[test]
    fn each_containerfs_signal_causes_one_warning() {
        let hard = "evictionHard: {containerfs.available: 9%, containerfs.inodesFree: 9%}";
        let soft =
            "evictionSoft: {containerfs.available: 9%}\nevictionSoftGracePeriod: {containerfs.available: 1m}";
        for (file, line, want) in [
            (hard, "", 2),
            (soft, "", 1),
            ("evictionMinimumReclaim: {containerfs.available: 1Gi}", "", 1),
            ("", "--eviction-hard=containerfs.inodesFree<9%", 1),
            (hard, "--eviction-hard=nodefs.available<9%", 0),
        ] {
            assert_eq!(log_of(file, line).matches("containerfs.").count(), want, "{file} {line}");
        }
    }
}
