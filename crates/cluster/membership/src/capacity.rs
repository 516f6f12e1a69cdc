//! How much is left of what a server can run out of. It is measured on demand, and never stored.

use std::sync::Arc;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// Where a server shows its own capacity.
pub const PATH: &str = "/isopod/v1/capacity";

/// How much of something is in use. It has run out if `used` is not below `limit`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    pub used: u64,
    pub limit: u64,
}

/// What one server reports.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Capacity {
    /// The name of the server.
    pub server: String,
    /// The connections of its API server's clients.
    pub connections: Option<Usage>,
    /// The bytes of the disk with its embedded store, which has no quota. `None` if its kubelet reports that disk.
    pub store_disk: Option<Usage>,
    /// The bytes of an external etcd, and its quota.
    pub store_quota: Option<Usage>,
    /// Why `store_disk` or `store_quota` could not be measured.
    pub store_failure: Option<String>,
    /// The value of `--cluster-cidr`, which the nodes' pod ranges are taken from.
    pub cluster_cidrs: Vec<String>,
}

type Source = Arc<dyn Fn() -> Capacity + Send + Sync>;

/// Measures a server's capacity, once the server has said how.
#[derive(Clone, Default)]
pub struct Gauge(Arc<Mutex<Option<Source>>>);

impl Gauge {
    pub fn set(&self, source: impl Fn() -> Capacity + Send + Sync + 'static) {
        *self.0.lock() = Some(Arc::new(source));
    }

    pub fn read(&self) -> Capacity {
        let source = self.0.lock().clone();
        source.map(|source| source()).unwrap_or_default()
    }
}
