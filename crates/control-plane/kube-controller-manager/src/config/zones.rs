//! The limits on evictions from unhealthy zones.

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
        UnhealthyZones {
            secondary_node_eviction_rate: 0.01,
            unhealthy_zone_threshold: 0.55,
            large_cluster_size_threshold: 50,
        }
    }
}
