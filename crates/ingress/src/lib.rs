//! Ingress: requests from outside reach services by host and path.
//!
//! [`routes`] is where a request goes, as a table made from the API's objects (both pure); [`proxy`] takes requests
//! there; [`controller`] watches and replaces the table under running connections; [`status`] writes where the
//! proxies are reached into the Ingresses.

mod certificates;
mod controller;
mod gateway;
mod header_timer;
mod pool;
mod proxy;
mod routes;
mod server;
mod status;
mod table;
#[cfg(test)]
mod tests;
mod workers;

pub use controller::{Config, run};
pub use status::{run as run_status, run_with as run_status_with};

/// The class of Ingresses served here, and the name of its controller.
pub const CLASS: &str = "isopod";
pub const CONTROLLER: &str = "isopod.local/ingress";
/// Marks the endpoint slices, one a node, that name the proxies.
const PROXY_LABEL: &str = "isopod.local/ingress-proxy";
/// Where those slices are.
const NAMESPACE: &str = "kube-system";
