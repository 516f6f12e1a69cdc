//! The settings of the horizontal pod autoscaler.

use std::time::Duration;

/// How autoscaling behaves; upstream's flags `--horizontal-pod-autoscaler-…`.
#[derive(Clone, Debug)]
pub struct AutoscalingSettings {
    pub sync_period: Duration,
    pub downscale_stabilization: Duration,
    pub tolerance: f64,
    pub cpu_initialization_period: Duration,
    pub initial_readiness_delay: Duration,
}

impl Default for AutoscalingSettings {
    fn default() -> AutoscalingSettings {
        AutoscalingSettings {
            sync_period: Duration::from_secs(15),
            downscale_stabilization: Duration::from_secs(300),
            tolerance: 0.1,
            cpu_initialization_period: Duration::from_secs(300),
            initial_readiness_delay: Duration::from_secs(30),
        }
    }
}
