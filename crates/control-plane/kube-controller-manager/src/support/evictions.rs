//! Metrics of the taint eviction controllers.

use std::sync::Arc;
use std::time::Duration;

use metrics::{Bounds, Families, Family};

/// Upstream's, in seconds.
const DELAYS: Bounds = &[0.005, 0.025, 0.1, 0.5, 1.0, 2.5, 10.0, 30.0, 60.0, 120.0, 180.0, 240.0];

pub(crate) struct Evictions {
    deletions: Arc<Family>,
    delay: Arc<Family>,
}

impl Evictions {
    pub(crate) fn by_node_taints(families: &Families) -> Evictions {
        Evictions {
            deletions: families.counter(
                "taint_eviction_controller_pod_deletions_total",
                "[ALPHA] Pods evicted because of their node's taints.",
                &[],
            ),
            delay: families.histogram(
                "taint_eviction_controller_pod_deletion_duration_seconds",
                "[ALPHA] Delay between the due time of a node taint eviction and the pod's deletion.",
                &[],
                DELAYS,
            ),
        }
    }

    pub(crate) fn by_device_taints(families: &Families) -> Evictions {
        Evictions {
            deletions: families.counter(
                "device_taint_eviction_controller_pod_deletions_total",
                "[ALPHA] Pods evicted because of taints of their devices.",
                &[],
            ),
            delay: families.histogram(
                "device_taint_eviction_controller_pod_deletion_duration_seconds",
                "[ALPHA] Delay between the due time of a device taint eviction and the pod's deletion.",
                &[],
                DELAYS,
            ),
        }
    }

    /// Records a pod deletion and its delay after the eviction was due.
    pub(crate) fn deleted(&self, delay: Duration) {
        self.deletions.inc(&[]);
        self.delay.took(&[], delay);
    }
}
