//! What pods get of the machine: cgroups, exclusive CPUs and memory, devices, and claims.

pub mod alignment;
pub mod cgroup;
pub mod devices;
pub mod dra;
mod managers;
pub mod pod_resources;
mod slices;
pub mod swap;

pub use self::managers::Managers;
