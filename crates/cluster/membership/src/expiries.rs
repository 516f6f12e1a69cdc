//! What will expire soon and cannot renew itself, as one server sees it. The list is made on demand, and never stored.

use std::sync::Arc;

use jiff::Timestamp;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// Where a server lists its own findings.
pub const PATH: &str = "/isopod/v1/expiries";

/// The cause for a kubeconfig.
pub const KUBECONFIG: &str = "kubeconfig-expiring";
/// The cause for a CA of the cluster.
pub const CA: &str = "ca-expiring";
/// The cause for a file that a flag names.
pub const FILE: &str = "certificate-file-expiring";

/// One thing that expires. Its texts are made of names, so that they may leave the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Expiry {
    /// One of this module's constants, unless the server is of a later release.
    pub cause: String,
    /// Unique within the cause. All servers give the same name to what they share.
    pub name: String,
    /// Begins a sentence, such as `The kubeconfig of ada`.
    pub subject: String,
    pub expires: Timestamp,
    /// Ends that sentence with what to do.
    pub remedy: String,
    /// Further advice, in whole sentences.
    pub details: String,
}

type Source = Arc<dyn Fn() -> Vec<Expiry> + Send + Sync>;

/// A server's list, which is empty until the server has said how to make it.
#[derive(Clone, Default)]
pub struct Expiries(Arc<Mutex<Option<Source>>>);

impl Expiries {
    /// Has `source` make the list from now on.
    pub fn set(&self, source: impl Fn() -> Vec<Expiry> + Send + Sync + 'static) {
        *self.0.lock() = Some(Arc::new(source));
    }

    pub fn list(&self) -> Vec<Expiry> {
        let source = self.0.lock().clone();
        source.map(|source| source()).unwrap_or_default()
    }
}
