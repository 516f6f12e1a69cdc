//! Ingress: routes external requests to Services by host and path.
//!
//! `confined` is the proxy, and `privileged` what runs as root. Neither imports the other. Both follow API objects
//! through `watch`, and turn them into rules with `config`.
//!
//! # Rules
//!
//! `table` builds routes and certificates from API objects, and `routes` finds a request's rule (both pure). For
//! the Gateway API, `attach` computes rules and statuses (pure), and `balancers` gives each Gateway a Service with
//! an address of its own, by which the proxy identifies it. An Ingress' `annotations` become a rule's `access` and
//! `options`, and those of the IngressClass the `settings`. `global` turns ingress-nginx's ConfigMap into
//! annotations, `snippet` reads a part of nginx's language, and `steering` follows it for a request.
//! `claims` gives hosts to namespaces, and `budget`
//! bounds objects. `certificates` picks a host's certificate among its namespace's and the `cluster_certificates`.
//!
//! The Ingress of Isopod's `console` has one rule apart from all others, which leads to the API servers.
//!
//! # Traffic
//!
//! `proxy` forwards a request to an endpoint, on the thread that `workers` chose for its connection. `spool` holds
//! uploads until their length is known. `handshake` picks the connections that `streams` passes on whole, and
//! `datagrams` serves UDP. `external` judges where a user's host name may lead, and `limits` bounds clients.
//! `config/failures` holds each route's recent failures, and `confined/failure_events` publishes them as events,
//! which `why` reads.
//!
//! # As root
//!
//! `gate` decides which Secrets the proxy sees (pure). A new kind of reference needs a line in `gate/names.rs`.
//!
//! `status` and the issuers of certificates, `acme` and `private_ca`, run in the server. So does `host_recorder`,
//! the one writer of `claims/record`, from which proxies, Gateway statuses, issuers and `explain` learn who owns a
//! host. It also reports to service-lb whether sites need ports 80 and 443. `name_publisher` tells proxies and
//! issuers the `server_names`.
//!
//! # Invariants
//!
//! - A rule whose access restriction cannot be enforced serves nothing.
//! - A change of the configuration never closes a connection.
//! - The keys of the cluster's wildcards and default certificate reach no other namespace.
//! - No tenant may have a trusted site under the name of a server. Every server publishes those names in one ConfigMap,
//!   which proxies and issuers read. While it is missing, every host counts as a server's name.
//! - No other rule or route gets a request for the console's host, and no other namespace a certificate that covers it.
//! - No site causes a write to DNS, and each DNS record of a challenge is stored before it is added.
//! - The work of a request's variables and snippets is limited by its `Allowance`.
//! - Only an administrator widens what the private CA issues for, and nodes trust that CA only for the listed domains.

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
pub use privileged::stale_reports::clear_stale_reports;
pub use privileged::status::{run as run_status, run_with as run_status_with};
pub use standalone::run;

/// The class of Ingresses served here, and the name of its controller.
pub const CLASS: &str = "isopod";
pub const CONTROLLER: &str = "isopod.local/ingress";
/// Marks the per-node EndpointSlices that list the proxies.
const PROXY_LABEL: &str = "isopod.local/ingress-proxy";
/// The Service that has the proxies as its endpoints, if the administrator creates it.
const PROXY_SERVICE: &str = "isopod-ingress";
/// The namespace of those slices.
const NAMESPACE: &str = "kube-system";
/// The proxies' ports, which listeners must use.
const HTTP_PORT: u16 = 80;
const HTTPS_PORT: u16 = 443;
