//! The truth: the objects in the store, without lag.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use tokio::time::Instant;

use crate::object::{Object, Owner, text};

#[derive(Default)]
pub struct State {
    /// By kind and key in the store. `kinds` has the kind of each key.
    objects: BTreeMap<String, BTreeMap<Bytes, Arc<Object>>>,
    kinds: BTreeMap<Bytes, String>,
    by_uid: BTreeMap<String, Arc<Object>>,
    /// When each actor last got an error for the creation or deletion of a pod that may have taken effect.
    pub misled: BTreeMap<String, Instant>,
    /// The store's revision.
    pub revision: u64,
    /// How many entries the operator has seen of each ledger, by UID.
    pub operator_cache: BTreeMap<String, usize>,
}

/// One write.
pub struct Change<'a> {
    pub actor: &'a str,
    pub old: Option<&'a Object>,
    pub new: Option<&'a Object>,
    /// The new object, or the last state of one that is gone.
    pub object: &'a Object,
}

impl Change<'_> {
    pub fn begins_deletion(&self) -> bool {
        self.old.is_some_and(|old| !old.is_deleting()) && self.new.is_none_or(Object::is_deleting)
    }

    /// Whether something was true of the object, and is no more.
    pub fn ends(&self, is: impl Fn(&Object) -> bool) -> bool {
        self.old.is_some_and(&is) && !self.new.is_some_and(&is)
    }
}

impl State {
    /// Returns what was there.
    pub fn set(&mut self, key: &Bytes, new: Option<Arc<Object>>) -> Option<Arc<Object>> {
        let old = self.kinds.remove(key).and_then(|kind| self.objects.get_mut(&kind)?.remove(key));
        if let Some(old) = &old {
            self.by_uid.remove(old.uid());
        }
        if let Some(new) = new {
            self.kinds.insert(key.clone(), new.kind.clone());
            self.by_uid.insert(new.uid().to_owned(), new.clone());
            self.objects.entry(new.kind.clone()).or_default().insert(key.clone(), new);
        }
        old
    }

    pub fn everything(&self) -> impl Iterator<Item = &Arc<Object>> {
        self.objects.values().flat_map(BTreeMap::values)
    }

    pub fn all<'a>(&'a self, kind: &str) -> impl Iterator<Item = &'a Arc<Object>> + use<'a> {
        self.objects.get(kind).into_iter().flat_map(BTreeMap::values)
    }

    /// The simulation uses no name in two namespaces.
    pub fn named(&self, kind: &str, name: &str) -> Option<&Arc<Object>> {
        self.all(kind).find(|object| object.name() == name)
    }

    pub fn by_uid(&self, uid: &str) -> Option<&Arc<Object>> {
        self.by_uid.get(uid)
    }

    /// A reference reaches no other namespace.
    pub fn owner(&self, dependent: &Object, reference: &Owner) -> Option<&Arc<Object>> {
        let scopes = ["", dependent.metadata.namespace.as_str()];
        self.by_uid(&reference.uid).filter(|owner| scopes.contains(&owner.metadata.namespace.as_str()))
    }

    pub fn controlled_by(&self, kind: &str, owner: &Object) -> Vec<&Arc<Object>> {
        self.all(kind).filter(|object| object.is_controlled_by(owner.uid())).collect()
    }

    /// The last in the chain of an object's controllers: the Deployment of a pod, for instance.
    pub fn workload_of<'a>(&'a self, object: &'a Object) -> &'a Object {
        let controller = object.controller().and_then(|owner| self.by_uid(&owner.uid));
        controller.map_or(object, |controller| self.workload_of(controller))
    }

    pub fn pods_of(&self, workload: &Object) -> Vec<&Arc<Object>> {
        self.all("Pod").filter(|pod| self.workload_of(pod).uid() == workload.uid()).collect()
    }

    /// Services and budgets select pods by the label `app`, and have its value as their name.
    pub fn selected_by(&self, selecting: &Object) -> Vec<&Arc<Object>> {
        self.all("Pod").filter(|pod| pod.label("app") == selecting.name()).collect()
    }

    pub fn free_cpus(&self, node: &Object) -> i64 {
        let pods = self.all("Pod").filter(|pod| pod.node() == node.name() && !pod.has_ended());
        let allocatable: i64 = text(&node.status["allocatable"]["cpu"]).parse().unwrap_or(0);
        allocatable - pods.map(|pod| pod.cpus()).sum::<i64>()
    }
}
