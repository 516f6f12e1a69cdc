//! The objects whose rules may have changed since the last sync.

use std::collections::HashSet;

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::cluster_policy::ClusterKind;

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub enum Kind {
    /// A pod of this node.
    Pod,
    /// The watch of other nodes' pods has changes.
    OtherPods,
    Namespace,
    Policy,
    /// The CRD of a cluster-wide policy kind was added or removed.
    Definition(ClusterKind),
    ClusterPolicy(ClusterKind),
    Node,
    /// A node's addresses or pod ranges changed.
    Tunnels,
}

/// Objects that changed. Bounded by the number of objects.
#[derive(Default)]
pub struct Dirty {
    keys: Mutex<HashSet<(Kind, String)>>,
    wake: Notify,
}

impl Dirty {
    pub fn add(&self, kind: Kind, key: String) {
        self.keys.lock().insert((kind, key));
        self.wake.notify_one();
    }

    pub fn take(&self) -> HashSet<(Kind, String)> {
        std::mem::take(&mut *self.keys.lock())
    }

    /// Waits for the next [`Dirty::add`], or returns at once after one that nobody waited for.
    pub async fn added(&self) {
        self.wake.notified().await;
    }

    pub fn is_empty(&self) -> bool {
        self.keys.lock().is_empty()
    }
}
