//! A member's restrictions on its clients.

use std::path::PathBuf;

/// Connection and request restrictions other than certificate verification.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Access {
    /// The revocation list for client certificates.
    pub revoked: Option<PathBuf>,
    /// TLS 1.2 cipher suites; empty means all.
    pub cipher_suites: Vec<String>,
    /// The minimum and maximum TLS version, by etcd's names; empty means unbounded.
    pub versions: (String, String),
    /// Allowed CORS origins, and allowed host names for requests without TLS; empty or `*` allows any.
    pub origins: Vec<String>,
    pub hosts: Vec<String>,
}
