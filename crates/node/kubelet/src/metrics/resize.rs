//! Metrics of in-place resizes, under upstream's names.

use std::cmp::Ordering;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::ResourceRequirements;
use metrics::{Families, Family};

use crate::model::quantity;
use crate::model::resize_request::RESIZABLE;

const MILLISECOND_BOUNDS: &[f64] =
    &[10.0, 50.0, 100.0, 500.0, 1e3, 2e3, 5e3, 1e4, 2e4, 3e4, 6e4, 12e4, 3e5, 6e5];

pub struct ResizeMetrics {
    requested: Arc<Family>,
    durations: Arc<Family>,
    pending: Arc<Family>,
    in_progress: Arc<Family>,
    infeasible: Arc<Family>,
    deferred_accepted: Arc<Family>,
}

/// Counts a pod in a gauge until it is dropped.
pub struct GaugeGuard {
    gauge: Arc<Family>,
    labels: &'static [&'static str],
}

impl GaugeGuard {
    fn new(gauge: &Arc<Family>, labels: &'static [&'static str]) -> GaugeGuard {
        gauge.add(labels, 1.0);
        GaugeGuard { gauge: gauge.clone(), labels }
    }
}

impl Drop for GaugeGuard {
    fn drop(&mut self) {
        self.gauge.add(self.labels, -1.0);
    }
}

impl ResizeMetrics {
    pub fn new(families: &Families) -> ResizeMetrics {
        let metrics = ResizeMetrics {
            requested: families.counter(
                "kubelet_container_requested_resizes_total",
                "[ALPHA] Changes of containers' CPU and memory requests and limits.",
                &["resource", "requirement", "operation"],
            ),
            durations: families.histogram(
                "kubelet_pod_resize_duration_milliseconds",
                "[ALPHA] Milliseconds spent applying a resize to a running container and its pod's cgroup.",
                &["success"],
                MILLISECOND_BOUNDS,
            ),
            pending: families.gauge(
                "kubelet_pod_pending_resizes",
                "[ALPHA] Pods whose resize is deferred or infeasible.",
                &["reason"],
            ),
            in_progress: families.gauge(
                "kubelet_pod_in_progress_resizes",
                "[ALPHA] Pods whose resize is accepted but not yet applied.",
                &[],
            ),
            infeasible: families.counter(
                "kubelet_pod_infeasible_resizes_total",
                "[ALPHA] Resizes that this node can never accept, by cause.",
                &["reason_detail"],
            ),
            deferred_accepted: families.counter(
                "kubelet_pod_deferred_accepted_resizes_total",
                "[ALPHA] Deferred resizes that were accepted later, by what caused the retry.",
                &["retry_trigger"],
            ),
        };
        metrics.in_progress.set(&[], 0.0);
        metrics
    }

    /// Counts what a new spec changes for one container.
    pub fn requested(&self, old: &ResourceRequirements, new: &ResourceRequirements) {
        let lists = [("requests", &old.requests, &new.requests), ("limits", &old.limits, &new.limits)];
        for (requirement, old, new) in lists.into_iter().filter(|(_, old, new)| old != new) {
            for resource in RESIZABLE {
                let [old, new] =
                    [old, new].map(|list| quantity::milli_of(list.as_ref(), resource).unwrap_or(0));
                let operation = match new.cmp(&old) {
                    Ordering::Equal => continue,
                    _ if old == 0 => "add",
                    _ if new == 0 => "remove",
                    Ordering::Greater => "increase",
                    Ordering::Less => "decrease",
                };
                self.requested.inc(&[resource, requirement, operation]);
            }
        }
    }

    pub fn pending(&self, is_deferred: bool) -> GaugeGuard {
        GaugeGuard::new(&self.pending, if is_deferred { &["deferred"] } else { &["infeasible"] })
    }

    pub fn in_progress(&self) -> GaugeGuard {
        GaugeGuard::new(&self.in_progress, &[])
    }

    pub fn infeasible(&self, cause: &str) {
        self.infeasible.inc(&[cause]);
    }

    pub fn deferred_accepted(&self, trigger: &str) {
        self.deferred_accepted.inc(&[trigger]);
    }

    pub fn applied(&self, success: bool, took: Duration) {
        self.durations.observe(&[if success { "true" } else { "false" }], took.as_secs_f64() * 1e3);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn each_changed_request_and_limit_is_counted_by_its_direction() {
        let cpu = |amount: &str| json!({"requests": {"cpu": amount}});
        let memory = json!({"limits": {"memory": "1Gi"}});
        for (old, new, want) in [
            (cpu("1"), cpu("1000m"), vec![]),
            (cpu("1"), cpu("2"), vec![["cpu", "requests", "increase"]]),
            (cpu("1"), cpu("999m"), vec![["cpu", "requests", "decrease"]]),
            (cpu("1"), memory, vec![["cpu", "requests", "remove"], ["memory", "limits", "add"]]),
        ] {
            let families = Families::default();
            let metrics = ResizeMetrics::new(&families);
            let [old, new] = [old, new].map(|resources| apimachinery::object::typed(&resources).unwrap());
            metrics.requested(&old, &new);
            let mut text = String::new();
            families.render(&mut text);
            assert_eq!(text.matches("requested_resizes_total{").count(), want.len(), "{text}");
            assert!(want.iter().all(|labels| metrics.requested.get(labels) == 1.0), "{text}");
        }
    }
}
