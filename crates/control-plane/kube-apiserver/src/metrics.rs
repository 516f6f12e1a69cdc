//! The server's own metrics, in Prometheus' text form and under upstream's names.

mod access;
pub mod requests;

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use ::metrics::FamilyWriter;
pub use ::metrics::{Families, Family, Process, Timer, hash};
pub use access::Access;
use requests::{LABELS, RequestLabels, Requests};

pub struct Metrics {
    pub families: Families,
    /// The metrics of `/metrics/slis`.
    pub health: Families,
    pub process: Process,
    pub requests: Requests,
    pub access: Access,
    /// In-flight requests: read-only, mutating.
    at_work: [AtomicI64; 2],
    connections: AtomicI64,
    terminated: Arc<Family>,
    deprecated: Arc<Family>,
    long: Arc<Family>,
}

impl Default for Metrics {
    fn default() -> Metrics {
        let families = Families::default();
        Metrics {
            access: Access::new(&families),
            terminated: families.counter(
                "apiserver_request_terminations_total",
                "[ALPHA] Requests that the server terminated to protect itself.",
                &["verb", "group", "version", "resource", "subresource", "scope", "component", "code"],
            ),
            deprecated: families.gauge(
                "apiserver_requested_deprecated_apis",
                "[STABLE] Deprecated APIs that were requested, and the release that removes them.",
                &["group", "version", "resource", "subresource", "removed_release"],
            ),
            long: families.gauge(
                "apiserver_longrunning_requests",
                "[STABLE] Active long-running requests, such as watches and logs.",
                LABELS,
            ),
            families,
            health: Families::default(),
            process: Process::default(),
            requests: Requests::default(),
            at_work: Default::default(),
            connections: AtomicI64::new(0),
        }
    }
}

/// Counts a request as in flight, or a connection as open, until dropped.
pub struct AtWork<'a>(&'a AtomicI64);

impl Drop for AtWork<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Metrics {
    pub fn at_work(&self, reads: bool) -> AtWork<'_> {
        let count = &self.at_work[usize::from(!reads)];
        count.fetch_add(1, Ordering::Relaxed);
        AtWork(count)
    }

    pub fn connected(&self) -> AtWork<'_> {
        self.connections.fetch_add(1, Ordering::Relaxed);
        AtWork(&self.connections)
    }

    pub fn answered(&self, request_labels: RequestLabels<'_>, answer: &requests::Answer) {
        self.requests.answered(request_labels, answer, self.families.records_native_histograms());
    }

    /// Adjusts the gauge of long-running requests.
    pub fn lasting(&self, request_labels: &RequestLabels<'_>, more: f64) {
        self.long.add(&request_labels.values(), more);
    }

    pub fn terminated(&self, request_labels: &RequestLabels<'_>, code: u16) {
        let code = code.to_string();
        let [verb, group, version, resource, subresource, scope, component] = request_labels.values();
        self.terminated.inc(&[verb, group, version, resource, subresource, scope, component, &code]);
    }

    pub fn deprecated(&self, request_labels: &RequestLabels<'_>) {
        let RequestLabels { group, version, resource, subresource, .. } = request_labels;
        self.deprecated.set(&[group, version, resource, subresource, ""], 1.0);
    }

    /// Deletes the series of the resources that `is_gone` accepts by group, version and name.
    pub fn forget_resources(&self, is_gone: &dyn Fn(&str, &str, &str) -> bool) {
        self.requests.forget(is_gone);
        self.deprecated.forget(|labels| is_gone(&labels[0], &labels[1], &labels[2]));
        self.terminated.forget(|labels| is_gone(&labels[1], &labels[2], &labels[3]));
        self.long.forget_if_zero(|labels| is_gone(&labels[1], &labels[2], &labels[3]));
    }

    /// Resets the metrics.
    pub fn reset(&self) {
        self.families.reset();
        self.requests.reset();
    }

    pub fn render(&self, out: &mut String) {
        self.families.render(out);
        self.requests.render(out, self.families.shows_native_histograms());
        self.process.render(out);
        client::RequestMetrics::of_process().render(out);
        let help = "[STABLE] In-flight requests, split into read-only and mutating.";
        let mut writer = FamilyWriter::new(out, "apiserver_current_inflight_requests", "gauge", help);
        for (kind, count) in ["readOnly", "mutating"].into_iter().zip(&self.at_work) {
            writer.sample(&[("request_kind", kind)], count.load(Ordering::Relaxed));
        }
    }

    pub fn connections(&self) -> u64 {
        self.connections.load(Ordering::Relaxed).try_into().unwrap_or_default()
    }

    pub fn render_connections(&self, out: &mut String, limit: usize) {
        FamilyWriter::new(out, "isopod_apiserver_connections", "gauge", "Open connections of clients.")
            .sample(&[], self.connections.load(Ordering::Relaxed));
        let help = "The most connections that the server accepts. Further clients wait.";
        FamilyWriter::new(out, "isopod_apiserver_connections_limit", "gauge", help).sample(&[], limit);
    }
}
