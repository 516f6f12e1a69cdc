//! The proxy's metrics, with upstream's names.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use ::metrics::{Families, Family, Process};
use client::RequestMetrics;
use component::plain::{Answer, Handler};
use ip_family::IpFamily;

const BOUNDS: &[f64] = &[
    0.001, 0.002, 0.004, 0.008, 0.016, 0.032, 0.064, 0.128, 0.256, 0.512, 1.024, 2.048, 4.096, 8.192, 16.384,
];
/// The API's times are whole seconds.
const PROGRAMMING_BOUNDS: &[f64] =
    &[0.25, 0.5, 1.0, 2.0, 3.0, 4.0, 5.0, 7.0, 10.0, 15.0, 20.0, 30.0, 45.0, 60.0, 90.0, 120.0, 180.0, 300.0];

pub struct Metrics {
    pub families: Families,
    sync: Arc<Family>,
    full_sync: Arc<Family>,
    partial_sync: Arc<Family>,
    programming: Arc<Family>,
    last_sync: Arc<Family>,
    pub sync_failures: Arc<AtomicU64>,
    pub cleanup_failures: Arc<AtomicU64>,
    pub service_changes: Arc<AtomicU64>,
    pub endpoint_changes: Arc<AtomicU64>,
    without_local_endpoints: Arc<Family>,
}

impl Default for Metrics {
    fn default() -> Metrics {
        let f = Families::default();
        let timer = |name, help| f.histogram(name, help, &["ip_family"], BOUNDS);
        let counter = |name, help| f.counter(name, help, &[]).cell(&[]);
        Metrics {
            sync: timer(
                "kubeproxy_sync_proxy_rules_duration_seconds",
                "[ALPHA] How long it took to bring rules up to date.",
            ),
            full_sync: timer(
                "kubeproxy_sync_full_proxy_rules_duration_seconds",
                "[ALPHA] How long it took to write all rules.",
            ),
            partial_sync: timer(
                "kubeproxy_sync_partial_proxy_rules_duration_seconds",
                "[ALPHA] How long it took to write the rules that had changed.",
            ),
            programming: f.histogram(
                "kubeproxy_network_programming_duration_seconds",
                "[ALPHA] Seconds from a pod's readiness until the rules lead to it.",
                &["ip_family"],
                PROGRAMMING_BOUNDS,
            ),
            last_sync: f.gauge(
                "kubeproxy_sync_proxy_rules_last_timestamp_seconds",
                "[ALPHA] When rules were last brought up to date.",
                &[],
            ),
            service_changes: counter(
                "kubeproxy_sync_proxy_rules_service_changes_total",
                "[ALPHA] Changes of services.",
            ),
            endpoint_changes: counter(
                "kubeproxy_sync_proxy_rules_endpoint_changes_total",
                "[ALPHA] Changes of endpoint slices.",
            ),
            sync_failures: counter(
                "kubeproxy_sync_proxy_rules_nftables_sync_failures_total",
                "[ALPHA] Rules that the kernel refused.",
            ),
            cleanup_failures: counter(
                "kubeproxy_sync_proxy_rules_nftables_cleanup_failures_total",
                "[ALPHA] Outdated rules that the kernel did not delete.",
            ),
            without_local_endpoints: f.gauge(
                "kubeproxy_sync_proxy_rules_no_local_endpoints_total",
                "[ALPHA] Services with a Local traffic policy and no endpoint on this node.",
                &["traffic_policy"],
            ),
            families: f,
        }
    }
}

impl Metrics {
    pub fn synced(&self, family: IpFamily, took: Duration, full: bool) {
        self.sync.took(&[family.name()], took);
        if full { &self.full_sync } else { &self.partial_sync }.took(&[family.name()], took);
        self.last_sync.set_to_now(&[]);
    }

    pub fn programmed(&self, family: IpFamily, took: Duration) {
        self.programming.took(&[family.name()], took);
    }

    pub fn set_without_local_endpoints(&self, internal: u64, external: u64) {
        self.without_local_endpoints.set(&["internal"], internal as f64);
        self.without_local_endpoints.set(&["external"], external as f64);
    }

    pub fn handler(self: &Arc<Metrics>, requests: Arc<RequestMetrics>) -> Handler {
        let metrics = self.clone();
        Arc::new(move |path| match path {
            "/metrics" => {
                let mut out = String::with_capacity(8192);
                metrics.families.render(&mut out);
                requests.render(&mut out);
                Process::default().render(&mut out);
                Answer::metrics(out)
            }
            "/proxyMode" => Answer::text(200, "nftables"),
            "/healthz" => Answer::text(200, "ok"),
            _ => Answer::text(404, "404 page not found\n"),
        })
    }
}
