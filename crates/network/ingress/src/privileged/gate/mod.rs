//! What the proxy gets to see when it runs confined: the objects that route requests, and of all Secrets and ConfigMaps
//! only those that its own Ingresses and Gateways name, the cluster's certificates, and ingress-nginx's settings. Pure.

mod names;
#[cfg(test)]
mod tests;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use apimachinery::object::Encoded;
use client::{Resource, Selection, SourceEvent};
use k8s_openapi::api::core::v1::ObjectReference;
use privsep::{Gate, WatchId};

use names::{Fact, GATEWAY_GROUP, Kind, Named};

use crate::config::{cluster_certificates, global};

pub fn new_gate() -> Box<dyn Gate> {
    Box::<ProxyGate>::default()
}

type Events = Vec<(WatchId, SourceEvent)>;
type Objects = HashMap<String, Arc<Encoded>>;

#[derive(Default)]
struct ProxyGate {
    /// The watches of objects that decide what is shown. `None` until one is listed.
    naming: HashMap<WatchId, (Resource, Option<HashMap<String, Fact>>)>,
    guarded: HashMap<WatchId, Guarded>,
    named: Named,
    has_stopped_waiting: bool,
}

/// A watch of Secrets or ConfigMaps.
struct Guarded {
    kind: Kind,
    /// `None` until it is listed.
    all: Option<Objects>,
    /// `None` until the proxy has its list.
    shown: Option<Objects>,
}

impl Guarded {
    /// Brings the proxy up to date; it receives `added` objects before the change that names them, and `removed` ones after.
    fn update(
        &mut self,
        watch: WatchId,
        named: &Named,
        may_list: bool,
        added: &mut Events,
        removed: &mut Events,
    ) {
        let Some(all) = &self.all else { return };
        let is_for_all = |object: &Encoded| match self.kind {
            Kind::ConfigMap => {
                global::is_of_nginx(object.namespace(), object.name(), object.attributes.label(global::LABEL))
            }
            Kind::Secret => cluster_certificates::is_labelled(
                object.namespace(),
                object.attributes.label(cluster_certificates::LABEL),
            ),
        };
        let visible = all.iter().filter(|(key, object)| named.has(self.kind, key) || is_for_all(object));
        let visible: Objects = visible.map(|(key, object)| (key.clone(), object.clone())).collect();
        match &self.shown {
            // A proxy that is serving would lose what the lists yet to come are going to name.
            None if !may_list => return,
            None => {
                let items = visible.values().cloned().collect();
                added.push((watch, SourceEvent::Replace { items, resource_version: 0 }));
            }
            Some(shown) => {
                let version = |objects: &Objects, key: &str| objects.get(key).map(|o| o.resource_version);
                let new = visible.iter().filter(|(key, _)| version(shown, key) != version(&visible, key));
                added.extend(new.map(|(_, object)| (watch, SourceEvent::Applied(object.clone()))));
                let gone = shown.iter().filter(|(key, _)| !visible.contains_key(*key));
                removed.extend(gone.map(|(_, object)| (watch, SourceEvent::Deleted(object.clone()))));
            }
        }
        self.shown = Some(visible);
    }
}

/// Applies an event to what is kept of a watch's objects. Returns whether that changed.
fn apply<T>(
    kept: &mut Option<HashMap<String, T>>,
    event: &SourceEvent,
    read: impl Fn(&Arc<Encoded>) -> Option<T>,
    is_same: impl Fn(&T, &T) -> bool,
) -> bool {
    let (object, new) = match event {
        SourceEvent::Replace { items, .. } => {
            *kept = Some(items.iter().filter_map(|object| Some((object.key(), read(object)?))).collect());
            return true;
        }
        SourceEvent::Applied(object) => (object, read(object)),
        SourceEvent::Deleted(object) => (object, None),
        SourceEvent::Bookmark(_) => return false,
    };
    let kept = kept.get_or_insert_default();
    let Some(new) = new else { return kept.remove(&object.key()).is_some() };
    let has_changed = kept.get(&object.key()).is_none_or(|old| !is_same(old, &new));
    kept.insert(object.key(), new);
    has_changed
}

impl ProxyGate {
    /// Updates the `changed` watches, around the event that is the cause.
    fn update(&mut self, changed: impl Fn(WatchId) -> bool, cause: Option<(WatchId, SourceEvent)>) -> Events {
        let may_list = self.has_stopped_waiting || self.naming.values().all(|(_, facts)| facts.is_some());
        let (mut added, mut removed) = (vec![], vec![]);
        for (watch, guarded) in self.guarded.iter_mut().filter(|(watch, _)| changed(**watch)) {
            guarded.update(*watch, &self.named, may_list, &mut added, &mut removed);
        }
        added.into_iter().chain(cause).chain(removed).collect()
    }

    fn facts(&self) -> impl Iterator<Item = &Fact> + Clone {
        self.naming.values().flat_map(|(_, facts)| facts).flat_map(HashMap::values)
    }
}

impl Gate for ProxyGate {
    fn open(&mut self, watch: WatchId, resource: &Resource, _: &Selection) -> bool {
        let mut guard = |kind| self.guarded.insert(watch, Guarded { kind, all: None, shown: None }).is_none();
        match (resource.group.as_str(), resource.plural.as_str()) {
            ("", "secrets") => guard(Kind::Secret),
            ("", "configmaps") => guard(Kind::ConfigMap),
            _ if names::is_naming(resource) => self.naming.insert(watch, (resource.clone(), None)).is_none(),
            ("", "services" | "namespaces" | "nodes")
            | ("discovery.k8s.io", "endpointslices")
            | ("apiextensions.k8s.io", "customresourcedefinitions")
            | (GATEWAY_GROUP, _) => true,
            _ => false,
        }
    }

    fn close(&mut self, watch: WatchId) {
        self.guarded.remove(&watch);
        if self.naming.remove(&watch).is_some() {
            self.named = Named::by(self.facts());
        }
    }

    fn pass(&mut self, watch: WatchId, event: SourceEvent) -> Events {
        if let Some(guarded) = self.guarded.get_mut(&watch) {
            let read = |object: &Arc<Encoded>| (!names::is_withheld(object)).then(|| object.clone());
            let has_changed = apply(&mut guarded.all, &event, read, Arc::ptr_eq);
            return self.update(|other| has_changed && other == watch, None);
        }
        if let Some((resource, facts)) = self.naming.get_mut(&watch)
            && apply(facts, &event, |object| Fact::of(resource, object), PartialEq::eq)
        {
            self.named = Named::by(self.facts());
            return self.update(|_| true, Some((watch, event)));
        }
        vec![(watch, event)]
    }

    fn stop_waiting(&mut self) -> Events {
        self.has_stopped_waiting = true;
        let unlisted: HashSet<WatchId> = self
            .guarded
            .iter()
            .filter(|(_, guarded)| guarded.shown.is_none())
            .map(|(watch, _)| *watch)
            .collect();
        self.update(|watch| unlisted.contains(&watch), None)
    }

    fn may_report(&self, about: &ObjectReference) -> bool {
        self.facts().any(|fact| fact.reference() == Some(about))
    }
}
