//! How the prober's result reaches the components.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use ip_family::IpFamily;
use tokio::sync::watch;

/// The names of the silent nodes, and an entry such as `NODE/IPv6` for each pod range that is lost. No node's name has
/// a slash, so a reader that looks only for names is not misled.
pub type Names = Arc<BTreeSet<String>>;

/// Whether traffic in the IP family of `address` should avoid `node`.
pub fn is_avoided(silent: &BTreeSet<String>, node: &str, address: IpAddr) -> bool {
    !silent.is_empty()
        && (silent.contains(node) || silent.contains(&range_entry(node, IpFamily::of(address))))
}

/// The entries of [`Names`] that stand for whole nodes.
pub fn whole_nodes(names: &BTreeSet<String>) -> BTreeSet<String> {
    names.iter().filter(|name| !name.contains('/')).cloned().collect()
}

/// The entry in [`Names`] for a node's pod range of one family.
pub fn range_entry(node: &str, family: IpFamily) -> String {
    format!("{node}/{family}")
}

/// What is wrong with the pod network, in words for the user, by node.
pub type Diagnoses = BTreeMap<String, Vec<String>>;

/// Where a node's prober publishes its results. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct Verdicts {
    silent: watch::Sender<Names>,
    pub(crate) diagnoses: watch::Sender<Diagnoses>,
    pub(crate) returning: watch::Sender<BTreeSet<String>>,
}

impl Verdicts {
    pub fn subscribe(&self) -> SilentNodes {
        SilentNodes(self.silent.subscribe())
    }

    pub(crate) fn publish(&self, silent: Names) {
        self.silent.send_replace(silent);
    }
}

/// The nodes that have stopped answering this node's probes. A node that is cut off finds all others silent.
///
/// The default never contains a node.
#[derive(Clone, Debug)]
pub struct SilentNodes(watch::Receiver<Names>);

impl SilentNodes {
    /// A set that the caller controls.
    pub fn channel() -> (watch::Sender<Names>, SilentNodes) {
        let (sender, receiver) = watch::channel(Names::default());
        (sender, SilentNodes(receiver))
    }

    pub fn current(&self) -> Names {
        self.0.borrow().clone()
    }

    pub fn contains(&self, node: &str) -> bool {
        self.0.borrow().contains(node)
    }

    /// Waits until the set may have changed, and returns it. Safe to cancel. Never returns if nothing probes.
    pub async fn changed(&mut self) -> Names {
        if self.0.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
        self.0.borrow_and_update().clone()
    }
}

impl Default for SilentNodes {
    fn default() -> SilentNodes {
        SilentNodes::channel().1
    }
}

impl From<watch::Receiver<Names>> for SilentNodes {
    fn from(receiver: watch::Receiver<Names>) -> SilentNodes {
        SilentNodes(receiver)
    }
}

impl From<SilentNodes> for watch::Receiver<Names> {
    fn from(silent: SilentNodes) -> watch::Receiver<Names> {
        silent.0
    }
}
