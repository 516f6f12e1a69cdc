//! The API objects through which a machine joins the cluster as a node. Servers write them, and agents read them.
//!
//! A machine authenticates with a bootstrap token ([`node_token`]), reads the cluster's CA and settings
//! ([`cluster_info`]), and requests its certificates ([`node_certificate`]). [`identities`] has the users and groups
//! that it acts as, and [`rbac`] grants them their rights. The crate `node-approver` decides on the requests for
//! certificates.

#![forbid(unsafe_code)]

pub mod cluster_info;
pub mod identities;
pub mod node_certificate;
pub mod node_token;
pub mod rbac;
