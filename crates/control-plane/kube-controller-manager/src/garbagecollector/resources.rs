//! The resources that the collector knows from discovery, with an informer for each that it can collect.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use apimachinery::object::Encoded;
use client::{Client, Delta, RawInformer, Resource, Selection};
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinitionCondition;
use parking_lot::{Mutex, RwLock};
use serde::Deserialize;
use tokio::time::Instant;

use crate::support::discovery::{Discovered, Discovery};

/// How long the first list of a resource may delay deletions that must know all dependents. A resource that cannot
/// be listed must not stop them for good.
const LIST_PATIENCE: Duration = Duration::from_secs(30);

/// Group and kind: what owner references name, in whatever version.
pub(super) type Kind = (String, String);

pub(super) struct Served {
    pub(super) found: Discovered,
    pub(super) informer: Option<RawInformer>,
    since: Instant,
}

#[derive(Default)]
pub(super) struct Resources {
    served: RwLock<HashMap<Kind, Arc<Served>>>,
    /// The CRDs that can have objects now, by name, with the time since which they can.
    definitions: Mutex<HashMap<String, Instant>>,
}

/// The parts of a CRD that say whether it can have objects.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Definition {
    spec: DefinitionSpec,
    status: DefinitionStatus,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct DefinitionSpec {
    versions: Vec<DefinitionVersion>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct DefinitionVersion {
    served: bool,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct DefinitionStatus {
    conditions: Option<Vec<CustomResourceDefinitionCondition>>,
}

impl Definition {
    fn is_served(&self) -> bool {
        let mut conditions = self.status.conditions.iter().flatten();
        conditions.any(|condition| condition.type_ == "Established" && condition.status == "True")
            && self.spec.versions.iter().any(|version| version.served)
    }
}

pub(super) fn kind(api_version: &str, kind: &str) -> Kind {
    (api_version.split_once('/').map_or("", |(group, _)| group).to_owned(), kind.to_owned())
}

fn is_built_in(resource: &Resource) -> bool {
    apimachinery::resources::find(&resource.group, &resource.version, &resource.plural).is_some()
}

/// Selects everything. Informers of resources that come and go are stopped again, so they must not be the ones that
/// other components share.
fn selection(resource: &Resource) -> Selection {
    if is_built_in(resource) { Selection::all() } else { Selection::all().with_labels("") }
}

impl Served {
    pub(super) fn kind(&self) -> Kind {
        (self.found.resource.group.clone(), self.found.kind.clone())
    }

    /// Where an object of this resource is, if one in `namespace` refers to it.
    pub(super) fn scope<'a>(&self, namespace: &'a str) -> &'a str {
        if self.found.namespaced { namespace } else { "" }
    }

    pub(super) fn cached(&self, namespace: &str, name: &str, uid: &str) -> Option<Arc<Encoded>> {
        self.informer.as_ref()?.get(self.scope(namespace), name).filter(|object| object.uid() == uid)
    }
}

impl Resources {
    pub(super) fn get(&self, kind: &Kind) -> Option<Arc<Served>> {
        self.served.read().get(kind).cloned()
    }

    /// Follows discovery. Returns the resources that are new or changed, and those that they replace or that are gone.
    pub(super) fn update(
        &self,
        client: &Client,
        discovery: &Discovery,
    ) -> (Vec<Arc<Served>>, Vec<Arc<Served>>) {
        let wanted: HashMap<Kind, &Discovered> =
            discovery.resources.iter().map(|r| ((r.resource.group.clone(), r.kind.clone()), r)).collect();
        let mut all = self.served.write();
        let is_outdated = |kind: &Kind, served: &mut Arc<Served>| match wanted.get(kind) {
            Some(found) => **found != served.found,
            None => !discovery.failed_for(&kind.0),
        };
        let removed: Vec<Arc<Served>> = all.extract_if(is_outdated).map(|(_, served)| served).collect();
        for resource in removed.iter().map(|served| &served.found.resource).filter(|r| !is_built_in(r)) {
            client.informers().stop(resource, &selection(resource));
        }
        let mut added = Vec::new();
        for (kind, found) in wanted {
            all.entry(kind).or_insert_with(|| {
                let resource = &found.resource;
                let is_event = is_built_in(resource) && resource.plural == "events";
                let collected = !is_event && ["delete", "list", "watch"].iter().all(|verb| found.can(verb));
                let informer = collected.then(|| client.raw_informer(resource.clone(), selection(resource)));
                let served = Arc::new(Served { found: found.clone(), informer, since: Instant::now() });
                added.push(served.clone());
                served
            });
        }
        (added, removed)
    }

    /// Follows the informer of CRDs.
    pub(super) fn definition_changed(&self, delta: &Delta) {
        let definition = delta.object();
        let is_served = !matches!(delta, Delta::Deleted(_))
            && definition.decode::<Definition>().is_ok_and(|definition| definition.is_served());

        let mut definitions = self.definitions.lock();
        if is_served {
            definitions.entry(definition.name().to_owned()).or_insert_with(Instant::now);
        } else {
            definitions.remove(definition.name());
        }
    }

    /// Whether a new CRD may have objects, although discovery does not show its resource yet.
    pub(super) fn are_undiscovered(&self) -> bool {
        let mut recent = self.definitions.lock().clone();
        recent.retain(|_, since| since.elapsed() < LIST_PATIENCE);
        if recent.is_empty() {
            return false;
        }

        for served in self.served.read().values() {
            recent.remove(&served.found.resource.to_string());
        }
        !recent.is_empty()
    }

    /// Whether dependents may be unknown because a resource is still being listed.
    pub(super) fn are_listing(&self) -> bool {
        let is_listing = |served: &Arc<Served>| served.informer.as_ref().is_some_and(|i| !i.has_synced());
        self.are_undiscovered()
            || self
                .served
                .read()
                .values()
                .any(|served| is_listing(served) && served.since.elapsed() < LIST_PATIENCE)
    }

    pub(super) fn dependents(&self, uid: &str) -> Vec<(Arc<Encoded>, Arc<Served>)> {
        let mut found = Vec::new();
        for served in self.served.read().values() {
            let owned = served.informer.iter().flat_map(|informer| informer.by_owner(uid));
            found.extend(owned.map(|object| (object, served.clone())));
        }
        found
    }
}
