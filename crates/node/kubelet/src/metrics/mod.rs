//! The kubelet's metrics, under upstream's names.

mod certificates;
mod resize;

use std::sync::Arc;
use std::time::{Duration, Instant};

use ::metrics::{Families, Family};
use serde_json::Value;

pub use self::certificates::KubeletCertificate;
pub use self::resize::GaugeGuard;
use self::resize::ResizeMetrics;
use crate::model::spec::Kind;

const DEFAULT_BOUNDS: &[f64] = &[0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0];
const START_BOUNDS: &[f64] = &[
    0.5, 1.0, 2.0, 3.0, 4.0, 5.0, 6.0, 8.0, 10.0, 20.0, 30.0, 45.0, 60.0, 120.0, 180.0, 240.0, 300.0, 360.0,
    480.0, 600.0, 900.0, 1200.0, 1800.0, 2700.0, 3600.0,
];
const STORAGE_BOUNDS: &[f64] = &[0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 15.0, 25.0, 50.0, 120.0, 300.0, 600.0];
/// Each is two and a half times the one before it.
const RUNTIME_BOUNDS: &[f64] = &[
    0.005,
    0.0125,
    0.03125,
    0.078125,
    0.1953125,
    0.48828125,
    1.220703125,
    3.0517578125,
    7.62939453125,
    19.073486328125,
    47.6837158203125,
    119.20928955078125,
    298.0232238769531,
    745.0580596923828,
];

/// Calls to the container runtime.
#[derive(Clone)]
pub struct RuntimeCalls {
    total: Arc<Family>,
    errors: Arc<Family>,
    durations: Arc<Family>,
}

impl RuntimeCalls {
    fn new(families: &Families) -> RuntimeCalls {
        let labels: &[&str] = &["operation_type"];
        RuntimeCalls {
            total: families.counter(
                "kubelet_runtime_operations_total",
                "[ALPHA] Number of container runtime operations.",
                labels,
            ),
            errors: families.counter(
                "kubelet_runtime_operations_errors_total",
                "[ALPHA] Number of failed container runtime operations.",
                labels,
            ),
            durations: families.histogram(
                "kubelet_runtime_operations_duration_seconds",
                "[ALPHA] Duration of container runtime operations, in seconds.",
                labels,
                RUNTIME_BOUNDS,
            ),
        }
    }

    /// `method` is CRI's, as in `RunPodSandbox`.
    pub fn ended(&self, method: &str, took: Duration, failed: bool) {
        let name = operation(method);
        let labels: &[&str] = &[&name];
        self.total.inc(labels);
        self.durations.took(labels, took);
        if failed {
            self.errors.inc(labels);
        }
    }
}

/// Upstream's name for a method of CRI.
fn operation(method: &str) -> String {
    if method == "UpdateContainerResources" {
        return "update_container".into();
    }
    let mut name = String::with_capacity(method.len() + 4);
    for (i, c) in method.replace("PodSandbox", "Podsandbox").chars().enumerate() {
        if c.is_ascii_uppercase() && i > 0 {
            name.push('_');
        }
        name.push(c.to_ascii_lowercase());
    }
    name
}

/// Operations on pods' cgroups.
#[derive(Clone)]
pub struct CgroupCalls(Arc<Family>);

impl CgroupCalls {
    pub fn ended(&self, operation: &str, took: Duration) {
        self.0.took(&[operation], took);
    }
}

/// Calls to one CSI driver.
#[derive(Clone)]
pub struct CsiCalls {
    driver: Arc<str>,
    durations: Arc<Family>,
}

impl CsiCalls {
    pub fn record(&self, method: &str, error: Option<tonic::Code>, took: Duration) {
        // The label has Go's spelling of the codes.
        let code = match error {
            None => "OK".to_owned(),
            Some(tonic::Code::Cancelled) => "Canceled".to_owned(),
            Some(code) => format!("{code:?}"),
        };
        self.durations.took(&[&self.driver, method, &code, "false"], took);
    }
}

pub struct Metrics {
    pub families: Families,
    /// Probe metrics are served at a separate endpoint.
    pub probes: Families,
    pub runtime: RuntimeCalls,
    pub resizes: ResizeMetrics,
    started_pods: Arc<Family>,
    failed_pods: Arc<Family>,
    started_user_namespaces: Arc<Family>,
    failed_user_namespaces: Arc<Family>,
    started_containers: Arc<Family>,
    failed_containers: Arc<Family>,
    terminated_containers: Arc<Family>,
    pod_starts: Arc<Family>,
    worker: Arc<Family>,
    listings: Arc<Family>,
    storage: Arc<Family>,
    evictions: Arc<Family>,
    requests: Arc<Family>,
    request_durations: Arc<Family>,
    probed: Arc<Family>,
    probe_durations: Arc<Family>,
}

impl Default for Metrics {
    fn default() -> Metrics {
        let (f, probes) = (Families::default(), Families::default());
        let request: &[&str] = &["method", "path", "server_type", "long_running"];
        Metrics {
            runtime: RuntimeCalls::new(&f),
            resizes: ResizeMetrics::new(&f),
            started_pods: f.counter(
                "kubelet_started_pods_total",
                "[ALPHA] Number of attempts to start a pod sandbox.",
                &[],
            ),
            failed_pods: f.counter(
                "kubelet_started_pods_errors_total",
                "[ALPHA] Number of failed pod sandbox starts.",
                &[],
            ),
            started_user_namespaces: f.counter(
                "kubelet_started_user_namespaced_pods_total",
                "[ALPHA] Number of attempts to start a pod with a user namespace.",
                &[],
            ),
            failed_user_namespaces: f.counter(
                "kubelet_started_user_namespaced_pods_errors_total",
                "[ALPHA] Number of failed starts of pods with a user namespace.",
                &[],
            ),
            started_containers: f.counter(
                "kubelet_started_containers_total",
                "[ALPHA] Number of attempts to start a container.",
                &["container_type"],
            ),
            failed_containers: f.counter(
                "kubelet_started_containers_errors_total",
                "[ALPHA] Number of failed container starts, by waiting reason.",
                &["container_type", "code"],
            ),
            terminated_containers: f.counter(
                "kubelet_terminated_containers_total",
                "[ALPHA] Number of terminated containers.",
                &["container_type", "exit_code", "reason"],
            ),
            pod_starts: f.histogram(
                "kubelet_pod_start_duration_seconds",
                "[ALPHA] Seconds between the kubelet receiving a pod and its Running phase.",
                &[],
                START_BOUNDS,
            ),
            listings: f.histogram(
                "kubelet_pleg_relist_duration_seconds",
                "[ALPHA] Seconds to read one pod's containers from the runtime, after an event.",
                &[],
                DEFAULT_BOUNDS,
            ),
            worker: f.histogram(
                "kubelet_pod_worker_duration_seconds",
                "[ALPHA] Duration of pod worker syncs, in seconds.",
                &["operation_type"],
                DEFAULT_BOUNDS,
            ),
            storage: f.histogram(
                "storage_operation_duration_seconds",
                "[ALPHA] Duration of single attempts of volume operations, in seconds.",
                &["volume_plugin", "operation_name", "status", "migrated"],
                STORAGE_BOUNDS,
            ),
            evictions: f.counter(
                "kubelet_evictions",
                "[ALPHA] Number of evicted pods, by eviction signal.",
                &["eviction_signal"],
            ),
            requests: f.counter(
                "kubelet_http_requests_total",
                "[ALPHA] Number of HTTP requests to the kubelet.",
                request,
            ),
            request_durations: f.histogram(
                "kubelet_http_requests_duration_seconds",
                "[ALPHA] Duration of HTTP requests to the kubelet, in seconds.",
                request,
                DEFAULT_BOUNDS,
            ),
            probed: probes.counter(
                "prober_probe_total",
                "[BETA] Number of container probes, by type and result.",
                &["probe_type", "result", "container", "pod", "namespace", "pod_uid"],
            ),
            probe_durations: probes.histogram(
                "prober_probe_duration_seconds",
                "[ALPHA] Duration of container probes, in seconds.",
                &["probe_type", "container", "pod", "namespace"],
                DEFAULT_BOUNDS,
            ),
            families: f,
            probes,
        }
    }
}

fn container_type(kind: Kind) -> &'static str {
    match kind {
        Kind::Init => "init_container",
        Kind::Main => "container",
        Kind::Ephemeral => "ephemeral_container",
    }
}

/// Identifies the probed container.
pub struct Probed<'a> {
    pub kind: &'a str,
    pub container: &'a str,
    pub pod: &'a str,
    pub namespace: &'a str,
    pub uid: &'a str,
}

impl Metrics {
    pub fn pod_started(&self, worked: bool) {
        self.started_pods.inc(&[]);
        if !worked {
            self.failed_pods.inc(&[]);
        }
    }

    pub fn user_namespace_started(&self, worked: bool) {
        self.started_user_namespaces.inc(&[]);
        if !worked {
            self.failed_user_namespaces.inc(&[]);
        }
    }

    /// `failure` is the reason why a container waits.
    pub fn container_started(&self, kind: Kind, failure: Option<&str>) {
        self.started_containers.inc(&[container_type(kind)]);
        if let Some(reason) = failure {
            self.container_failed_to_start(kind, reason);
        }
    }

    /// Counts the failure of a start that [`Self::container_started`] has counted.
    pub fn container_failed_to_start(&self, kind: Kind, reason: &str) {
        self.failed_containers.inc(&[container_type(kind), reason]);
    }

    /// Updates the metrics for a change of pod status.
    pub fn status_changed(&self, old: &Value, new: &Value, seen_since: Instant) {
        for (kind, code, reason) in endings(old, new) {
            self.terminated_containers.inc(&[kind, &code.to_string(), &reason]);
        }
        if old["phase"] != "Running" && new["phase"] == "Running" {
            self.pod_starts.took(&[], seen_since.elapsed());
        }
    }

    pub fn listed_containers(&self, took: Duration) {
        self.listings.took(&[], took);
    }

    pub fn worked(&self, first: bool, took: Duration) {
        self.worker.took(&[if first { "create" } else { "sync" }], took);
    }

    pub fn volume_operation(&self, plugin: &str, operation: &str, took: Duration, worked: bool) {
        let status = if worked { "success" } else { "fail-unknown" };
        self.storage.took(&[plugin, operation, status, "false"], took);
    }

    /// Records how long a pod waited for a volume, including attachment and retries.
    pub fn volume_ready(&self, plugin: &str, waited: Duration) {
        let durations = self.families.histogram(
            "volume_operation_total_seconds",
            "[ALPHA] Duration of volume operations including retries, in seconds.",
            &["plugin_name", "operation_name"],
            STORAGE_BOUNDS,
        );
        durations.took(&[plugin, "overall_volume_mount"], waited);
    }

    pub fn csi_calls(&self, driver: &str) -> CsiCalls {
        let durations = self.families.histogram(
            "csi_operations_seconds",
            "[ALPHA] Duration of calls to CSI drivers, in seconds.",
            &["driver_name", "method_name", "grpc_status_code", "migrated"],
            STORAGE_BOUNDS,
        );
        CsiCalls { driver: driver.into(), durations }
    }

    pub fn cgroup_calls(&self) -> CgroupCalls {
        CgroupCalls(self.families.histogram(
            "kubelet_cgroup_manager_duration_seconds",
            "[ALPHA] Duration of operations on pods' cgroups, in seconds.",
            &["operation_type"],
            DEFAULT_BOUNDS,
        ))
    }

    pub fn evicted(&self, signal: &str) {
        self.evictions.inc(&[signal]);
    }

    pub fn requested(&self, method: &http::Method, path: &str, server: &str, took: Duration) {
        let labels = request_labels(method, path, server);
        self.requests.inc(&labels);
        self.request_durations.took(&labels, took);
    }

    pub fn probed(&self, of: &Probed<'_>, result: &str, took: Duration) {
        self.probed.inc(&[of.kind, result, of.container, of.pod, of.namespace, of.uid]);
        self.probe_durations.took(&[of.kind, of.container, of.pod, of.namespace], took);
    }

    /// Removes the probe metrics of a deleted pod.
    pub fn forget_pod(&self, uid: &str, namespace: &str, name: &str) {
        self.probed.forget(|labels| labels.get(5).is_some_and(|of| of == uid));
        self.probe_durations
            .forget(|labels| labels.get(2..) == Some(&[name.to_owned(), namespace.to_owned()]));
    }
}

/// Strangers choose method and path, so each label has a fixed set of values.
fn request_labels<'a>(method: &http::Method, path: &str, server: &'a str) -> [&'a str; 4] {
    let known = ["GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS"];
    let method = known.into_iter().find(|known| *known == method.as_str()).unwrap_or("other");
    let (path, long) = endpoint(path);
    [method, path, server, if long { "true" } else { "false" }]
}

/// The endpoint label of a request path, and whether such requests are long-running.
fn endpoint(path: &str) -> (&'static str, bool) {
    const KNOWN: &[(&str, bool)] = &[
        ("metrics/cadvisor", false),
        ("metrics/resource", false),
        ("metrics/probes", false),
        ("metrics", false),
        ("pods", false),
        ("runningpods", false),
        ("stats", false),
        ("healthz", false),
        ("configz", false),
        ("logs", false),
        ("checkpoint", false),
        ("statusz", false),
        ("flagz", false),
        ("containerLogs", false),
        ("exec", true),
        ("attach", true),
        ("portForward", true),
        ("run", false),
    ];
    let path = path.trim_start_matches('/');
    let begins =
        |known: &str| path.strip_prefix(known).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'));
    KNOWN.iter().copied().find(|(known, _)| begins(known)).unwrap_or(("", false))
}

const LISTS: [(&str, &str); 3] = [
    ("initContainerStatuses", "init_container"),
    ("containerStatuses", "container"),
    ("ephemeralContainerStatuses", "ephemeral_container"),
];

/// The containers that terminated between the pod statuses `old` and `new`: kind, exit code and reason.
fn endings(old: &Value, new: &Value) -> Vec<(&'static str, i64, String)> {
    let of = |status: &Value, list: &str| status[list].as_array().cloned().unwrap_or_default();
    let mut out = vec![];
    for (list, kind) in LISTS {
        let before = of(old, list);
        for status in of(new, list) {
            let end = &status["state"]["terminated"];
            let had_ended =
                before.iter().any(|b| b["name"] == status["name"] && !b["state"]["terminated"].is_null());
            if end.is_null() || had_ended {
                continue;
            }
            let reason = end["reason"].as_str().unwrap_or_default().to_owned();
            out.push((kind, end["exitCode"].as_i64().unwrap_or_default(), reason));
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn samples(families: &Families, family: &str) -> Vec<String> {
        let mut text = String::new();
        families.render(&mut text);
        text.lines().filter(|line| line.starts_with(family)).map(str::to_owned).collect()
    }

    #[test]
    fn each_termination_is_counted_once() {
        let running = json!({"containerStatuses": [{"name": "a", "state": {"running": {}}}]});
        let ended = json!({
            "containerStatuses": [{"name": "a", "state": {"terminated": {"exitCode": 139, "reason": "Error"}}}],
            "initContainerStatuses": [{"name": "i", "state": {"terminated": {"exitCode": 0, "reason": "Completed"}}}],
        });
        let (metrics, now) = (Metrics::default(), Instant::now());
        metrics.status_changed(&Value::Null, &running, now);
        assert!(samples(&metrics.families, "kubelet_terminated_containers_total").is_empty());
        metrics.status_changed(&running, &ended, now);
        metrics.status_changed(&ended, &ended, now);
        metrics.status_changed(&running, &ended, now);
        assert_eq!(
            samples(&metrics.families, "kubelet_terminated_containers_total"),
            [
                r#"kubelet_terminated_containers_total{container_type="container",exit_code="139",reason="Error"} 2"#,
                r#"kubelet_terminated_containers_total{container_type="init_container",exit_code="0",reason="Completed"} 2"#,
            ]
        );
    }

    #[test]
    fn failed_starts_are_among_all_starts() {
        let metrics = Metrics::default();
        for failure in [None, Some("RunContainerError")] {
            metrics.pod_started(failure.is_none());
            metrics.container_started(Kind::Main, failure);
        }
        assert_eq!([metrics.started_pods.get(&[]), metrics.failed_pods.get(&[])], [2.0, 1.0]);
        assert_eq!(metrics.started_containers.get(&["container"]), 2.0);
    }

    #[test]
    fn a_pod_start_is_counted_once() {
        let (metrics, now) = (Metrics::default(), Instant::now());
        let phase = |phase: &str| json!({ "phase": phase });
        for (old, new) in [("Pending", "Pending"), ("Pending", "Running"), ("Running", "Running")] {
            metrics.status_changed(&phase(old), &phase(new), now);
        }
        let count = samples(&metrics.families, "kubelet_pod_start_duration_seconds_count");
        assert_eq!(count, ["kubelet_pod_start_duration_seconds_count 1"]);
    }

    #[test]
    fn calls_of_the_runtime_have_upstreams_names() {
        for (method, name) in [
            ("Version", "version"),
            ("RunPodSandbox", "run_podsandbox"),
            ("ListPodSandbox", "list_podsandbox"),
            ("PodSandboxStatus", "podsandbox_status"),
            ("ListContainerStats", "list_container_stats"),
            ("ImageFsInfo", "image_fs_info"),
            ("UpdateContainerResources", "update_container"),
        ] {
            assert_eq!(operation(method), name);
        }
    }

    #[test]
    fn requests_are_counted_by_endpoint() {
        for (path, expected) in [
            ("/metrics", ("metrics", false)),
            ("/metrics/cadvisor", ("metrics/cadvisor", false)),
            ("/exec/default/pod/c", ("exec", true)),
            ("/containerLogs/default/pod/c", ("containerLogs", false)),
            ("/execute", ("", false)),
        ] {
            assert_eq!(endpoint(path), expected);
        }
    }

    #[test]
    fn probes_are_forgotten_with_their_pod() {
        let metrics = Metrics::default();
        for (pod, uid) in [("a", "1"), ("b", "2")] {
            let probed = Probed { kind: "Liveness", container: "c", pod, namespace: "n", uid };
            metrics.probed(&probed, "successful", Duration::from_millis(1));
        }
        metrics.forget_pod("1", "n", "a");
        let left = samples(&metrics.probes, "prober_probe_total");
        assert_eq!(left.len(), 1, "{left:?}");
        assert_eq!(samples(&metrics.probes, "prober_probe_duration_seconds_count").len(), 1);
    }

    #[tokio::test]
    async fn csi_calls_are_recorded_with_their_status_code() {
        let (metrics, dir) = (Metrics::default(), tempfile::tempdir().unwrap());
        let calls = metrics.csi_calls("d");
        for (error, code) in [(None, "OK"), (Some(tonic::Code::Cancelled), "Canceled")] {
            calls.record("/s/A", error, Duration::ZERO);
            assert_eq!(calls.durations.get(&["d", "/s/A", code, "false"]), 1.0);
        }
        let plugin = crate::plugins::grpc::Plugin::new(&dir.path().join("missing")).with_metrics(calls);
        assert!(plugin.call::<(), ()>("/s/B", ()).await.is_err());
        assert_eq!(samples(&metrics.families, "csi_operations_seconds_count").len(), 3);
    }

    /// CVE-2020-8551.
    #[test]
    fn requests_cannot_invent_series() {
        let labels = |method: &str, path| request_labels(&method.parse().unwrap(), path, "readonly");
        assert_eq!(labels("ONE", "/one"), labels("TWO", "/two"));
        assert_eq!(labels("GET", "/exec/a/b/c"), ["GET", "exec", "readonly", "true"]);
    }
}
