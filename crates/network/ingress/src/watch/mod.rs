//! Follows API objects, for both the confined proxy and the privileged tasks.

pub mod challenges;
pub mod cluster_certificates;
pub mod gateways;
pub mod record;
pub mod referenced;
pub mod server_names;
