//! The built-in controller and proxy for Ingresses and the Gateway API: routes external requests to Services by host
//! and path, and obtains their certificates.
//!
//! `confined` is the proxy, which runs without privileges, and `privileged` has the parts that run as root. Neither
//! module imports the other. Both follow API objects through `watch`, and turn them into rules with `config`.
//!
//! # Rules
//!
//! `table` builds routes and certificates from API objects, and `routes` finds a request's rule (both pure). For the
//! Gateway API, `attach` computes rules and statuses (pure), and `balancers` gives each Gateway a Service with an
//! address of its own, by which the proxy identifies the Gateway.
//!
//! An Ingress' `annotations` become a rule's `access` and `options`, and the IngressClass' annotations become the
//! proxy's `settings`. `global` turns ingress-nginx's ConfigMap into annotations, `snippet` parses a part of nginx's
//! configuration language, and `steering` applies the snippets to a request.
//!
//! `claims` decides which namespace owns a host name, and `budget` limits what an object may cost. `certificates` picks
//! a host's certificate from the certificates of the host's namespace and the `cluster_certificates`.
//!
//! The Ingress of Isopod's `console` has a special rule, kept apart from all other rules, which leads to the API
//! servers.
//!
//! # Traffic
//!
//! `proxy` forwards a request to an endpoint, on the thread that `workers` chose for its connection. `spool` buffers
//! uploads until their length is known. `handshake` picks the connections that `streams` passes on unchanged, and
//! `datagrams` serves UDP. `external` decides which addresses the proxy may connect to for a host name that a user
//! wrote, and `limits` bounds what clients may use. `config/failures` holds each route's recent failures, and
//! `confined/failure_events` publishes them as events, which `why` reads.
//!
//! # As root
//!
//! `gate` decides which Secrets the proxy sees (pure). A new kind of reference needs a line in `gate/names.rs`.
//!
//! `status` and the issuers of certificates, `acme` and `private_ca`, run in the server. So does `host_recorder`, the
//! only writer of `claims/record`. From that record, proxies, Gateway statuses, issuers and `explain` learn which
//! namespace owns a host. `host_recorder` also reports to service-lb whether sites need ports 80 and 443.
//! `name_publisher` tells proxies and issuers the `server_names`, and `restriction_keeper` copies ingress-nginx's
//! ConfigMap.
//!
//! # Invariants
//!
//! - A rule whose access restriction cannot be enforced serves nothing.
//! - A change of the configuration never closes a connection.
//! - The keys of the cluster's wildcards and default certificate reach no other namespace.
//! - No tenant may have a trusted site under the name of a server. Every server publishes the servers' names in one
//!   ConfigMap, which proxies and issuers read. While that ConfigMap is missing, every host counts as a server's name.
//! - Only the console's own rule gets requests for the console's host, and no other namespace gets a certificate that
//!   covers that host.
//! - No site causes a write to DNS, and each DNS record of a challenge is stored before it is added.
//! - The work of a request's variables and snippets is limited by its `Allowance`.
//! - Only an administrator can add domains to the private CA, and nodes trust that CA only for the listed domains.

#![forbid(unsafe_code)]

mod config;
mod confined;
pub mod console;
pub mod explain;
mod privileged;
mod standalone;
#[cfg(test)]
mod tests;
mod watch;

pub use config::node::Config;
pub use config::overview::HttpsOverview;
pub use confined::controller::serve;
pub use privileged::ISSUER_ANNOTATION;
pub use privileged::acme;
pub use privileged::announcement::{announce, withdraw};
pub use privileged::gate::new_gate;
pub use privileged::host_recorder::record_hosts;
pub use privileged::name_publisher::publish_server_names;
pub use privileged::private_ca;
pub use privileged::restriction_keeper::keep_restrictions;
pub use privileged::stale_reports::clear_stale_reports;
pub use privileged::status::{run as run_status, run_with as run_status_with};
pub use standalone::run;

/// The name of the IngressClass and the GatewayClass that Isopod creates for this proxy. The proxy also serves any
/// other class that names [`CONTROLLER`].
pub const CLASS: &str = "isopod";
/// The controller name of this proxy, as in an IngressClass' `spec.controller`.
pub const CONTROLLER: &str = "isopod.local/ingress";
/// The key of the label that marks the EndpointSlices in which each node announces its running Ingress proxy.
const PROXY_LABEL: &str = "isopod.local/ingress-proxy";
/// The name of the Service that has the proxies as its endpoints, if the administrator creates it.
const PROXY_SERVICE: &str = "isopod-ingress";
/// The namespace of the EndpointSlices that list the proxies.
const NAMESPACE: &str = "kube-system";
/// The port at which the Ingress proxies serve HTTP. A Gateway without an address of its own must use it for its HTTP
/// listeners.
const HTTP_PORT: u16 = 80;
/// The port at which the Ingress proxies serve HTTPS. A Gateway without an address of its own must use it for its HTTPS
/// listeners.
const HTTPS_PORT: u16 = 443;
