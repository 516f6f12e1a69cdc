//! A pod's node requirements, as shared by scheduler, kubelet and controllers: resources, host ports, quality of
//! service, tolerations, node selectors, affinity and ResourceClaims. Also how fast pods may be taken
//! from unready nodes. Pure.
//!
//! `tests/rules.rs` has the table tests. The sum over containers and sidecars (`peak`) and what a container counts
//! during a resize (`during_resize`) are in `apimachinery::pod_resources`, because quotas and defaults use them
//! too.

#![forbid(unsafe_code)]

pub mod claims;
pub mod device_taints;
pub mod placement;
pub mod ports;
pub mod qos;
pub mod resources;
pub mod zones;

pub use ports::HostPort;
pub use qos::QosClass;
pub use resources::{Ask, Asks, Resources};
