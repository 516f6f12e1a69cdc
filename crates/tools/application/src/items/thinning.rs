//! Finds the redundant pods in a long list: healthy replicas that are like a pod that was already kept.

use std::collections::HashMap;

use super::Summary;

/// The most objects that a list may have to be cheap enough to keep and decode whole.
pub const SMALL_LIST_MAX: usize = 2000;

/// The kinds of controllers whose pods are interchangeable.
const REPLICATORS: [&str; 4] = ["ReplicaSet", "ReplicationController", "DaemonSet", "Job"];

/// Decides which pods of a long list need not be decoded. Once enough pods are kept, a settled (healthy or completed)
/// pod of a ReplicaSet, ReplicationController, DaemonSet or Job is left out if it has a _twin_: a kept, settled pod
/// with the same controller, phase and labels. Every selector that matches a pod then still matches a kept pod.
pub struct Thinning {
    /// How many pods are kept before any pod is left out.
    start: usize,
    /// For each combination of namespace, controller, phase and labels, the index of its first pod among the kept pods.
    twins: HashMap<String, usize>,
    /// A buffer in which the keys of `twins` are built, to save an allocation for each pod.
    key: String,
}

impl Thinning {
    pub fn starting_at(start: usize) -> Thinning {
        Thinning { start, twins: HashMap::new(), key: String::new() }
    }

    /// Returns the index of a kept pod that can stand for this healthy or completed pod, because it has the same
    /// controller, phase and labels. `kept` is the number of pods kept so far. `None` if there is no such pod, if the
    /// controller's pods are not interchangeable (as a StatefulSet's), or while fewer than `start` pods are kept. On
    /// `None`, the caller must keep this pod, at the index `kept`.
    pub fn twin_of(&mut self, pod: &Summary<'_>, kept: usize) -> Option<usize> {
        let controller = pod.controller().filter(|owner| REPLICATORS.contains(&&*owner.kind))?;
        self.key.clear();
        self.key.extend([&*pod.metadata.namespace, "/", &controller.uid, &pod.status.phase, pod.labels()]);

        match self.twins.get(&self.key) {
            Some(twin) => (kept >= self.start).then_some(*twin),
            None => {
                self.twins.insert(self.key.clone(), kept);
                None
            }
        }
    }
}
