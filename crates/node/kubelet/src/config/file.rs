//! A KubeletConfiguration file. Supported settings are fields of [`FileConfig`]. [`UNSUPPORTED`] lists upstream's others,
//! each with the value that matches this kubelet's behaviour; only a different value causes a warning. To support a
//! setting, move it from that list to the struct and to `Config`.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use apimachinery::config_file::{self, Problem};
use component::feature_gates::FeatureGates;
use image_sources::access::Policy;
use jiff::SignedDuration;
use k8s_openapi::api::core::v1::Taint;
use serde::{Deserialize, Deserializer};
use serde_json::{Map, Value};

use super::alignment::{FileAlignment, MemoryReservation};
use super::eviction::Eviction;
use super::file_flags::merge;
use super::{Authorization, Config, parse_driver};
use crate::resources::swap::Behavior;

const GROUP: &str = "kubelet.config.k8s.io";

/// A Go-style duration; zero means the default.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct Period(Duration);

impl<'de> Deserialize<'de> for Period {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Period, D::Error> {
        let text = String::deserialize(deserializer)?;
        let wrong = || serde::de::Error::custom(format!("{text:?} is no duration such as 1m30s"));
        apimachinery::duration::parse(&text).map(Period).ok_or_else(wrong)
    }
}

impl Period {
    fn set(self) -> Option<Duration> {
        Some(self.0).filter(|d| !d.is_zero())
    }
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "camelCase", default)]
struct FileConfig {
    enable_server: Option<bool>,
    static_pod_path: Option<PathBuf>,
    #[serde(rename = "staticPodURL")]
    static_pod_url: Option<String>,
    #[serde(rename = "staticPodURLHeader")]
    static_pod_url_header: BTreeMap<String, Vec<String>>,
    http_check_frequency: Period,
    runtime_request_timeout: Period,
    pod_logs_dir: Option<PathBuf>,
    address: Option<IpAddr>,
    port: Option<u16>,
    read_only_port: Option<u16>,
    streaming_connection_idle_timeout: Period,
    feature_gates: BTreeMap<String, bool>,
    tls_cert_file: Option<PathBuf>,
    tls_private_key_file: Option<PathBuf>,
    tls_cipher_suites: Vec<String>,
    tls_min_version: Option<String>,
    rotate_certificates: Option<bool>,
    #[serde(rename = "serverTLSBootstrap")]
    server_tls_bootstrap: Option<bool>,
    healthz_port: Option<u16>,
    healthz_bind_address: Option<IpAddr>,
    authentication: FileAuthentication,
    authorization: FileAuthorization,
    enable_debugging_handlers: Option<bool>,
    enable_system_log_handler: Option<bool>,
    enable_system_log_query: Option<bool>,
    cluster_domain: Option<String>,
    #[serde(rename = "clusterDNS")]
    cluster_dns: Option<Vec<IpAddr>>,
    max_pods: Option<u32>,
    pods_per_core: Option<u32>,
    pod_pids_limit: Option<i64>,
    oom_score_adj: Option<i32>,
    cgroup_driver: Option<String>,
    cgroup_root: Option<String>,
    #[serde(rename = "cpuCFSQuota")]
    cpu_cfs_quota: Option<bool>,
    enforce_node_allocatable: Option<Vec<String>>,
    memory_swap: MemorySwap,
    memory_throttling_factor: Option<f64>,
    memory_reservation_policy: Option<String>,
    crash_loop_back_off: CrashLoopBackOff,
    resolv_conf: Option<PathBuf>,
    register_node: Option<bool>,
    register_with_taints: Option<Vec<Taint>>,
    container_runtime_endpoint: Option<String>,
    #[serde(rename = "providerID")]
    provider_id: Option<String>,
    eviction_hard: Option<BTreeMap<String, String>>,
    merge_default_eviction_settings: bool,
    eviction_soft: BTreeMap<String, String>,
    eviction_soft_grace_period: BTreeMap<String, String>,
    eviction_minimum_reclaim: BTreeMap<String, String>,
    eviction_max_pod_grace_period: i64,
    eviction_pressure_transition_period: Period,
    local_storage_capacity_isolation: Option<bool>,
    #[serde(rename = "singleProcessOOMKill")]
    single_process_oom_kill: Option<bool>,
    system_reserved: Option<BTreeMap<String, String>>,
    kube_reserved: Option<BTreeMap<String, String>>,
    container_log_max_files: Option<u32>,
    container_log_max_size: Option<String>,
    container_log_monitor_interval: Period,
    #[serde(rename = "imageMinimumGCAge")]
    image_minimum_gc_age: Period,
    #[serde(rename = "imageMaximumGCAge")]
    image_maximum_gc_age: Period,
    #[serde(rename = "imageGCHighThresholdPercent")]
    image_gc_high: Option<u8>,
    #[serde(rename = "imageGCLowThresholdPercent")]
    image_gc_low: Option<u8>,
    serialize_image_pulls: Option<bool>,
    image_pull_credentials_verification_policy: Option<String>,
    preloaded_images_verification_allowlist: Vec<String>,
    max_parallel_image_pulls: Option<u32>,
    node_lease_duration_seconds: Option<u32>,
    node_status_report_frequency: Period,
    node_status_max_images: Option<i64>,
    shutdown_grace_period: Period,
    shutdown_grace_period_critical_pods: Period,
    shutdown_grace_period_by_pod_priority: Vec<PriorityPeriod>,
    protect_kernel_defaults: bool,
    fail_swap_on: Option<bool>,
    allowed_unsafe_sysctls: Vec<String>,
    seccomp_default: Option<bool>,
    cpu_manager_policy: Option<String>,
    cpu_manager_policy_options: BTreeMap<String, String>,
    #[serde(rename = "reservedSystemCPUs")]
    reserved_system_cpus: Option<String>,
    memory_manager_policy: Option<String>,
    reserved_memory: Vec<MemoryReservation>,
    topology_manager_policy: Option<String>,
    topology_manager_scope: Option<String>,
    topology_manager_policy_options: BTreeMap<String, String>,
}

/// The shutdown grace period of pods at or above a priority.
#[derive(Deserialize, Default)]
#[serde(rename_all = "camelCase", default)]
struct PriorityPeriod {
    priority: i32,
    shutdown_grace_period_seconds: u32,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "camelCase", default)]
struct MemorySwap {
    swap_behavior: String,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "camelCase", default)]
struct CrashLoopBackOff {
    max_container_restart_period: Period,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct FileAuthentication {
    anonymous: FileSwitch,
    webhook: FileSwitch,
    x509: FileX509,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "camelCase", default)]
struct FileSwitch {
    enabled: Option<bool>,
    #[serde(rename = "cacheTTL")]
    cache_ttl: Period,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "camelCase", default)]
struct FileX509 {
    client_ca_file: Option<PathBuf>,
    #[serde(rename = "clientCAFile")]
    client_ca_file_upper: Option<PathBuf>,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct FileAuthorization {
    mode: String,
    webhook: FileAuthorizationWebhook,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "camelCase", default)]
struct FileAuthorizationWebhook {
    #[serde(rename = "cacheAuthorizedTTL")]
    cache_authorized_ttl: Period,
    #[serde(rename = "cacheUnauthorizedTTL")]
    cache_unauthorized_ttl: Period,
}

/// The type of a setting.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Kind {
    Switch,
    Number,
    Text,
    Time,
    List,
    Object,
}

impl Kind {
    fn name(self) -> &'static str {
        match self {
            Switch => "true or false",
            Number => "a number",
            Text => "a string",
            Time => "a duration such as 1m30s",
            List => "a list",
            Object => "an object",
        }
    }
}

use Kind::{List, Number, Object, Switch, Text, Time};

/// Unsupported upstream settings, each with the value that matches this kubelet's behaviour.
const UNSUPPORTED: &[(&str, Kind, &str)] = &[
    ("syncFrequency", Time, "1m"),
    ("fileCheckFrequency", Time, "20s"),
    ("tlsCurvePreferences", List, ""),
    ("registryPullQPS", Number, ""),
    ("registryBurst", Number, ""),
    ("eventRecordQPS", Number, ""),
    ("eventBurst", Number, ""),
    ("enableContentionProfiling", Switch, ""),
    ("nodeStatusUpdateFrequency", Time, "10s"),
    ("volumeStatsAggPeriod", Time, "1m"),
    ("kubeletCgroups", Text, ""),
    ("systemCgroups", Text, ""),
    ("cgroupsPerQOS", Switch, "true"),
    ("cpuManagerReconcilePeriod", Time, "10s"),
    ("qosReserved", Object, ""),
    ("hairpinMode", Text, "promiscuous-bridge"),
    ("podCIDR", Text, ""),
    ("runOnce", Switch, ""),
    ("cpuCFSQuotaPeriod", Time, "100ms"),
    ("maxOpenFiles", Number, "1000000"),
    ("contentType", Text, "application/vnd.kubernetes.protobuf"),
    ("kubeAPIQPS", Number, ""),
    ("kubeAPIBurst", Number, ""),
    ("enableControllerAttachDetach", Switch, "true"),
    ("makeIPTablesUtilChains", Switch, ""),
    ("iptablesMasqueradeBit", Number, "14"),
    ("iptablesDropBit", Number, "15"),
    ("containerLogMaxWorkers", Number, "1"),
    ("configMapAndSecretChangeDetectionStrategy", Text, "Watch"),
    ("showHiddenMetricsForVersion", Text, ""),
    ("systemReservedCgroup", Text, ""),
    ("kubeReservedCgroup", Text, ""),
    ("volumePluginDir", Text, ""),
    ("kernelMemcgNotification", Switch, ""),
    ("logging", Object, ""),
    ("enableProfilingHandler", Switch, ""),
    ("enableDebugFlagsHandler", Switch, ""),
    ("tracing", Object, ""),
    ("imageServiceEndpoint", Text, ""),
    ("userNamespaces", Object, r#"{"idsPerPod":65536}"#),
    ("failCgroupV1", Switch, ""),
];

/// Settings that protect something. If one is unsupported or has an unknown field, that is an error and not a warning.
const PROTECTIVE: [&str; 5] =
    ["authentication", "authorization", "imageServiceEndpoint", "tlsCurvePreferences", "userNamespaces"];

/// Drops empty strings, which mean the default. Only `resolvConf` may be empty on purpose.
fn drop_empty(value: &mut Value) {
    if let Some(members) = value.as_object_mut() {
        members.retain(|name, value| name == "resolvConf" || value.as_str() != Some(""));
        members.values_mut().for_each(drop_empty);
    }
}

/// Whether a value is zero, empty, or consists only of such values.
fn is_zero(value: &Value) -> bool {
    match value {
        Value::Null | Value::Bool(false) => true,
        Value::Bool(true) => false,
        Value::Number(number) => number.as_f64() == Some(0.0),
        Value::String(text) => matches!(text.as_str(), "" | "0" | "0s"),
        Value::Array(items) => items.iter().all(is_zero),
        Value::Object(members) => members.values().all(is_zero),
    }
}

fn fits(kind: Kind, value: &Value) -> bool {
    match kind {
        Switch => value.is_boolean(),
        Number => value.is_number(),
        Text => value.is_string(),
        Time => value.as_str().is_some_and(|t| apimachinery::duration::parse_nanos(t).is_some()),
        List => value.is_array(),
        Object => value.is_object(),
    }
}

/// Whether a value matches this kubelet's fixed behaviour.
fn is_met(kind: Kind, value: &Value, anyway: &str) -> bool {
    let nanos = apimachinery::duration::parse_nanos;
    is_zero(value) && anyway != "true"
        || match value {
            Value::String(text) if kind == Time => nanos(text) == nanos(anyway),
            Value::String(text) => text == anyway,
            other => serde_json::to_string(other).is_ok_and(|text| text == anyway),
        }
}

/// The settings of a file, checked one by one.
pub(super) fn settings(bytes: &[u8]) -> Result<Value> {
    let file = config_file::read(bytes)?;
    check_kind(&file)?;
    file.decode::<FileConfig>()?;
    Ok(file.value)
}

fn check_kind(file: &config_file::File) -> Result<()> {
    let (kind, version) = (file.text("kind"), file.text("apiVersion"));
    ensure!(kind == "KubeletConfiguration", "kind is {kind:?}, not KubeletConfiguration");
    if !version.is_empty() && version.split('/').next() != Some(GROUP) {
        bail!("apiVersion is {version:?}, not {GROUP}/v1beta1");
    }
    Ok(())
}

/// Applies a file's settings, overridden by flags, to `config`. Returns warnings.
pub(super) fn apply(bytes: &[u8], flags: &Map<String, Value>, config: &mut Config) -> Result<Vec<Problem>> {
    let mut file = config_file::read(bytes)?;
    merge(&mut file.value, flags);
    check_kind(&file)?;
    let mut warnings = std::mem::take(&mut file.repeated);
    if let Some(line) = file.next_document {
        let message = "only the first document is read".to_owned();
        warnings.push(Problem { line, message, ..Problem::default() });
    }
    drop_empty(&mut file.value);
    let decoded = file.decode::<FileConfig>()?;
    for mut problem in decoded.unknown {
        let known = UNSUPPORTED.iter().find(|(name, ..)| problem.field == *name);
        if let Some((name, kind, anyway)) = known {
            let value = &file.value[name];
            if !fits(*kind, value) {
                problem.message = format!("expected {}", kind.name());
                return Err(problem.into());
            }
            let runtime = file.value["containerRuntimeEndpoint"]
                .as_str()
                .or(config.container_runtime_endpoint.as_deref());
            if is_met(*kind, value, anyway) || *name == "imageServiceEndpoint" && value.as_str() == runtime {
                continue;
            }
            problem.message = "this setting has no effect: this kubelet does not support it".to_owned();
        }
        if problem.field.split('.').next().is_some_and(|setting| PROTECTIVE.contains(&setting)) {
            return Err(problem.into());
        }
        warnings.push(problem);
    }
    let gates =
        FeatureGates::of_field(&decoded.value.feature_gates).emulating(config.feature_gates.version());
    apply_to(decoded.value, config)?;
    warnings.extend(super::feature_gates::apply(gates, &file.value, config)?);
    warnings.extend(surprises(&file.value));
    Ok(warnings)
}

/// Warnings for values that upstream refuses or reads differently, and that existing configurations may have.
fn surprises(file: &Value) -> Vec<Problem> {
    let mut found = Vec::new();
    let mut warn = |field: &str, message: &str| {
        found.push(Problem { field: field.to_owned(), message: message.to_owned(), ..Problem::default() });
    };
    if file["containerLogMaxFiles"].as_u64().is_some_and(|files| files < 2) {
        warn("containerLogMaxFiles", "must be greater than 1, and is taken as 2");
    }
    if file["memoryThrottlingFactor"].as_f64().is_some_and(|factor| !(0.0..=1.0).contains(&factor)) {
        warn("memoryThrottlingFactor", "this setting has no effect: it must be between 0 and 1");
    }
    if !matches!(file["memoryReservationPolicy"].as_str(), None | Some("None" | "TieredReservation")) {
        warn("memoryReservationPolicy", "this setting has no effect: it must be None or TieredReservation");
    }
    for field in [
        "staticPodPath",
        "podLogsDir",
        "resolvConf",
        "tlsCertFile",
        "tlsPrivateKeyFile",
        "authentication.x509.clientCAFile",
    ] {
        let path = field.split('.').fold(file, |value, name| &value[name]).as_str();
        if path.is_some_and(|path| !path.is_empty() && !path.starts_with('/')) {
            warn(field, "a relative path starts at the working directory, not at this file's");
        }
    }
    found
}

fn apply_to(file: FileConfig, config: &mut Config) -> Result<()> {
    macro_rules! set {
        ($($from:ident => $to:ident),* $(,)?) => { $(if let Some(v) = file.$from { config.$to = v.into(); })* };
    }
    set!(
        enable_server => serve,
        static_pod_path => manifest_path,
        static_pod_url => manifest_url,
        pod_logs_dir => pod_logs_dir,
        address => address,
        enable_debugging_handlers => enable_debugging_handlers,
        enable_system_log_handler => enable_system_log_handler,
        enable_system_log_query => enable_system_log_query,
        cluster_domain => cluster_domain,
        cluster_dns => cluster_dns,
        pods_per_core => pods_per_core,
        cgroup_root => cgroup_root,
        resolv_conf => resolv_conf,
        register_node => register_node,
        register_with_taints => taints,
        container_runtime_endpoint => container_runtime_endpoint,
        provider_id => provider_id,
        local_storage_capacity_isolation => local_storage_capacity_isolation,
        single_process_oom_kill => single_process_oom_kill,
        system_reserved => system_reserved,
        kube_reserved => kube_reserved,
        container_log_max_files => container_log_max_files,
        image_gc_high => image_gc_high_percent,
        image_gc_low => image_gc_low_percent,
        fail_swap_on => fail_swap_on,
        rotate_certificates => rotate_certificates,
        server_tls_bootstrap => server_tls_bootstrap,
        cpu_cfs_quota => cpu_cfs_quota,
        seccomp_default => seccomp_default,
        oom_score_adj => oom_score_adj,
    );
    let score = config.oom_score_adj;
    ensure!(
        (-1000..=1000).contains(&score),
        "oomScoreAdj: {score} must be between -1000 and 1000, inclusive"
    );
    macro_rules! set_unless_zero {
        ($($from:ident => $to:ident),* $(,)?) => {
            $(if let Some(v) = file.$from.filter(|v| *v != 0) { config.$to = v; })*
        };
    }
    set_unless_zero!(
        port => port,
        max_pods => max_pods,
        node_lease_duration_seconds => node_lease_duration_seconds,
    );
    if file.node_lease_duration_seconds.is_some_and(|seconds| seconds != 0) {
        config.lone_node_lease_duration_seconds = None;
    }
    macro_rules! set_period {
        ($($from:expr => $to:ident),* $(,)?) => { $(if let Some(v) = $from.set() { config.$to = v; })* };
    }
    set_period!(
        file.streaming_connection_idle_timeout => streaming_idle_timeout,
        file.http_check_frequency => http_check_frequency,
        file.runtime_request_timeout => runtime_request_timeout,
        file.container_log_monitor_interval => container_log_monitor_interval,
        file.image_minimum_gc_age => image_minimum_gc_age,
        file.node_status_report_frequency => node_status_report_frequency,
        file.authentication.webhook.cache_ttl => authentication_ttl,
        file.shutdown_grace_period => shutdown_grace_period,
        file.shutdown_grace_period_critical_pods => shutdown_grace_period_critical_pods,
    );
    if let (Some(total), None) =
        (file.shutdown_grace_period.set(), file.shutdown_grace_period_critical_pods.set())
    {
        // The default must not take all of a short period from the other pods.
        let share = Duration::from_secs(total.as_secs() / 3);
        config.shutdown_grace_period_critical_pods = config.shutdown_grace_period_critical_pods.min(share);
    }
    let by_priority = file.shutdown_grace_period_by_pod_priority;
    ensure!(
        by_priority.is_empty()
            || file.shutdown_grace_period.set().or(file.shutdown_grace_period_critical_pods.set()).is_none(),
        "Cannot specify both shutdownGracePeriodByPodPriority and shutdownGracePeriod at the same time"
    );
    ensure!(
        config.shutdown_grace_period_critical_pods <= config.shutdown_grace_period,
        "shutdownGracePeriodCriticalPods: must be <= shutdownGracePeriod"
    );
    let period =
        |p: PriorityPeriod| (p.priority, Duration::from_secs(p.shutdown_grace_period_seconds.into()));
    config.shutdown_grace_period_by_priority = by_priority.into_iter().map(period).collect();
    config.shutdown_grace_period_by_priority.sort_unstable();
    if let Some(most) = file.image_maximum_gc_age.set() {
        let least = config.image_minimum_gc_age;
        ensure!(most > least, "imageMaximumGCAge {most:?} must be greater than imageMinimumGCAge {least:?}");
        config.image_maximum_gc_age = Some(most);
    }
    if let Some(most) = file.crash_loop_back_off.max_container_restart_period.set() {
        let allowed = Duration::from_secs(1)..=Duration::from_secs(300);
        ensure!(
            allowed.contains(&most),
            "crashLoopBackOff.maxContainerRestartPeriod (got: {most:?}) must be set between 1s and 300s"
        );
        config.crash_loop_max = SignedDuration::try_from(most)?;
    }
    config.memory_qos.throttling_factor =
        file.memory_throttling_factor.filter(|factor| *factor > 0.0 && *factor <= 1.0);
    config.memory_qos.reserves = file.memory_reservation_policy.as_deref() == Some("TieredReservation");
    config.swap_behavior = match file.memory_swap.swap_behavior.as_str() {
        "" => config.swap_behavior,
        "NoSwap" => Behavior::NoSwap,
        "LimitedSwap" => Behavior::LimitedSwap,
        other => {
            bail!(r#"memorySwap.swapBehavior {other:?} must be one of: "", "LimitedSwap" or "NoSwap""#)
        }
    };
    if let Some(enforced) = file.enforce_node_allocatable {
        config.enforce_pods_allocatable = enforces_for_pods(&enforced)?;
    }
    let health = config.healthz;
    let address = file.healthz_bind_address.or(health.map(|h| h.ip())).unwrap_or(super::HEALTHZ.0);
    let port = file.healthz_port.or(health.map(|h| h.port())).unwrap_or(0);
    config.healthz = (port != 0).then(|| SocketAddr::new(address, port));
    let (high, low) = (config.image_gc_high_percent, config.image_gc_low_percent);
    ensure!(high <= 100, "imageGCHighThresholdPercent: {high} must be between 0 and 100, inclusive");
    ensure!(
        low < high,
        "imageGCLowThresholdPercent: {low} must be less than imageGCHighThresholdPercent {high}"
    );
    config.manifest_url_header = file
        .static_pod_url_header
        .into_iter()
        .flat_map(|(name, values)| values.into_iter().map(move |value| (name.clone(), value)))
        .collect();
    config.pod_pids_limit = file.pod_pids_limit.filter(|limit| *limit > 0).or(config.pod_pids_limit);
    config.protect_kernel_defaults = file.protect_kernel_defaults;
    config.allowed_unsafe_sysctls = file.allowed_unsafe_sysctls;
    if let Some(driver) = file.cgroup_driver {
        config.systemd_cgroup = parse_driver(&driver)?;
    }
    if let Some(hard) = file.eviction_hard {
        config.eviction.has_chosen_memory_threshold |=
            !file.merge_default_eviction_settings || hard.contains_key("memory.available");
        if !file.merge_default_eviction_settings {
            config.eviction_hard.clear();
        }
        config.eviction_hard.extend(hard);
    }
    ensure!(file.eviction_max_pod_grace_period >= 0, "evictionMaxPodGracePeriod must not be negative");
    let transition = file.eviction_pressure_transition_period.set();
    config.eviction = Eviction {
        soft: file.eviction_soft,
        soft_grace_period: file.eviction_soft_grace_period,
        minimum_reclaim: file.eviction_minimum_reclaim,
        pod_grace_max: file.eviction_max_pod_grace_period,
        transition: transition.unwrap_or(config.eviction.transition),
        ends_pressure_early: config.eviction.ends_pressure_early && transition.is_none(),
        has_chosen_memory_threshold: config.eviction.has_chosen_memory_threshold,
    };
    config.eviction.thresholds(&config.eviction_hard)?;
    if let Some(max) = file.node_status_max_images {
        ensure!(max >= -1, "nodeStatusMaxImages: {max} must be -1 or greater");
        config.node_status_max_images = usize::try_from(max).unwrap_or(usize::MAX);
    }
    let policy = file.image_pull_credentials_verification_policy.as_deref();
    config.image_access = Policy::parse(policy, file.preloaded_images_verification_allowlist)?;
    image_pulls(file.serialize_image_pulls, file.max_parallel_image_pulls, config)?;
    super::set_tls(file.tls_cert_file, file.tls_private_key_file, config)?;
    config.read_only_port = file.read_only_port.filter(|port| *port != 0);
    config.tls_min_version = match file.tls_min_version.as_deref() {
        None => config.tls_min_version,
        Some(name) => name.parse().context("tlsMinVersion")?,
    };
    if !file.tls_cipher_suites.is_empty() {
        config.tls_cipher_suites = file.tls_cipher_suites;
    }
    if let Some(size) = file.container_log_max_size {
        let wrong = || anyhow!("containerLogMaxSize: {size:?} is no quantity such as 10Mi");
        config.container_log_max_size = crate::model::quantity::value(&size).ok_or_else(wrong)? as u64;
    }
    if let Some(ca) =
        file.authentication.x509.client_ca_file_upper.or(file.authentication.x509.client_ca_file)
    {
        config.client_ca_file = Some(ca);
    }
    config.anonymous_auth = file.authentication.anonymous.enabled.unwrap_or(config.anonymous_auth);
    config.authenticate_tokens = file.authentication.webhook.enabled.unwrap_or(config.authenticate_tokens);
    config.authorization = authorization(file.authorization, config.authorization)?;
    let alignment = FileAlignment {
        cpu_policy: file.cpu_manager_policy,
        cpu_options: file.cpu_manager_policy_options,
        reserved_cpus: file.reserved_system_cpus,
        memory_policy: file.memory_manager_policy,
        reserved_memory: file.reserved_memory,
        topology_policy: file.topology_manager_policy,
        topology_scope: file.topology_manager_scope,
        topology_options: file.topology_manager_policy_options,
    };
    alignment.apply_to(config)
}

/// Whether node allocatable is enforced for pods. It is never enforced for the system-reserved and kube-reserved cgroups.
fn enforces_for_pods(enforced: &[String]) -> Result<bool> {
    for name in enforced {
        match name.as_str() {
            "pods" => {}
            "none" => ensure!(
                enforced.len() == 1,
                "enforceNodeAllocatable may not contain additional enforcements when \"none\" is specified"
            ),
            "system-reserved"
            | "kube-reserved"
            | "system-reserved-compressible"
            | "kube-reserved-compressible" => {
                tracing::warn!(
                    "enforceNodeAllocatable: {name} has no effect: this kubelet does not support it"
                );
            }
            other => bail!("option {other:?} specified for enforceNodeAllocatable is unknown"),
        }
    }
    Ok(enforced.iter().any(|name| name == "pods"))
}

fn image_pulls(serialize: Option<bool>, max: Option<u32>, config: &mut Config) -> Result<()> {
    if let Some(max) = max {
        ensure!(max > 0, "maxParallelImagePulls: must be a positive number");
        ensure!(
            max == 1 || serialize != Some(true),
            "maxParallelImagePulls: cannot be larger than 1 unless serializeImagePulls is false"
        );
        config.max_parallel_image_pulls = max;
    }
    config.serialize_image_pulls =
        serialize.or(max.map(|max| max == 1)).unwrap_or(config.serialize_image_pulls);
    Ok(())
}

fn authorization(file: FileAuthorization, before: Authorization) -> Result<Authorization> {
    let (allowed_before, denied_before) = match before {
        Authorization::Webhook { allowed_ttl, denied_ttl } => (allowed_ttl, denied_ttl),
        Authorization::AlwaysAllow => super::AUTHORIZATION_TTLS,
    };
    Ok(match file.mode.as_str() {
        "AlwaysAllow" => Authorization::AlwaysAllow,
        "" if before == Authorization::AlwaysAllow => before,
        "" | "Webhook" => Authorization::Webhook {
            allowed_ttl: file.webhook.cache_authorized_ttl.set().unwrap_or(allowed_before),
            denied_ttl: file.webhook.cache_unauthorized_ttl.set().unwrap_or(denied_before),
        },
        other => bail!("authorization.mode: {other:?} is neither Webhook nor AlwaysAllow"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::TlsVersion;

    const HEAD: &str = "apiVersion: kubelet.config.k8s.io/v1beta1\nkind: KubeletConfiguration\n";

    fn read(text: &str) -> Result<(Config, Vec<String>)> {
        let mut config = Config::new("n", "/d", "/r");
        let warnings = apply(format!("{HEAD}{text}").as_bytes(), &Map::new(), &mut config)?;
        Ok((config, warnings.iter().map(ToString::to_string).collect()))
    }

    #[test]
    fn settings_take_effect() {
        let (config, warnings) = read(
            "maxPods: 20\nclusterDNS: [10.0.0.10]\ncontainerLogMaxSize: 5Mi\nauthentication: {x509: {clientCAFile: /ca}, \
             webhook: {enabled: no, cacheTTL: 10s}}\nauthorization: {mode: AlwaysAllow}\npodPidsLimit: 100\ntlsMinVersion: \
             VersionTLS13\nprotectKernelDefaults: yes\nimageMinimumGCAge: 0s\nhttpCheckFrequency: 5s\nport: 0\n\
             evictionHard: {memory.available: 1Gi}\nmergeDefaultEvictionSettings: true\nmaxParallelImagePulls: 3\n\
             staticPodURLHeader: {Authorization: [Bearer x]}\n",
        )
        .unwrap();
        assert_eq!(warnings, Vec::<String>::new());
        assert_eq!((config.max_pods, config.container_log_max_size), (20, 5 << 20));
        assert_eq!(config.client_ca_file, Some("/ca".into()));
        assert_eq!((config.authenticate_tokens, config.authentication_ttl.as_secs()), (false, 10));
        assert_eq!(config.authorization, Authorization::AlwaysAllow);
        assert_eq!((config.pod_pids_limit, config.tls_min_version), (Some(100), TlsVersion::Tls13));
        assert!(config.protect_kernel_defaults);
        assert_eq!((config.image_minimum_gc_age.as_secs(), config.http_check_frequency.as_secs()), (120, 5));
        assert_eq!(
            (config.port, config.serialize_image_pulls, config.max_parallel_image_pulls),
            (10250, false, 3)
        );
        assert_eq!(
            (config.eviction_hard["memory.available"].as_str(), config.eviction_hard.len()),
            ("1Gi", 5)
        );
        assert_eq!(config.manifest_url_header, [("Authorization".to_owned(), "Bearer x".to_owned())]);
    }

    #[test]
    fn settings_of_resources_and_shutdown_take_effect() {
        let (config, warnings) = read(
            "cpuCFSQuota: false\nmemorySwap: {swapBehavior: LimitedSwap}\nenforceNodeAllocatable: [none]\nhealthzPort: 0\n\
             imageMaximumGCAge: 1h\ncrashLoopBackOff: {maxContainerRestartPeriod: 20s}\nrotateCertificates: true\n\
             shutdownGracePeriodByPodPriority:\n- {priority: 100, shutdownGracePeriodSeconds: 5}\n\
             - {priority: 0, shutdownGracePeriodSeconds: 60}\n",
        )
        .unwrap();
        assert_eq!(warnings, Vec::<String>::new());
        assert_eq!(
            (config.cpu_cfs_quota, config.enforce_pods_allocatable, config.rotate_certificates),
            (false, false, true)
        );
        assert_eq!((config.swap_behavior, config.healthz), (Behavior::LimitedSwap, None));
        assert_eq!(config.image_maximum_gc_age.map(|age| age.as_secs()), Some(3600));
        assert_eq!(config.crash_loop_max.as_secs(), 20);
        let periods = config.shutdown_periods();
        assert_eq!(
            periods.iter().map(|(from, p)| (*from, p.as_secs())).collect::<Vec<_>>(),
            [(0, 60), (100, 5)]
        );
        assert_eq!(read("").unwrap().0.healthz, Some("127.0.0.1:10248".parse().unwrap()));
    }

    #[test]
    fn the_timeout_of_runtime_requests_can_be_set() {
        for (text, want) in [("0s", 120), ("15m", 900)] {
            let (config, warnings) = read(&format!("runtimeRequestTimeout: {text}")).unwrap();
            assert_eq!((config.runtime_request_timeout.as_secs(), warnings.len()), (want, 0));
        }
    }

    #[test]
    fn the_kubelet_is_killed_last_for_memory_unless_its_file_says_otherwise() {
        for (text, want) in [("", -999), ("oomScoreAdj: 0\n", 0), ("oomScoreAdj: -500\n", -500)] {
            let (config, warnings) = read(text).unwrap();
            assert_eq!((config.oom_score_adj, warnings.len()), (want, 0), "{text}");
        }
        let refusal = read("oomScoreAdj: -1001\n").err().map(|e| e.to_string());
        assert_eq!(refusal.as_deref(), Some("oomScoreAdj: -1001 must be between -1000 and 1000, inclusive"));
    }

    /// The configuration that kubeadm v1.36 writes, with zeros for the kubelet to default.
    #[test]
    fn zeros_and_defaults_need_no_warning() {
        let text = "cgroupDriver: systemd\ncpuManagerReconcilePeriod: 0s\nevictionPressureTransitionPeriod: 0s\n\
            fileCheckFrequency: 0s\nhealthzBindAddress: 127.0.0.1\nimageMaximumGCAge: 0s\nlogging:\n  flushFrequency: 0\n  \
            options:\n    json:\n      infoBufferSize: \"0\"\n  verbosity: 0\nmemorySwap: {}\nshutdownGracePeriod: 0s\n\
            cpuCFSQuota: true\nsyncFrequency: 1m0s\nstaticPodPath: \"\"\nnodeStatusReportFrequency: 0s\n";
        let (config, warnings) = read(text).unwrap();
        assert_eq!(warnings, Vec::<String>::new());
        assert_eq!((config.manifest_path, config.node_status_report_frequency.as_secs()), (None, 300));
    }

    #[test]
    fn unsupported_settings_cause_warnings() {
        let (config, warnings) =
            read("port: 10260\nmaxpods: 7\nregistryBurst: 5\nhairpinMode: none\nmaxPods: 8\n---\na: 1\n")
                .unwrap();
        assert_eq!((config.port, config.max_pods), (10260, 8));
        let no_effect = "this setting has no effect: this kubelet does not support it";
        assert_eq!(
            warnings,
            [
                "line 9: only the first document is read".to_owned(),
                format!("line 6: hairpinMode: {no_effect}"),
                "line 4: maxpods: unknown field".to_owned(),
                format!("line 5: registryBurst: {no_effect}"),
            ]
        );
    }

    #[test]
    fn too_few_log_files_and_relative_paths_cause_warnings() {
        let few = "containerLogMaxFiles: must be greater than 1, and is taken as 2";
        let relative = "a relative path starts at the working directory, not at this file's";
        for (text, want) in [
            ("containerLogMaxFiles: 0\n", few.to_owned()),
            ("containerLogMaxFiles: 1\n", few.to_owned()),
            ("staticPodPath: manifests\n", format!("staticPodPath: {relative}")),
            (
                "authentication: {x509: {clientCAFile: ca.crt}}\n",
                format!("authentication.x509.clientCAFile: {relative}"),
            ),
            ("containerLogMaxFiles: 2\nstaticPodPath: /manifests\nresolvConf: \"\"\n", String::new()),
        ] {
            assert_eq!(read(text).unwrap().1.concat(), want, "{text}");
        }
    }

    #[test]
    fn mistakes_name_line_and_setting() {
        for (text, why) in [
            (
                "evictionSoft: {memory.available: 1Gi}\n",
                "grace period must be specified for the soft eviction threshold memory.available",
            ),
            ("evictionHard: {memory: 1Gi}\n", "unsupported eviction signal memory"),
            ("maxPods: many\n", "line 3: maxPods: expected an integer that is not negative, found a string"),
            ("clusterDNS: 10.0.0.10\n", "line 3: clusterDNS: expected a list, found a string"),
            ("eventBurst: x\n", "line 3: eventBurst: expected a number"),
            ("imageMaximumGCAge: 1m\n", "imageMaximumGCAge 60s must be greater than imageMinimumGCAge 120s"),
            (
                "crashLoopBackOff: {maxContainerRestartPeriod: 6m}\n",
                "crashLoopBackOff.maxContainerRestartPeriod (got: 360s) must be set between 1s and 300s",
            ),
            (
                "shutdownGracePeriod: 5s\nshutdownGracePeriodByPodPriority: [{priority: 0}]\n",
                "Cannot specify both shutdownGracePeriodByPodPriority and shutdownGracePeriod at the same time",
            ),
            (
                "memorySwap: {swapBehavior: All}\n",
                r#"memorySwap.swapBehavior "All" must be one of: "", "LimitedSwap" or "NoSwap""#,
            ),
            (
                "enforceNodeAllocatable: [pod]\n",
                r#"option "pod" specified for enforceNodeAllocatable is unknown"#,
            ),
            (
                "authorization: {mode: RBAC}\n",
                "authorization.mode: \"RBAC\" is neither Webhook nor AlwaysAllow",
            ),
            ("imageMinimumGCAge: 5\n", "line 3: imageMinimumGCAge: expected a string, found an integer"),
            (
                "imageMinimumGCAge: 5 minutes\n",
                "line 3: imageMinimumGCAge: \"5 minutes\" is no duration such as 1m30s",
            ),
            ("tlsMinVersion: TLS9\n", "tlsMinVersion"),
            (
                "imagePullCredentialsVerificationPolicy: Maybe\n",
                "imagePullCredentialsVerificationPolicy: unknown policy \"Maybe\"",
            ),
            ("containerLogMaxSize: big\n", "containerLogMaxSize: \"big\" is no quantity such as 10Mi"),
        ] {
            assert_eq!(read(text).err().map(|e| e.to_string()).as_deref(), Some(why), "{text}");
        }
        let mut config = Config::new("n", "/d", "/r");
        assert!(apply(b"kind: Pod\n", &Map::new(), &mut config).is_err());
    }

    #[test]
    fn a_short_shutdown_leaves_ordinary_pods_most_of_it() {
        for (total, want) in [(10, [7, 3]), (5, [4, 1]), (30, [20, 10]), (120, [110, 10])] {
            let mut config = Config::new("n", "/d", "/r");
            let text = format!("kind: KubeletConfiguration\nshutdownGracePeriod: {total}s");
            super::apply(text.as_bytes(), &Map::new(), &mut config).unwrap();
            assert_eq!(
                config.shutdown_periods().iter().map(|(_, time)| time.as_secs()).collect::<Vec<_>>(),
                want
            );
        }
    }
}
