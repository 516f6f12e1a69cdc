//! The versions of etcd that this store reports.

/// The etcd version whose API is implemented.
pub const VERSION: &str = "3.6.14";
/// The reported cluster version.
pub const CLUSTER_VERSION: &str = "3.6.0";
