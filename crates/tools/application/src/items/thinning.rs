//! Finds the pods of a long list that tell nothing new.

use std::collections::HashMap;

use super::Summary;

/// A list with up to this many objects is cheap enough to keep and decode whole.
pub const SMALL_LIST_MAX: usize = 2000;

/// The controllers whose pods are interchangeable.
const REPLICATORS: [&str; 4] = ["ReplicaSet", "ReplicationController", "DaemonSet", "Job"];

/// Leaves out settled pods that have a twin among the kept ones: a settled pod with the same controller, phase and
/// labels. Every selector that matches a pod then still matches a kept one.
pub struct Thinning {
    /// No pod is left out until this many are kept.
    start: usize,
    /// The position of the first kept pod with each controller, phase and labels.
    twins: HashMap<String, usize>,
    key: String,
}

impl Thinning {
    pub fn starting_at(start: usize) -> Thinning {
        Thinning { start, twins: HashMap::new(), key: String::new() }
    }

    /// The position of a settled pod's twin among the `kept` pods. Without a twin, the caller must keep the pod next.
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
