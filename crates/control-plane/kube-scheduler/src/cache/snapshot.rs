//! The cluster as one scheduling decision sees it. Kept up to date incrementally as pods and nodes change; what changed
//! is logged for a while, so that cached results are updated instead of recomputed.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::sync::Arc;

use apimachinery::object::Encoded;
use apimachinery::selector::LabelSelector;
use client::SelectorIndex;
use parking_lot::Mutex;

use crate::cache::inventory::Inventory;
use crate::cache::labels::PodLabels;
use crate::cache::node::Node;
use crate::cache::storage::Storage;
use crate::pod::Pod;
use crate::pod::affinity::NamespaceLabels;

/// Bounds of the change log's length; a cache that is further behind is rebuilt.
const CHANGES_MIN: usize = 1024;
const CHANGES_MAX: usize = 8192;
/// The domain of nodes that lack a topology's label.
pub const NOWHERE: u32 = u32::MAX;

/// What changed on the node of a slot.
#[derive(Clone, Debug)]
pub enum Change {
    /// What it offers.
    Node(usize),
    Pod {
        slot: usize,
        pod: Arc<Pod>,
        added: bool,
    },
}

impl Change {
    pub fn slot(&self) -> usize {
        match self {
            Change::Node(slot) | Change::Pod { slot, .. } => *slot,
        }
    }
}

/// Nodes by the value of one label.
#[derive(Debug, Default)]
pub struct Domains {
    /// By slot.
    pub of: Vec<u32>,
    pub count: usize,
}

#[derive(Debug, Default)]
pub struct Snapshot {
    pub nodes: Vec<Node>,
    /// Slots of nodes that are gone.
    free: Vec<usize>,
    known: usize,
    by_name: HashMap<String, usize>,
    /// Pod uid to slot.
    placed: HashMap<String, usize>,
    /// Pods on nodes with affinity or anti-affinity terms, which every decision must check. By uid, with their slot.
    pub with_terms: HashMap<String, (usize, Arc<Pod>)>,
    pub namespace_labels: NamespaceLabels,
    pub storage: Storage,
    pub devices: Inventory,
    /// How many pods on nodes use a claim, by its key; no entry is none.
    claim_users: HashMap<String, usize>,
    /// How many pods on nodes have each priority.
    priorities: BTreeMap<i32, usize>,
    /// Nominated pods, until they are placed, each with its node.
    nominated: Vec<(String, Arc<Pod>)>,
    /// UIDs of the victims that this scheduler has evicted. The informer may not show yet that they are terminating.
    pub(crate) evicted: HashSet<String>,
    /// Which nodes have an image, and how large it is there.
    pub images: HashMap<String, HashMap<usize, i64>>,
    /// What services select.
    services: SelectorIndex,
    pub(crate) pod_labels: PodLabels,
    /// What replica sets and the like select, by their UID.
    controllers: HashMap<String, LabelSelector>,
    changes: VecDeque<Change>,
    /// How many changes there were before the oldest in the log.
    forgotten: u64,
    /// Changed with nodes' labels and taints, and with their number.
    pub layout: u64,
    /// Changed with nodes' images.
    pub images_version: u64,
    domains: Mutex<(u64, HashMap<String, Arc<Domains>>)>,
}

impl Snapshot {
    pub fn node(&self, name: &str) -> Option<&Node> {
        self.by_name.get(name).map(|i| &self.nodes[*i])
    }

    /// How many nodes and pods on nodes are known.
    pub fn sizes(&self) -> (usize, usize) {
        (self.known, self.placed.len())
    }

    /// The pods meant to run on a node once there is room for them.
    pub fn nominated_to(&self, node: &str) -> impl Iterator<Item = &Arc<Pod>> {
        self.nominated.iter().filter(move |(name, _)| name == node).map(|(_, pod)| pod)
    }

    /// Names of the nodes that have nominated pods.
    pub fn nominated_nodes(&self) -> HashSet<&str> {
        self.nominated.iter().map(|(node, _)| node.as_str()).collect()
    }

    pub fn nomination(&self, uid: &str) -> Option<&str> {
        self.nominated.iter().find(|(_, pod)| pod.uid == uid).map(|(node, _)| node.as_str())
    }

    /// Nominates `pod` to `node`, or to none if that is empty.
    pub fn nominate(&mut self, pod: Arc<Pod>, node: &str) {
        self.nominated.retain(|(_, other)| other.uid != pod.uid);
        if !node.is_empty() {
            self.nominated.push((node.to_owned(), pod));
        }
    }

    /// The pod was placed or is gone.
    pub fn forget_nomination(&mut self, uid: &str) -> bool {
        let before = self.nominated.len();
        self.nominated.retain(|(_, other)| other.uid != uid);
        self.nominated.len() < before
    }

    pub fn claim_users(&self, key: &str) -> usize {
        self.claim_users.get(key).copied().unwrap_or(0)
    }

    /// Whether any pod on a node could be preempted by one of this priority.
    pub fn has_priority_below(&self, priority: i32) -> bool {
        self.priorities.range(..priority).next().is_some()
    }

    /// Counts the priority and the claims of a pod that is added to a node or removed.
    fn count_pod(&mut self, pod: &Pod, add: bool) {
        let pods = self.priorities.entry(pod.priority).or_default();
        *pods = if add { *pods + 1 } else { pods.saturating_sub(1) };
        if *pods == 0 {
            self.priorities.remove(&pod.priority);
        }
        for claim in &pod.claims {
            let key = apimachinery::object::object_key(&pod.namespace, &claim.name);
            let users = self.claim_users.entry(key.clone()).or_default();
            *users = if add { *users + 1 } else { users.saturating_sub(1) };
            if *users == 0 {
                self.claim_users.remove(&key);
            }
        }
    }

    pub fn known_nodes(&self) -> usize {
        self.known
    }

    /// How many changes there have been.
    pub fn version(&self) -> u64 {
        self.forgotten + self.changes.len() as u64
    }

    /// What changed since `version`, or `None` if that is too long ago.
    pub fn changes_since(&self, version: u64) -> Option<impl Iterator<Item = &Change>> {
        let skip = version.checked_sub(self.forgotten)?;
        Some(self.changes.range((skip as usize).min(self.changes.len())..))
    }

    fn changed(&mut self, change: Change) {
        // The log keeps old versions of pods alive, and rebuilding a cache is cheap in a small cluster.
        let limit = ((self.known + self.placed.len()) / 8).clamp(CHANGES_MIN, CHANGES_MAX);
        while self.changes.len() >= limit {
            self.changes.pop_front();
            self.forgotten += 1;
        }
        self.changes.push_back(change);
    }

    /// The nodes by the value of their label `key`.
    pub fn domains(&self, key: &str) -> Arc<Domains> {
        let mut known = self.domains.lock();
        if known.0 != self.layout {
            *known = (self.layout, HashMap::new());
        }
        if let Some(domains) = known.1.get(key) {
            return domains.clone();
        }
        let mut ids: HashMap<&str, u32> = HashMap::new();
        let of = self.nodes.iter().map(|node| match node.labels.get(key) {
            Some(value) if node.known => {
                let next = ids.len() as u32;
                *ids.entry(value).or_insert(next)
            }
            _ => NOWHERE,
        });
        let of = of.collect();
        let domains = Arc::new(Domains { of, count: ids.len() });
        known.1.insert(key.to_owned(), domains.clone());
        domains
    }

    fn slot(&mut self, name: &str) -> usize {
        if let Some(slot) = self.by_name.get(name) {
            return *slot;
        }
        let slot = self.free.pop().unwrap_or_else(|| {
            self.nodes.push(Node::default());
            self.nodes.len() - 1
        });
        self.nodes[slot] = Node { slot, name: name.to_owned(), ..Node::default() };
        self.by_name.insert(name.to_owned(), slot);
        // Caches that are indexed by slot have to grow.
        self.layout += 1;
        slot
    }

    /// Returns whether the change may make pods schedulable.
    pub fn set_node(&mut self, object: &Encoded) -> Result<bool, serde_json::Error> {
        let slot = self.slot(object.name());
        let was_known = self.nodes[slot].known;
        let change = self.nodes[slot].update(object)?;
        self.known += usize::from(!was_known);
        if let Some(before) = &change.images {
            self.count_images(slot, before);
        }
        if change.place {
            self.layout += 1;
        }
        if change.place || change.offer {
            self.changed(Change::Node(slot));
        }
        Ok(change.place || change.offer)
    }

    fn count_images(&mut self, slot: usize, before: &BTreeMap<String, i64>) {
        for name in before.keys() {
            if let Some(nodes) = self.images.get_mut(name) {
                nodes.remove(&slot);
                if nodes.is_empty() {
                    self.images.remove(name);
                }
            }
        }
        for (name, bytes) in &self.nodes[slot].images {
            self.images.entry(name.clone()).or_default().insert(slot, *bytes);
        }
        self.images_version += 1;
    }

    /// The node is gone; pods still assigned to it stay known until they go too.
    pub fn remove_node(&mut self, name: &str) {
        let Some(slot) = self.by_name.get(name).copied().filter(|slot| self.nodes[*slot].known) else {
            return;
        };
        let bare = Node { slot, name: name.to_owned(), ..Node::default() };
        let old = std::mem::replace(&mut self.nodes[slot], bare);
        for pod in old.pods {
            self.nodes[slot].add(pod);
        }
        self.known -= 1;
        self.layout += 1;
        if !old.images.is_empty() {
            self.count_images(slot, &old.images);
        }
        self.changed(Change::Node(slot));
        self.sweep(slot);
    }

    /// Frees the slot of a node that does not exist and holds nothing.
    fn sweep(&mut self, slot: usize) {
        let node = &self.nodes[slot];
        if !node.known && node.pods.is_empty() && self.by_name.remove(&node.name).is_some() {
            self.free.push(slot);
        }
    }

    /// Puts a pod on its node, replacing what was known of it.
    pub fn place(&mut self, pod: Arc<Pod>) {
        let pod = Pod::complete(pod);
        if let Some(slot) = self.placed.get(&pod.uid).copied()
            && self.nodes[slot].name == pod.node_name
            && let Some(known) = self.nodes[slot].pods.iter_mut().find(|p| p.uid == pod.uid)
            && known.weighs_as(&pod)
        {
            // The change log would keep the assumed copy of every pod that was just bound.
            if Arc::strong_count(known) > 1
                && let Some(logged) = self.changes.iter_mut().rev().find_map(|change| match change {
                    Change::Pod { pod, .. } if Arc::ptr_eq(pod, known) => Some(pod),
                    _ => None,
                })
            {
                *logged = pod.clone();
            }
            *known = pod;
            return;
        }
        self.displace(&pod.uid);
        let slot = self.slot(&pod.node_name);
        if pod.terms.is_some() {
            self.with_terms.insert(pod.uid.clone(), (slot, pod.clone()));
        }
        self.placed.insert(pod.uid.clone(), slot);
        self.count_pod(&pod, true);
        self.pod_labels.add(&pod, slot);
        self.changed(Change::Pod { slot, pod: pod.clone(), added: true });
        self.nodes[slot].add(pod);
    }

    pub fn placed(&self, uid: &str) -> Option<&Arc<Pod>> {
        let slot = *self.placed.get(uid)?;
        self.nodes[slot].pods.iter().find(|p| p.uid == uid)
    }

    pub fn displace(&mut self, uid: &str) -> bool {
        let Some(slot) = self.placed.remove(uid) else { return false };
        if let Some(pod) = self.nodes[slot].remove(uid) {
            self.with_terms.remove(uid);
            self.count_pod(&pod, false);
            self.pod_labels.remove(&pod, slot);
            self.changed(Change::Pod { slot, pod, added: false });
        }
        self.sweep(slot);
        true
    }

    /// `None` where the service is gone or selects nothing by itself.
    pub fn set_service(&mut self, namespace: &str, name: &str, selector: Option<LabelSelector>) {
        self.services.set(namespace, name, selector);
    }

    pub fn set_controller(&mut self, uid: &str, selector: Option<LabelSelector>) {
        match selector {
            Some(selector) => drop(self.controllers.insert(uid.to_owned(), selector)),
            None => drop(self.controllers.remove(uid)),
        }
    }

    /// The pods that a pod is one of, as its services and its controller have it; `None` if it stands alone.
    pub fn companions(&self, pod: &Pod) -> Option<LabelSelector> {
        let labels = pod.labels.iter().map(|(key, value)| (key.as_str(), value.as_str()));
        let services = self.services.matching(&pod.namespace, labels);
        let controller = pod.controller.as_deref().and_then(|uid| self.controllers.get(uid));
        let all = services.into_iter().map(|(_, selector)| selector).chain(controller);
        let selector = all.fold(LabelSelector::everything(), LabelSelector::and);
        (!selector.is_everything()).then_some(selector)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_assumed_copy_of_a_pod_is_freed_once_it_is_bound() {
        let pod = Pod { uid: "u".into(), node_name: "n".into(), ..Pod::default() };
        let (mut snapshot, assumed) = (Snapshot::default(), Arc::new(pod.clone()));
        snapshot.place(assumed.clone());
        snapshot.place(Arc::new(pod));
        assert_eq!((Arc::strong_count(&assumed), snapshot.version()), (1, 1));
    }
}
