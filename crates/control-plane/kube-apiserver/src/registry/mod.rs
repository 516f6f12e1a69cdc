//! The generic resource handler: every resource, built in or custom, goes through here. Resource-specific behaviour is
//! in its rules (crate `api`), in its [strategy](crate::resource::Resource) or, for subresources with their own logic,
//! in [`subresource`].

pub mod access;
mod allocation;
pub mod budgets;
mod chunks;
pub mod committed;
pub mod compaction;
pub mod component_status;
pub mod definitions;
pub mod delete;
pub mod encoding;
mod eviction;
pub mod handler;
pub mod list;
mod locks;
pub mod output;
pub mod ownership;
mod partial_update;
mod redefinition;
pub mod selection;
pub mod subresource;
#[cfg(test)]
pub(crate) mod testing;
mod uninterrupted;
mod unsafe_delete;
pub mod verbs;
mod views;
pub mod watching;
pub mod write;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use api::features::Features;
use apimachinery::clock::Clock;
use apimachinery::object::Encoded;
use apimachinery::status::Status;
use arc_swap::{ArcSwap, ArcSwapOption};
use bytes::Bytes;
use storage::{Change, Expect, KeyRange, KeyValue, RangeRequest, Store, WriteOutcome, WriteRequest};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use self::committed::Effects;
use crate::cache::{Cache, ROOT, ResourceCache};
use crate::http::respond;
use crate::interfaces::Policy;
use crate::resource::served::Served;

pub use crate::resource::{Entry, Table};
use crate::resource::{builtin, meta};

/// How long a write waits for the caches to show it.
const SETTLE_MAX: Duration = Duration::from_millis(250);

/// All objects: the resources there are, their caches, and the store beneath.
pub struct Registry {
    /// For writes that go on after their request is dropped.
    this: Weak<Registry>,
    pub table: ArcSwap<Table>,
    /// Marked whenever the entries of a CRD are replaced.
    table_changed: watch::Sender<()>,
    /// The revision up to which the table reflects the CRDs.
    definitions_followed: watch::Sender<u64>,
    pub cache: Arc<Cache>,
    pub store: Arc<dyn Store>,
    pub clock: Clock,
    pub features: Features,
    pub policy: ArcSwapOption<Policy>,
    pub leases: write::Leases,
    /// Whether the caches are filled and the table has the custom resources that were stored at the start.
    pub definitions_loaded: watch::Sender<bool>,
    /// Whether the objects every cluster has are there.
    pub started: watch::Sender<bool>,
    /// Set by the signal to end, after which requests are still served for a while.
    leaving: AtomicBool,
    /// Cancelled when the server begins to end.
    pub ending: CancellationToken,
    /// Told of every write that this server has stored.
    pub observer: OnceLock<committed::Observer>,
}

/// The outcome of a conditional write.
pub enum Stored {
    Done {
        revision: u64,
    },
    /// Somebody came between: what is there now.
    Changed(Option<Arc<Encoded>>),
}

/// Makes the cache forget a prepared object when its write ends, also if that is dropped.
struct Prepared<'a> {
    cache: &'a Cache,
    body: &'a Bytes,
}

impl Drop for Prepared<'_> {
    fn drop(&mut self) {
        self.cache.forget(self.body);
    }
}

impl Registry {
    pub fn new(store: Arc<dyn Store>, clock: Clock, event_ttl: Duration) -> Arc<Registry> {
        Registry::with_group_features(store, clock, Served::default(), Features::default(), event_ttl)
    }

    /// As [`Registry::new`], with other resources and features than the default ones.
    pub fn with_group_features(
        store: Arc<dyn Store>,
        clock: Clock,
        served: Served<'_>,
        group_features: Features,
        event_ttl: Duration,
    ) -> Arc<Registry> {
        let cache = Cache::new(store.clone());
        let table = builtin::table(&cache, served, group_features);
        Arc::new_cyclic(|this| Registry {
            this: this.clone(),
            table: ArcSwap::from_pointee(table),
            table_changed: watch::Sender::new(()),
            definitions_followed: watch::Sender::new(0),
            cache,
            store,
            clock,
            features: group_features,
            policy: ArcSwapOption::empty(),
            definitions_loaded: watch::Sender::new(false),
            leases: write::Leases::new(event_ttl),
            started: watch::Sender::new(false),
            leaving: AtomicBool::new(false),
            ending: CancellationToken::new(),
            observer: OnceLock::new(),
        })
    }

    pub fn is_started(&self) -> bool {
        *self.started.borrow()
    }

    pub fn set_started(&self) {
        self.started.send_replace(true);
    }

    pub fn subscribe_started(&self) -> watch::Receiver<bool> {
        self.started.subscribe()
    }

    pub fn is_ending(&self) -> bool {
        self.leaving.load(Ordering::Relaxed) || self.ending.is_cancelled()
    }

    /// Reports the server as not ready from now on.
    pub fn begin_to_end(&self) {
        self.leaving.store(true, Ordering::Relaxed);
    }

    pub fn policy(&self) -> Result<Arc<Policy>, Status> {
        self.policy.load_full().ok_or_else(|| Status::service_unavailable("the server is starting"))
    }

    /// The cache of a stored resource.
    pub fn cache_of<'a>(&self, entry: &'a Entry) -> Result<&'a Arc<ResourceCache>, Status> {
        entry.cache.as_ref().ok_or_else(|| Status::method_not_allowed(&entry.resource, &entry.group, "get"))
    }

    pub fn store_key(cache: &ResourceCache, key: &str) -> Bytes {
        let mut out = String::with_capacity(ROOT.len() + cache.prefix().len() + key.len());
        out.push_str(ROOT);
        out.push_str(cache.prefix());
        out.push_str(key);
        out.into()
    }

    /// Whether an object is worth writing again as it is.
    pub fn is_stale(&self, cache: &ResourceCache, key: &str) -> bool {
        self.store.is_stale(&Self::store_key(cache, key))
    }

    /// Whether a built-in object is stored in protobuf or in an older version, as after an adoption.
    async fn has_foreign_encoding(&self, cache: &ResourceCache, key: &str) -> Result<bool, Status> {
        let Some(decoder) = cache.decoder() else { return Ok(false) };
        let request = RangeRequest::new(KeyRange::key(Self::store_key(cache, key)));
        let found = self.store.range(request).await.map_err(|e| respond::store_error(&e))?;
        Ok(found.kvs.first().is_some_and(|kv| !decoder.is_native(&kv.value)))
    }

    /// Reads one object from the store, consistently; shares the cache's copy when that is the same revision. Then the
    /// store returns the revision alone, since values are on disk.
    pub async fn read(&self, cache: &ResourceCache, key: &str) -> Result<Option<Arc<Encoded>>, Status> {
        let mut request = RangeRequest::new(KeyRange::key(Self::store_key(cache, key)));
        request.limit = 1;
        if let Some(cached) = cache.get(key) {
            let request = RangeRequest { keys_only: true, ..request.clone() };
            let found = self.store.range(request).await.map_err(|e| respond::store_error(&e))?;
            match found.kvs.first() {
                None => return Ok(None),
                Some(kv) if cached.resource_version == kv.mod_revision as u64 => return Ok(Some(cached)),
                // Either of the two is behind.
                Some(_) => {}
            }
        }
        let found = self.store.range(request).await.map_err(|e| respond::store_error(&e))?;
        found.kvs.first().map(|kv| self.encoded(cache, key, kv)).transpose()
    }

    fn encoded(&self, cache: &ResourceCache, key: &str, kv: &KeyValue) -> Result<Arc<Encoded>, Status> {
        match cache.get(key) {
            Some(cached) if cached.resource_version == kv.mod_revision as u64 => Ok(cached),
            _ => cache.encoded(kv).map_err(Status::internal),
        }
    }

    /// Writes `object` if the precondition `expect` holds.
    pub async fn put(
        &self,
        cache: &ResourceCache,
        key: &str,
        expect: Expect,
        object: Arc<Encoded>,
        lease: i64,
    ) -> Result<Stored, Status> {
        self.put_with(cache, key, expect, object, lease, Effects::default()).await
    }

    async fn put_with(
        &self,
        cache: &ResourceCache,
        key: &str,
        expect: Expect,
        object: Arc<Encoded>,
        lease: i64,
        effects: Effects,
    ) -> Result<Stored, Status> {
        let body = object.body.clone();
        self.cache.prepare(object);
        let _prepared = Prepared { cache: &self.cache, body: &body };
        let request = WriteRequest {
            key: Self::store_key(cache, key),
            expect,
            change: Change::Put { value: body.clone(), lease },
        };
        let outcome = self.commit(request, effects).await;
        match outcome {
            Ok(WriteOutcome::Written { revision, .. }) => {
                self.cache.wait_for(revision as u64, SETTLE_MAX).await;
                Ok(Stored::Done { revision: revision as u64 })
            }
            Ok(WriteOutcome::Unmet { current, .. }) => {
                current.map(|kv| self.encoded(cache, key, &kv)).transpose().map(Stored::Changed)
            }
            Err(error) => Err(respond::store_error(&error)),
        }
    }

    pub async fn remove(&self, cache: &ResourceCache, key: &str, expect: Expect) -> Result<Stored, Status> {
        self.remove_with(cache, key, expect, Effects::default()).await
    }

    async fn remove_with(
        &self,
        cache: &ResourceCache,
        key: &str,
        expect: Expect,
        effects: Effects,
    ) -> Result<Stored, Status> {
        let request = WriteRequest { key: Self::store_key(cache, key), expect, change: Change::Delete };
        match self.commit(request, effects).await.map_err(|e| respond::store_error(&e))? {
            WriteOutcome::Written { revision, .. } => {
                self.cache.wait_for(revision as u64, SETTLE_MAX).await;
                Ok(Stored::Done { revision: revision as u64 })
            }
            WriteOutcome::Unmet { current, .. } => {
                current.map(|kv| self.encoded(cache, key, &kv)).transpose().map(Stored::Changed)
            }
        }
    }
}

/// `Expect` for an object as it was read.
pub fn unchanged(object: &Encoded) -> Expect {
    Expect::ModRevision(object.resource_version as i64)
}
