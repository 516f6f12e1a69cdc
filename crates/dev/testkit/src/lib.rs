//! Support for tests, examples and benchmarks: images built from the distribution's packages, a fake API server, a
//! load generator.

#![forbid(unsafe_code)]
#![allow(clippy::unwrap_used, reason = "a tool of developers may panic")]

#[cfg(feature = "load")]
pub mod custom;
pub mod example_images;
#[cfg(feature = "load")]
pub mod fake_api;
#[cfg(feature = "load")]
pub mod large_cluster;
#[cfg(feature = "load")]
pub mod load;
#[cfg(feature = "load")]
pub mod netns;
pub mod packages;
#[cfg(feature = "load")]
pub mod pods;
#[cfg(feature = "load")]
pub mod requests;
#[cfg(feature = "load")]
pub mod schedule;
pub mod seeds;
#[cfg(feature = "load")]
pub mod workload;
