//! What runs as root, in a server or an agent, with credentials for the API. It reads nothing from the sites' clients.
//!
//! [`gate`] decides what the confined proxy sees. The other modules write statuses, certificates, the servers' names
//! and the record of hosts.

pub mod acme;
pub mod announcement;
pub mod balancers;
pub mod gate;
pub mod gateway_status;
pub mod host_recorder;
mod issuing;
pub mod name_publisher;
pub mod private_ca;
mod proxy_service;
pub mod restriction_keeper;
pub mod stale_reports;
pub mod status;

pub use issuing::wanted::DIRECTORY as ISSUER_ANNOTATION;
