//! Ingress: routes external requests to Services by host and path.
//!
//! [`routes`] finds a request's backend in a table built from API objects (both pure); [`proxy`] forwards the request;
//! [`controller`] watches the API and replaces the table without closing connections; [`status`] writes the proxies'
//! addresses into the Ingresses.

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
/// Marks the per-node EndpointSlices that list the proxies.
const PROXY_LABEL: &str = "isopod.local/ingress-proxy";
/// The namespace of those slices.
const NAMESPACE: &str = "kube-system";
