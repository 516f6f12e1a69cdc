//! The metrics that the autoscaler controller exports.

use std::cmp::Ordering;
use std::sync::Arc;
use std::time::Duration;

use metrics::{Bounds, Families, Family};

const SECONDS: Bounds = &[
    0.001, 0.002, 0.004, 0.008, 0.016, 0.032, 0.064, 0.128, 0.256, 0.512, 1.024, 2.048, 4.096, 8.192, 16.384,
];

/// The `action` label for an actual or proposed scale change.
pub(super) fn action(desired: i32, current: i32) -> &'static str {
    match desired.cmp(&current) {
        Ordering::Less => "scale_down",
        Ordering::Equal => "none",
        Ordering::Greater => "scale_up",
    }
}

pub(super) struct Monitor {
    reconciliations: Arc<Family>,
    reconciliation_time: Arc<Family>,
    computations: Arc<Family>,
    computation_time: Arc<Family>,
    autoscalers: Arc<Family>,
    desired: Arc<Family>,
}

impl Monitor {
    pub(super) fn new(families: &Families) -> Monitor {
        const RECONCILIATION: &[&str] = &["action", "error"];
        const COMPUTATION: &[&str] = &["action", "error", "metric_type"];
        Monitor {
            reconciliations: families.counter(
                "horizontal_pod_autoscaler_controller_reconciliations_total",
                "[ALPHA] Reconciliations of autoscalers.",
                RECONCILIATION,
            ),
            reconciliation_time: families.histogram(
                "horizontal_pod_autoscaler_controller_reconciliation_duration_seconds",
                "[ALPHA] How long the reconciliation of an autoscaler took.",
                RECONCILIATION,
                SECONDS,
            ),
            computations: families.counter(
                "horizontal_pod_autoscaler_controller_metric_computation_total",
                "[ALPHA] Computations of the replicas that one metric calls for.",
                COMPUTATION,
            ),
            computation_time: families.histogram(
                "horizontal_pod_autoscaler_controller_metric_computation_duration_seconds",
                "[ALPHA] How long it took to compute the replicas that one metric calls for.",
                COMPUTATION,
                SECONDS,
            ),
            autoscalers: families.gauge(
                "horizontal_pod_autoscaler_controller_num_horizontal_pod_autoscalers",
                "[ALPHA] Autoscalers.",
                &[],
            ),
            desired: families.gauge(
                "horizontal_pod_autoscaler_controller_desired_replicas",
                "[ALPHA] Desired replica count of an autoscaler.",
                &["namespace", "hpa_name"],
            ),
        }
    }

    pub(super) fn reconciled(&self, action: &str, failed: bool, time: Duration) {
        let labels = [action, if failed { "internal" } else { "none" }];
        self.reconciliations.inc(&labels);
        self.reconciliation_time.took(&labels, time);
    }

    /// `error` is `none`, `spec` or `internal`.
    pub(super) fn computed(&self, action: &str, error: &str, metric: &str, time: Duration) {
        let labels = [action, error, metric];
        self.computations.inc(&labels);
        self.computation_time.took(&labels, time);
    }

    pub(super) fn added(&self) {
        self.autoscalers.add(&[], 1.0);
    }

    pub(super) fn removed(&self, namespace: &str, name: &str) {
        self.autoscalers.add(&[], -1.0);
        self.desired.forget(|labels| labels == [namespace, name]);
    }

    pub(super) fn wants(&self, namespace: &str, name: &str, replicas: i32) {
        self.desired.set(&[namespace, name], f64::from(replicas));
    }
}
