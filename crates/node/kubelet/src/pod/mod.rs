//! One pod: its spec, its runtime state, the next operations, and its status.

pub mod admission;
pub mod cdi;
pub mod container;
pub mod container_edits;
pub mod env;
mod env_file;
pub mod lifecycle;
pub mod log_links;
pub mod network;
pub mod observed;
pub mod operations;
pub mod plan;
#[cfg(test)]
mod plan_tests;
mod preemption;
pub mod resize;
pub mod resize_admission;
pub mod resize_metrics;
pub mod sandbox;
pub mod security_context;
pub mod spec;
pub mod starts;
pub mod state;
#[cfg(test)]
mod state_tests;
pub mod status;
#[cfg(test)]
mod status_tests;
pub mod stopping;
pub mod sysctls;
pub mod user_namespace;
pub mod worker;
