//! The node lifecycle controller's metrics.

use std::sync::Arc;
use std::time::Duration;

use metrics::{Families, Family};

use super::zones::Zones;

pub(super) struct Metrics {
    size: Arc<Family>,
    health: Arc<Family>,
    not_ready: Arc<Family>,
    evictions: Arc<Family>,
    sync_time: Arc<Family>,
}

impl Metrics {
    pub(super) fn new(families: &Families) -> Metrics {
        const ZONE: &[&str] = &["zone"];
        Metrics {
            size: families.gauge("node_collector_zone_size", "[ALPHA] Nodes of a zone.", ZONE),
            health: families.gauge(
                "node_collector_zone_health",
                "[ALPHA] The percentage of a zone's nodes that are ready.",
                ZONE,
            ),
            not_ready: families.gauge(
                "node_collector_unhealthy_nodes_in_zone",
                "[ALPHA] Nodes of a zone that are not ready.",
                ZONE,
            ),
            evictions: families.counter(
                "node_collector_evictions_total",
                "[STABLE] Nodes from which pods were evicted.",
                ZONE,
            ),
            sync_time: families.histogram(
                "node_collector_update_node_health_duration_seconds",
                "[ALPHA] How long the sync of a node took.",
                &[],
                &[0.001, 0.004, 0.016, 0.064, 0.256, 1.024, 4.096, 16.384],
            ),
        }
    }

    pub(super) fn show(&self, zones: &Zones) {
        for (name, zone) in zones.iter() {
            let all = zone.ready + zone.not_ready;
            self.size.set(&[name], all as f64);
            self.not_ready.set(&[name], zone.not_ready as f64);
            self.health.set(&[name], if all == 0 { 100.0 } else { (100 * zone.ready) as f64 / all as f64 });
            self.evictions.add(&[name], 0.0);
        }
    }

    pub(super) fn evicted(&self, zone: &str) {
        self.evictions.inc(&[zone]);
    }

    pub(super) fn synced(&self, time: Duration) {
        self.sync_time.took(&[], time);
    }
}
