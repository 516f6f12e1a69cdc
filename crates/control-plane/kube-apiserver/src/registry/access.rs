//! The registry for the server's own use: reads from the caches, writes below admission, streams for informers.

use std::sync::Arc;
use std::time::Duration;

use apimachinery::object::{Attributes, Encoded};
use apimachinery::status::Status;
use apimachinery::user::{SYSTEM_MASTERS, UserInfo};
use async_trait::async_trait;
use futures::Stream;
use futures::stream;
use serde_json::Value;
use storage::LeaseId;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::delete::DeleteOptions;
use super::selection::Selection;
use super::write::{Change, Write};
use super::{Entry, Registry, encoding, meta, output};
use crate::cache::collection::NODE_FIELD;
use crate::cache::{EventKind, Filter, Next, ResourceCache, Start, Watcher};
use crate::http::respond;
use crate::interfaces::{Locked, Objects, Writer};

/// In-process watches send a bookmark at least this often, when there is progress.
const BOOKMARK_EVERY: Duration = Duration::from_secs(30);
const RELIST_PAUSE: Duration = Duration::from_millis(100);

/// The registry as the server's own parts see it.
#[derive(Clone)]
pub struct Access(pub Arc<Registry>);

impl Access {
    fn cache(&self, group: &str, resource: &str) -> Option<Arc<ResourceCache>> {
        self.0.table.load().find_any(group, resource)?.cache.clone()
    }

    fn entry(&self, group: &str, version: &str, resource: &str) -> Result<Arc<Entry>, Status> {
        let table = self.0.table.load();
        let found = if version.is_empty() {
            table.find_any(group, resource)
        } else {
            table.find(group, version, resource)
        };
        found.cloned().ok_or_else(Status::no_such_resource)
    }
}

impl Objects for Access {
    fn get(&self, group: &str, resource: &str, namespace: &str, name: &str) -> Option<Arc<Encoded>> {
        self.cache(group, resource)?.get(&apimachinery::object::object_key(namespace, name))
    }

    fn list(&self, group: &str, resource: &str, namespace: Option<&str>) -> Vec<Arc<Encoded>> {
        let prefix = namespace.map_or_else(String::new, |n| format!("{n}/"));
        let filter = Filter { prefix: &prefix, ..Filter::default() };
        self.cache(group, resource).map(|cache| cache.readable(filter)).unwrap_or_default()
    }

    fn pods_on(&self, node: &str, namespace: &str) -> Vec<Arc<Encoded>> {
        let is_there = |pod: &Attributes| pod.field(NODE_FIELD) == Some(node);
        let prefix = &format!("{namespace}/");
        let filter = Filter { prefix, matches: Some(&is_there), required: Some((NODE_FIELD, node)) };
        self.cache("", "pods").map(|cache| cache.readable(filter)).unwrap_or_default()
    }

    fn changed_since(&self, group: &str, resource: &str, revision: u64) -> Option<Vec<Arc<Attributes>>> {
        self.cache(group, resource)?.changed_since(revision)
    }

    fn try_get(
        &self,
        group: &str,
        resource: &str,
        namespace: &str,
        name: &str,
    ) -> Result<Option<Arc<Encoded>>, Status> {
        let Some(cache) = self.cache(group, resource) else { return Ok(None) };
        Ok(cache.try_get(&apimachinery::object::object_key(namespace, name))?)
    }

    fn try_list(
        &self,
        group: &str,
        resource: &str,
        namespace: Option<&str>,
    ) -> Result<Vec<Arc<Encoded>>, Status> {
        let Some(cache) = self.cache(group, resource) else { return Ok(Vec::new()) };
        let prefix = namespace.map_or_else(String::new, |n| format!("{n}/"));
        Ok(cache.snapshot(&prefix, None)?.items)
    }

    fn in_version(
        &self,
        group: &str,
        version: &str,
        resource: &str,
        object: &Arc<Encoded>,
    ) -> Result<Value, Status> {
        let entry = self.entry(group, version, resource)?;
        let mut value = object.to_value().map_err(Status::internal)?;
        output::from_storage(&entry, &mut value)?;
        Ok(value)
    }

    fn is_filled(&self) -> bool {
        self.0.cache.revision() > 0
    }

    fn custom_kind(&self, group: &str, version: &str, kind: &str) -> Option<(String, bool)> {
        let table = self.0.table.load();
        table.find_kind(group, version, kind).map(|entry| (entry.resource.clone(), entry.namespaced))
    }

    fn revision(&self, group: &str, resource: &str) -> u64 {
        let table = self.0.table.load();
        let entry = table.find_any(group, resource);
        entry.and_then(|entry| entry.cache.as_ref()).map_or(0, |cache| cache.changed())
    }

    fn changes(&self, group: &str, resource: &str) -> watch::Receiver<u64> {
        match self.cache(group, resource) {
            Some(cache) => cache.changes(),
            None => watch::Sender::new(0).subscribe(),
        }
    }
}

/// Waits until a controller must sync a resource again: at its next change, and after `retry` at the latest if the last
/// pass left something undone. False at `shutdown`.
pub async fn next_pass(
    changes: &mut watch::Receiver<u64>,
    settled: bool,
    retry: Duration,
    shutdown: &CancellationToken,
) -> bool {
    let due = async {
        if settled {
            // Nothing changes a resource that has no cache.
            if changes.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        } else {
            let _ = tokio::time::timeout(retry, changes.changed()).await;
        }
    };
    tokio::select! {
        () = shutdown.cancelled() => false,
        () = due => true,
    }
}

fn own_user() -> UserInfo {
    UserInfo::new("system:apiserver", &[SYSTEM_MASTERS])
}

#[async_trait]
impl Writer for Access {
    async fn create(
        &self,
        group: &str,
        version: &str,
        resource: &str,
        mut object: Value,
    ) -> Result<Arc<Encoded>, Status> {
        let (entry, user) = (self.entry(group, version, resource)?, own_user());
        encoding::complete(&mut object, &entry)?;
        entry.strategy.read_request(&mut object);
        let namespace = meta::text(&object, "namespace").to_owned();
        Write::own(&self.0, &entry, &user).create(&namespace, object).await.map(|w| w.object)
    }

    async fn update(
        &self,
        group: &str,
        version: &str,
        resource: &str,
        mut object: Value,
    ) -> Result<Arc<Encoded>, Status> {
        let (resource, subresource) = resource.split_once('/').unwrap_or((resource, ""));
        let (entry, user) = (self.entry(group, version, resource)?, own_user());
        encoding::complete(&mut object, &entry)?;
        entry.strategy.read_request(&mut object);
        let (namespace, name) =
            (meta::text(&object, "namespace").to_owned(), meta::text(&object, "name").to_owned());
        let mut write = Write { subresource, ..Write::own(&self.0, &entry, &user) };
        write.update(&namespace, &name, Change::Replace(&|| Ok(object.clone()))).await.map(|w| w.object)
    }

    async fn apply(
        &self,
        group: &str,
        version: &str,
        resource: &str,
        config: Value,
        manager: &str,
    ) -> Result<Arc<Encoded>, Status> {
        let (resource, subresource) = resource.split_once('/').unwrap_or((resource, ""));
        let (entry, user) = (self.entry(group, version, resource)?, own_user());
        let (namespace, name) =
            (meta::text(&config, "namespace").to_owned(), meta::text(&config, "name").to_owned());
        let own = Write::own(&self.0, &entry, &user);
        let mut write = Write { subresource, manager: manager.to_owned(), ..own };
        write.update(&namespace, &name, Change::Apply { config, force: true }).await.map(|w| w.object)
    }

    async fn read(
        &self,
        group: &str,
        resource: &str,
        namespace: &str,
        name: &str,
    ) -> Result<Arc<Encoded>, Status> {
        let entry = self.entry(group, "", resource)?;
        let found = self.0.read(self.0.cache_of(&entry)?, &entry.key(namespace, name)).await?;
        found.ok_or_else(|| Status::not_found(resource, group, name))
    }

    async fn delete(&self, group: &str, resource: &str, namespace: &str, name: &str) -> Result<(), Status> {
        let (entry, user) = (self.entry(group, "", resource)?, own_user());
        let mut write = Write::own(&self.0, &entry, &user);
        write.delete(namespace, name, &DeleteOptions::default()).await.map(|_| ())
    }

    async fn delete_object(&self, group: &str, resource: &str, object: &Encoded) -> Result<(), Status> {
        let entry = self.entry(group, "", resource)?;
        let user = own_user();
        let options = DeleteOptions { uid: Some(object.uid().to_owned()), ..DeleteOptions::default() };
        let mut write = Write::own(&self.0, &entry, &user);
        write.delete(object.namespace(), object.name(), &options).await.map(|_| ())
    }

    async fn lock(&self, names: &[String], ttl: Duration) -> Result<Locked, Status> {
        self.0.lock(names, ttl).await
    }

    async fn unlock(&self, lease: LeaseId) {
        self.0.unlock(lease).await;
    }

    async fn catch_up(&self) -> Result<(), Status> {
        match self.0.cache.catch_up().await.map_err(|e| respond::store_error(&e))? {
            true => Ok(()),
            false => Err(Status::service_unavailable("the cache is behind the store").retry_after(1)),
        }
    }
}

/// An event for in-process informers.
#[derive(Clone, Debug)]
pub enum SourceEvent {
    /// The whole state; whatever was known before is void.
    Replace {
        items: Vec<Arc<Encoded>>,
        resource_version: u64,
    },
    Applied(Arc<Encoded>),
    Deleted(Arc<Encoded>),
    Bookmark(u64),
}

/// Which objects of which resource an informer wants.
#[derive(Clone, Debug, Default)]
pub struct Wanted {
    pub group: String,
    pub version: String,
    pub resource: String,
    /// Empty means all.
    pub namespace: String,
    pub labels: String,
    pub fields: String,
}

enum Position {
    Begin,
    /// With the resource in the version that is wanted.
    Following(Box<Watcher>, Arc<Entry>),
}

/// The object as the informer's client would get it.
fn in_wanted_version(entry: &Entry, object: Arc<Encoded>) -> Arc<Encoded> {
    output::in_version(entry, &object).unwrap_or_else(|error| {
        tracing::warn!(
            resource = entry.resource.as_str(),
            object = object.key(),
            %error,
            "failed to convert the object to the API version that a built-in component watches; sending the \
             stored version"
        );
        object
    })
}

impl Registry {
    pub(crate) fn access(&self) -> Result<Access, Status> {
        self.this.upgrade().map(Access).ok_or_else(|| Status::internal("the server is shutting down"))
    }

    /// The objects `wanted` selects, then their changes, for ever: a stream that lost its place restarts with a
    /// [`SourceEvent::Replace`].
    pub fn list_watch(
        self: &Arc<Self>,
        wanted: Wanted,
    ) -> impl Stream<Item = SourceEvent> + Send + 'static + use<> {
        let watch = Arc::new((self.clone(), wanted));
        stream::unfold(Position::Begin, move |position| {
            let watch = watch.clone();
            async move {
                let (registry, wanted) = &*watch;
                let (mut watcher, entry) = match position {
                    Position::Following(watcher, entry) => (watcher, entry),
                    Position::Begin => return Some(Box::pin(registry.begin_anew(wanted)).await),
                };
                let cached = watcher.cached();
                loop {
                    let next = tokio::select! {
                        biased;
                        next = tokio::time::timeout(BOOKMARK_EVERY, watcher.next()) => next,
                        () = entry.redefined() => Ok(None),
                    };
                    let next = match next {
                        Ok(next) => next,
                        Err(_) => {
                            let progress = watcher.progress();
                            match watcher.ready() {
                                // It came in the same moment, and is older than the progress.
                                Some(next) => Some(next),
                                None if progress > cached => {
                                    let event = SourceEvent::Bookmark(progress);
                                    return Some((event, Position::Following(watcher, entry)));
                                }
                                None => continue,
                            }
                        }
                    };
                    let Some(Next { kind, frame, .. }) = next.filter(|_| !entry.is_redefined()) else {
                        drop(watcher);
                        return Some(Box::pin(registry.begin_anew(wanted)).await);
                    };
                    let object = in_wanted_version(&entry, frame.event.object_for(kind));
                    let event = match kind {
                        EventKind::Deleted => SourceEvent::Deleted(object),
                        EventKind::Added | EventKind::Modified => SourceEvent::Applied(object),
                    };
                    return Some((event, Position::Following(watcher, entry)));
                }
            }
        })
    }

    async fn begin_anew(&self, wanted: &Wanted) -> (SourceEvent, Position) {
        let (mut watcher, entry) = self.begin(wanted).await;
        let items =
            std::mem::take(&mut watcher.initial).into_iter().map(|object| in_wanted_version(&entry, object));
        let event = SourceEvent::Replace { items: items.collect(), resource_version: watcher.revision };
        (event, Position::Following(watcher, entry))
    }

    /// Waits until the resource is there and its cache filled and readable, then begins a watch with the present state.
    async fn begin(&self, wanted: &Wanted) -> (Box<Watcher>, Arc<Entry>) {
        loop {
            self.cache.wait_for(1, Duration::from_secs(3600)).await;
            let entry = self.current_entry(&wanted.group, &wanted.version, &wanted.resource).await;
            if let Ok(Some(entry)) = entry
                && let Some(cache) = &entry.cache
            {
                match Selection::parse(&entry, &wanted.namespace, Some(&wanted.labels), Some(&wanted.fields))
                {
                    Ok(selection) => {
                        let started = cache.watch(
                            &selection.prefix(),
                            selection.matcher(),
                            selection.required_field(),
                            Start::State,
                        );
                        if let Ok(watcher) = started
                            && !entry.is_outdated()
                        {
                            return (Box::new(watcher), entry);
                        }
                    }
                    Err(error) => {
                        tracing::error!(
                            label_selector = wanted.labels,
                            field_selector = wanted.fields,
                            %error,
                            resource = wanted.resource,
                            "a built-in component watches with an invalid selector, so it receives no objects"
                        )
                    }
                }
            }
            // A resource that is not served may come (custom resources); this is the rare case.
            tokio::time::sleep(RELIST_PAUSE * 10).await;
        }
    }
}
