//! Computes what a pod requires of a node: resources, host ports, quality of service, tolerations, node selectors,
//! affinity and ResourceClaims. The scheduler, the kubelet and the controllers share these rules. The crate also says
//! how fast pods may be evicted from unready nodes. It does no I/O.
//!
//! `tests/rules.rs` has the table tests. The sum of resources over containers and sidecars (`peak`) and the resources
//! that a container is charged during a resize (`Stage`) are in `apimachinery::pod_resources`, because quotas
//! and defaults use them too.

#![forbid(unsafe_code)]

mod asks;
pub mod claims;
pub mod device_taints;
pub mod placement;
pub mod ports;
pub mod qos;
pub mod resources;
pub mod zones;

pub use asks::{Ask, Asks, Reported, ResourceList};
pub use ports::HostPort;
pub use qos::QosClass;
pub use resources::Resources;
