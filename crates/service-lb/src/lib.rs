//! Assigns node addresses, or dedicated addresses from pools, to services of type LoadBalancer. On each node,
//! kube-proxy forwards traffic for such an address and port to the service.
//!
//! [`plan`] and [`pool`] decide (pure); [`controller`] watches and writes; on the nodes [`announce`] lets others find the
//! addresses of the pools.

mod announce;
mod controller;
mod neighbours;
mod plan;
mod pool;

pub use announce::{Config as AnnounceConfig, run as announce};
pub use controller::{release, run};
pub use plan::Config;
pub use pool::Pool;
