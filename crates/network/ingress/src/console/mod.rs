//! The Ingress at which Isopod's console is published.

pub use crate::config::console::{INGRESS, NAMESPACE, PROTOCOL, host};
