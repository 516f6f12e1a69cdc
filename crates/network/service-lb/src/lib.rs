//! The built-in load balancer: assigns node addresses, or addresses from pools, to Services of type LoadBalancer. On
//! each node, kube-proxy forwards traffic for such an address and port to the Service.
//!
//! [`plan`] and [`allocation`] assign the addresses (pure) from each Service's [`request`], and [`ports`] knows which
//! Service has which port. [`controller`] watches and writes the Services. [`other_controller`] recognizes the Services
//! that MetalLB or a similar controller provides for (pure).
//!
//! On the nodes, [`announce`] advertises the pool addresses, and [`spread`] applies the [`rules`] (pure) that pass
//! connections to these addresses on to other nodes. [`claim`] decides which node answers for an address, from a
//! [`survey`] of the address' [`backends`] (all pure), in the thread of [`responder`]. [`Floating`] uses the same
//! announcements for an address that the machine serves itself.
//!
//! # Invariants
//!
//! - The nodes agree without the API on which of them holds an address.
//! - A new pool moves no service. A service leaves the nodes' addresses only for a pool address that it names.
//! - Another controller's address is never replaced.
//! - A service that does not get what it asks for has the reason in its [`conditions`].

mod allocation;
mod announce;
mod backends;
mod claim;
mod conditions;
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
mod request;
mod responder;
mod rules;
mod service;
mod spread;
mod survey;

pub use announce::{Config as AnnounceConfig, run as announce};
pub use controller::{release, run, run_with};
pub use floating::{Fitness, Floating, Holding, Occupant};
pub use frames::Mac;
pub use plan::{Config, Mode};
pub use pool::{InvalidPool, Pool};
pub use ports::Protected;
pub use spread::cleanup;
