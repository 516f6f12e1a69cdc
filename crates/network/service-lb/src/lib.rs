//! Assigns node addresses, or dedicated addresses from pools, to services of type LoadBalancer. On each node,
//! kube-proxy forwards traffic for such an address and port to the service.
//!
//! [`plan`] and [`pool`] decide (pure), and [`ports`] knows who has which port; [`controller`] watches and writes; on the nodes [`announce`] advertises the
//! pool addresses, and [`spread`] applies the [`rules`] (pure) that pass their connections to other nodes.
//! Which node answers for an address is decided by [`claim`] from a [`survey`] (both pure), in the thread of [`responder`].
//! [`other_controller`] tells which services MetalLB or the like provides for (pure).
//! [`Floating`] uses the same announcements for an address that the machine serves itself.
//!
//! # Invariants
//!
//! - The nodes agree without the API on which of them holds an address.
//! - Another controller's address is never replaced.

mod announce;
mod claim;
mod controller;
mod floating;
mod frames;
mod hand_over;
mod interfaces;
mod links;
mod message;
mod other_controller;
mod plan;
mod pool;
mod ports;
mod pulse;
mod responder;
mod rules;
mod spread;
mod survey;

pub use announce::{Config as AnnounceConfig, run as announce};
pub use controller::{release, run, run_with};
pub use floating::Floating;
pub use frames::Mac;
pub use plan::{Config, Mode};
pub use pool::{InvalidPool, Pool};
pub use ports::Protected;
pub use spread::cleanup;
