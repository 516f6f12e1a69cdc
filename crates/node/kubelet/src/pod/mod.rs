//! Pods: where they come from, and for each a worker that plans and executes operations and reports its status.

pub mod arrivals;
pub mod cdi;
pub mod container;
pub mod container_edits;
mod covered_volumes;
mod dependencies;
mod failures;
mod forgotten;
mod log;
pub mod network;
mod oci_runtime;
pub mod operations;
mod options;
mod own_files;
pub mod plan;
#[cfg(test)]
mod plan_tests;
mod post_start;
mod preemption;
mod probes;
pub mod resize;
pub mod resize_admission;
pub mod sandbox;
pub mod sources;
pub mod starts;
pub mod state;
#[cfg(test)]
mod state_tests;
pub mod status;
#[cfg(test)]
mod status_tests;
mod stops;
mod tmpfs;
pub mod user_namespace;
pub mod worker;

pub use self::dependencies::Dependencies;
