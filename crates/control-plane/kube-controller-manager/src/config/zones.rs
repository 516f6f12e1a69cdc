//! The limits on evictions from unhealthy zones.

use pod_rules::zones::EvictionRates;

/// When a zone is unhealthy, and how fast its nodes are evicted from then.
#[derive(Clone, Debug, PartialEq, clap::Args)]
pub struct UnhealthyZones {
    /// Nodes per second from which pods are evicted in an unhealthy zone.
    #[arg(long, default_value_t = UnhealthyZones::default().secondary_node_eviction_rate, value_name = "RATE")]
    pub secondary_node_eviction_rate: f32,
    /// Share of a zone's nodes, and at least 3, that have to be not ready for the zone to be unhealthy.
    #[arg(long, default_value_t = UnhealthyZones::default().unhealthy_zone_threshold, value_name = "SHARE")]
    pub unhealthy_zone_threshold: f32,
    /// Pods are not evicted from an unhealthy zone that has no more nodes than this.
    #[arg(long, default_value_t = UnhealthyZones::default().large_cluster_size_threshold, value_name = "N")]
    pub large_cluster_size_threshold: i32,
}

impl Default for UnhealthyZones {
    fn default() -> UnhealthyZones {
        let EvictionRates {
            secondary_node_eviction_rate,
            unhealthy_zone_threshold,
            large_cluster_size_threshold,
            ..
        } = EvictionRates::default();
        UnhealthyZones {
            secondary_node_eviction_rate,
            unhealthy_zone_threshold,
            large_cluster_size_threshold,
        }
    }
}

impl super::Config {
    /// The settings that decide how fast pods are evicted from unready nodes.
    pub fn eviction_rates(&self) -> EvictionRates {
        EvictionRates {
            node_eviction_rate: self.node_eviction_rate,
            secondary_node_eviction_rate: self.unhealthy_zones.secondary_node_eviction_rate,
            unhealthy_zone_threshold: self.unhealthy_zones.unhealthy_zone_threshold,
            large_cluster_size_threshold: self.unhealthy_zones.large_cluster_size_threshold,
        }
    }
}
