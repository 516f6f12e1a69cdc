//! What pods get of the machine: cgroups, exclusive CPUs and memory, devices, and claims.

pub mod alignment;
pub mod cgroup;
pub(crate) mod cgroup_stats;
pub(crate) mod container_groups;
pub mod devices;
pub mod dra;
mod managers;
pub mod memory_limits;
pub mod memory_qos;
pub(crate) mod oom_score;
pub mod pod_resources;
mod slices;
pub mod swap;

pub use self::managers::Managers;
