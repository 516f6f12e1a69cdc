//! Follows the custom resource definitions: names, conditions, rows of the table, and cleaning up after a deleted one.

mod names;
mod status;

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use api::apiextensions_v1::CLEANUP_FINALIZER as CLEANUP;
use apimachinery::object::Encoded;
use apimachinery::status::Status;
use backoff::Backoff;
use serde_json::Value;
use tokio_util::sync::{CancellationToken, DropGuard};

use self::names::{Accepted, Names};
use super::Registry;
use super::access::{Access, next_pass};
use super::delete::DeleteOptions;
use super::write::{Change, Write};
use crate::interfaces::{Objects, Writer};
use crate::resource::{Entry, Table, custom, meta};

pub(super) const GROUP: &str = "apiextensions.k8s.io";
pub(super) const RESOURCE: &str = "customresourcedefinitions";
const AGGREGATION: &str = "apiregistration.k8s.io";
const RETRY: Duration = Duration::from_millis(500);
const CLEAN_UP_DELAY_MAX: Duration = Duration::from_secs(5);

/// The resource table's entries for one CRD.
struct Served {
    /// uid, generation and names that the rows were made from, and whether the definition was being deleted.
    made_from: String,
    group: String,
    resource: String,
    /// Reaches the objects even if no version is served.
    stored: Option<Arc<Entry>>,
}

struct Known {
    resource_version: u64,
    outline: Arc<Value>,
    /// What it was reconciled with, once that succeeded.
    done: Option<Accepted>,
    /// Stops the clean-up of this revision when the definition changes or goes.
    clean_up: Option<DropGuard>,
}

pub struct Controller {
    registry: Arc<Registry>,
    access: Access,
    served: HashMap<String, Served>,
    known: HashMap<String, Known>,
    /// `VERSION.GROUP` of what extension servers serve, which no definition may take over.
    delegated: BTreeSet<String>,
}

impl Controller {
    pub fn new(registry: Arc<Registry>) -> Controller {
        Controller {
            access: Access(registry.clone()),
            registry,
            served: HashMap::new(),
            known: HashMap::new(),
            delegated: BTreeSet::new(),
        }
    }

    /// Runs until `shutdown`; sets everything up again whenever a definition changes.
    pub async fn run(mut self, shutdown: CancellationToken) {
        let mut changes = self.access.changes(GROUP, RESOURCE);
        let mut services = self.access.changes(AGGREGATION, "apiservices");
        loop {
            changes.mark_unchanged();
            services.mark_unchanged();
            let settled = tokio::select! {
                () = shutdown.cancelled() => return,
                settled = self.reconcile() => settled,
            };
            self.registry.definitions_loaded.send_replace(true);
            let go_on = tokio::select! {
                go_on = next_pass(&mut changes, settled, RETRY, &shutdown) => go_on,
                go_on = next_pass(&mut services, true, RETRY, &shutdown) => go_on,
            };
            if !go_on {
                return;
            }
        }
    }

    /// Has all definitions published anew if APIServices have taken or given up a version.
    fn follow_api_services(&mut self) {
        let Ok(services) = self.access.try_list(AGGREGATION, "apiservices", None) else { return };
        let remote = services.iter().filter(|s| s.to_value().is_ok_and(|s| s["spec"]["service"].is_object()));
        let delegated: BTreeSet<String> = remote.map(|s| s.name().to_owned()).collect();
        if delegated != self.delegated {
            self.delegated = delegated;
            self.known.values_mut().for_each(|known| known.done = None);
            self.served.values_mut().for_each(|served| served.made_from.clear());
        }
    }

    /// One pass over all definitions; false when something must be tried again.
    async fn reconcile(&mut self) -> bool {
        self.follow_api_services();
        let revision = self.access.revision(GROUP, RESOURCE);
        let definitions = self.access.list(GROUP, RESOURCE, None);
        let mut settled = true;
        let gone: Vec<String> = self
            .served
            .keys()
            .filter(|name| matches!(self.access.try_get(GROUP, RESOURCE, "", name), Ok(None)))
            .cloned()
            .collect();
        for name in gone {
            self.withdraw(&name);
        }
        self.known.retain(|name, _| definitions.iter().any(|d| d.name() == name.as_str()));
        for definition in &definitions {
            self.read(definition);
        }
        let known = |d: &Arc<Encoded>| self.known.get(d.name()).map(|k| k.outline.clone());
        let mut outlines: Vec<_> = definitions.iter().filter_map(|d| Some((d, known(d)?))).collect();
        // All servers give a contested name to the same CRD.
        outlines.sort_by_key(|(definition, _)| definition.resource_version);
        let mut names = Names::default();
        for (_, outline) in &outlines {
            names.hold(outline, &outline["status"]["acceptedNames"]);
        }

        for (definition, outline) in outlines {
            let accepted = match self.is_built_in(&outline) {
                true => Accepted::nothing(&outline),
                false => names.accept(&outline),
            };
            let done = self.known.get(definition.name()).and_then(|k| k.done.as_ref());
            if done == Some(&accepted) {
                continue;
            }
            let outcome = self.reconcile_one(definition, Value::clone(&outline), accepted.clone()).await;
            if let Err(error) = &outcome {
                tracing::debug!(
                    name = definition.name(),
                    %error,
                    "failed to reconcile the CustomResourceDefinition"
                );
                settled = false;
            }
            if let Some(known) = self.known.get_mut(definition.name()) {
                known.done = outcome.is_ok().then_some(accepted);
            }
        }

        let newest =
            definitions.iter().map(|definition| definition.resource_version).fold(revision, u64::max);
        self.registry.definitions_followed.send_replace(newest);
        settled
    }

    /// Whether a definition has the name of a built-in resource. Served, it would replace that resource for authorizers and
    /// admission too, and its deletion could take the built-in objects along.
    fn is_built_in(&self, definition: &Value) -> bool {
        let spec = &definition["spec"];
        let [group, plural] =
            [&spec["group"], &spec["names"]["plural"]].map(|v| v.as_str().unwrap_or_default());
        self.registry
            .table
            .load()
            .find_any(group, plural)
            .is_some_and(|entry| !entry.strategy.is_unstructured())
    }

    /// Reads a definition that has changed; definitions may be large, and there may be hundreds.
    fn read(&mut self, definition: &Arc<Encoded>) {
        let name = definition.name();
        if self.known.get(name).is_some_and(|k| k.resource_version == definition.resource_version) {
            return;
        }
        match custom::outline::read(&definition.body) {
            Ok(outline) => {
                let resource_version = definition.resource_version;
                let known =
                    Known { resource_version, outline: Arc::new(outline), done: None, clean_up: None };
                self.known.insert(name.to_owned(), known);
            }
            Err(error) => {
                tracing::error!(name, %error, "failed to decode the CustomResourceDefinition; the API server ignores this update")
            }
        }
    }

    async fn reconcile_one(
        &mut self,
        definition: &Arc<Encoded>,
        mut value: Value,
        accepted: Accepted,
    ) -> Result<(), Status> {
        let now = self.registry.clock.now_rfc3339();
        let before = value["status"].clone();
        let is_built_in = self.is_built_in(&value);
        let has_names = status::update(&mut value, &accepted, is_built_in, &now);
        if has_names {
            // The other names cannot change once the CRD is established.
            for field in ["singular", "shortNames", "listKind"] {
                value["spec"]["names"][field] = accepted.names[field].clone();
            }
            self.publish(definition, &value).await?;
        } else {
            // An earlier definition of this name may have been served.
            self.withdraw(definition.name());
        }
        if meta::is_deleting(&value) {
            self.start_clean_up(definition, &value);
            return Ok(());
        }

        // Schemas are large, so they are decoded only if there may be something to write.
        if value["status"] == before && !status::may_be_non_structural(&value) {
            return Ok(());
        }
        let mut whole = definition.to_value().map_err(Status::internal)?;
        whole["status"] = value["status"].take();
        status::report_structure(&mut whole, &now);
        if whole["status"] != before {
            let written = self.access.update(GROUP, "v1", &format!("{RESOURCE}/status"), whole).await;
            match written {
                Ok(_) => {}
                // The newer state brings another pass.
                Err(status) if matches!(status.code, 404 | 409) => {}
                Err(status) => return Err(status),
            }
        }
        Ok(())
    }

    /// Puts the definition's served versions into the table.
    async fn publish(&mut self, definition: &Arc<Encoded>, value: &Value) -> Result<(), Status> {
        let made_from = format!(
            "{}/{}/{}/{}",
            definition.uid(),
            value["metadata"]["generation"],
            value["spec"]["names"],
            meta::is_deleting(value)
        );
        let name = definition.name().to_owned();
        if self.served.get(&name).is_some_and(|s| s.made_from == made_from) {
            return Ok(());
        }
        let kind = custom::cache_kind(value);
        let cache = self.registry.cache.add_live(kind).await.map_err(Status::internal)?;
        let objects: Arc<dyn Objects> = Arc::new(self.access.clone());
        let mut entries = custom::entries(definition, value, &cache, &objects);
        entries
            .served
            .retain(|entry| !self.delegated.contains(&format!("{}.{}", entry.version, entry.group)));
        let served = Served {
            made_from,
            group: value["spec"]["group"].as_str().unwrap_or_default().to_owned(),
            resource: value["spec"]["names"]["plural"].as_str().unwrap_or_default().to_owned(),
            stored: entries.stored,
        };
        self.replace(&served, entries.served);
        self.served.insert(name, served);
        Ok(())
    }

    fn replace(&self, served: &Served, entries: Vec<Arc<Entry>>) {
        self.registry.table.rcu(|table| {
            let mut table = Table::clone(table);
            table.remove(&served.group, &served.resource);
            for entry in &entries {
                table.insert(entry.clone());
            }
            table
        });
        self.registry.table_changed.send_replace(());
    }

    fn withdraw(&mut self, name: &str) {
        if let Some(served) = self.served.remove(name) {
            self.replace(&served, Vec::new());
            self.registry.cache.remove(&format!("{}/{}/", served.group, served.resource));
        }
    }

    /// A clean-up can take long, and requests for every changed definition wait for this controller. So it gets a task.
    fn start_clean_up(&mut self, definition: &Arc<Encoded>, value: &Value) {
        if !meta::finalizers(value).iter().any(|f| f == CLEANUP) {
            return;
        }
        let Some(known) = self.known.get_mut(definition.name()) else { return };

        let clean_up = CleanUp {
            registry: self.registry.clone(),
            definition: definition.clone(),
            stored: self.served.get(definition.name()).and_then(|served| served.stored.clone()),
        };
        let stop = CancellationToken::new();
        drop(known.clean_up.replace(stop.clone().drop_guard()));
        erased::spawn(async move { stop.run_until_cancelled(clean_up.run()).await });
    }
}

/// Deletes the objects of a definition that is being deleted, then lets it go.
struct CleanUp {
    registry: Arc<Registry>,
    definition: Arc<Encoded>,
    /// Absent if the definition was never established.
    stored: Option<Arc<Entry>>,
}

impl CleanUp {
    async fn run(&self) {
        let mut delays = Backoff::new(RETRY, CLEAN_UP_DELAY_MAX).delays();
        while let Err(error) = self.attempt().await {
            tracing::debug!(name = self.definition.name(), %error, "the clean-up of a deleted CRD is not finished");
            tokio::time::sleep(delays.next_delay()).await;
        }
    }

    async fn attempt(&self) -> Result<(), Status> {
        let definition = &self.definition;
        if let Some(entry) = &self.stored {
            let access = Access(self.registry.clone());
            let objects = self.registry.list_all(entry, "").await?;
            // Another server may have finished already, and these may be the objects of a new definition of that name.
            if Writer::read(&access, GROUP, RESOURCE, "", definition.name()).await?.uid() != definition.uid()
            {
                return Ok(());
            }
            for object in objects {
                self.delete(entry, &object).await?;
            }
            let left = self.registry.list_all(entry, "").await?.len();
            if left > 0 {
                return Err(Status::service_unavailable(format!("{left} objects wait for their finalizers")));
            }
        }
        let table = self.registry.table.load_full();
        let entry = table.find(GROUP, "v1", RESOURCE).ok_or_else(Status::no_such_resource)?;
        let user = apimachinery::user::UserInfo::default();
        let mut write = Write::own(&self.registry, entry, &user);
        let release = |old: &Value| {
            if meta::text(old, "uid") != definition.uid() {
                return Err(Status::not_found(RESOURCE, GROUP, definition.name()));
            }
            let mut new = old.clone();
            let mut finalizers = meta::finalizers(&new);
            finalizers.retain(|f| f != CLEANUP);
            if finalizers.is_empty() {
                meta::clear(&mut new, "finalizers");
            } else {
                meta::set(&mut new, "finalizers", finalizers);
            }
            Ok((new, Vec::new()))
        };
        match write.update("", definition.name(), Change::With(&release)).await {
            Err(status) if status.code != 404 => Err(status),
            _ => Ok(()),
        }
    }

    /// Deletes this object, and no later one of its name.
    async fn delete(&self, entry: &Entry, object: &Encoded) -> Result<(), Status> {
        let user = apimachinery::user::UserInfo::default();
        let options = DeleteOptions { uid: Some(object.uid().to_owned()), ..DeleteOptions::default() };
        let mut write = Write::own(&self.registry, entry, &user);
        match write.delete(object.namespace(), object.name(), &options).await {
            Err(status) if status.code != 404 => Err(status),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const NAME: &str = "widgets.example.com";

    fn registry() -> (Arc<Registry>, tempfile::TempDir) {
        let directory = tempfile::tempdir().unwrap();
        let disk = Arc::new(etcd::Directory::open(directory.path()).unwrap());
        let store =
            etcd::Engine::open(disk, etcd::Options { sync: false, ..etcd::Options::default() }).unwrap();
        let clock = apimachinery::clock::Clock::system();
        (Registry::new(Arc::new(store), clock, Duration::from_secs(60)), directory)
    }

    fn definition() -> Value {
        let version = json!({"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": {"type": "object"}}});
        let spec = json!({"group": "example.com", "scope": "Cluster", "versions": [version],
            "names": {"plural": "widgets", "kind": "Widget"}});
        json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
            "metadata": {"name": NAME}, "spec": spec})
    }

    #[tokio::test]
    async fn a_lagging_server_creates_no_object_of_a_deleted_definition() {
        let (registry, _directory) = registry();
        let access = Access(registry.clone());
        let following = CancellationToken::new();
        let cache = tokio::spawn(registry.cache.clone().run(following.clone()));
        let stored = access.create(GROUP, "v1", RESOURCE, definition()).await.unwrap();
        registry.cache.wait_for(stored.resource_version, Duration::MAX).await;
        Controller::new(registry.clone()).publish(&stored, &stored.to_value().unwrap()).await.unwrap();

        let create = |name: &str| {
            let widget =
                json!({"apiVersion": "example.com/v1", "kind": "Widget", "metadata": {"name": name}});
            access.create("example.com", "v1", "widgets", widget)
        };
        create("early").await.unwrap();

        following.cancel();
        cache.await.unwrap();
        Writer::delete(&access, GROUP, RESOURCE, "", NAME).await.unwrap();
        assert_eq!(create("late").await.unwrap_err().code, 503);
    }

    #[tokio::test]
    async fn a_late_clean_up_spares_a_new_definition_of_the_same_name() {
        let (registry, _directory) = registry();
        let access = Access(registry.clone());
        access.create(GROUP, "v1", RESOURCE, definition()).await.unwrap();
        Writer::delete(&access, GROUP, RESOURCE, "", NAME).await.unwrap();
        let old = Writer::read(&access, GROUP, RESOURCE, "", NAME).await.unwrap();
        let clean_up = CleanUp { registry, definition: old, stored: None };
        clean_up.attempt().await.unwrap();
        let new = access.create(GROUP, "v1", RESOURCE, definition()).await.unwrap();
        clean_up.attempt().await.unwrap();
        let stored = Writer::read(&access, GROUP, RESOURCE, "", NAME).await.unwrap();
        assert_eq!(stored.resource_version, new.resource_version);
    }
}
