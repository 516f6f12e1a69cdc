//! Turns API objects into rules, and decides what a rule means for a request. It calls no API and serves no socket.
//!
//! [`table`] builds the [`routes`] of Ingresses, whose [`annotations`] become a rule's [`access`] and [`options`].
//! [`gateway`] does the same for the Gateway API, and [`claims`] gives hosts to namespaces.

pub mod access;
pub mod affinity;
pub mod allowance;
pub mod annotations;
pub mod backend;
pub mod backend_tls;
pub mod budget;
pub mod buffering;
pub mod certificates;
pub mod claims;
pub mod client_certificates;
pub mod cluster_certificates;
pub mod console;
pub mod cors;
pub mod entry;
pub mod external;
pub mod external_auth;
pub mod failures;
pub mod gateway;
pub mod global;
pub mod headers;
pub mod meters;
pub mod node;
pub mod objects;
pub mod options;
pub mod overview;
pub mod passwords;
pub mod paths;
pub mod pattern;
pub mod ports;
pub mod private_names;
pub mod rates;
pub mod routes;
pub mod server_names;
pub mod settings;
pub mod snippet;
pub mod steering;
pub mod table;
pub mod template;
pub mod wildcard_domains;
