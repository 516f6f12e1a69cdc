//! The last step of every write: the store, and then the effects of its answer.

use std::sync::Arc;

use apimachinery::object::{Attributes, Encoded};
use apimachinery::status::Status;
use bytes::Bytes;
use http::HeaderValue;
use jiff::Timestamp;
use storage::{Error, Expect, WriteOutcome, WriteRequest};

use super::allocation::Allocation;
use super::write::{Write, encode};
use super::{Registry, Stored, meta, unchanged, uninterrupted};

/// How an external etcd refuses a value beyond its `--max-request-bytes`.
const TOO_LARGE: &str = "etcdserver: request is too large";

/// A write that the store has taken.
#[derive(Debug, Default)]
pub struct Committed {
    pub time: Timestamp,
    pub revision: u64,
    /// In the store.
    pub key: Bytes,
    /// Whether the resource is encrypted at rest.
    pub is_encrypted: bool,
    /// The group in which the object is stored.
    pub group: String,
    pub resource: String,
    pub kind: String,
    pub subresource: String,
    pub user: String,
    pub impersonator: String,
    pub manager: String,
    /// The request's header `Isopod-Change`, by which a client says what the write is part of. Nothing has checked it.
    pub change: Option<HeaderValue>,
    /// The namespace that the object is in.
    pub namespace: Option<Arc<Attributes>>,
    pub before: Option<Arc<Encoded>>,
    pub after: Option<Arc<Encoded>>,
}

pub type Observer = Arc<dyn Fn(Committed) + Send + Sync>;

/// What must follow the store's answer to a write, even if the client has hung up by then.
#[derive(Default)]
pub(super) struct Effects {
    report: Option<Box<Committed>>,
    allocation: Allocation,
}

impl Write<'_> {
    /// Stores `new` if the object is still `stored`.
    pub(super) async fn put(
        &self,
        key: &str,
        stored: Option<&Arc<Encoded>>,
        new: &Encoded,
        lease: i64,
        allocation: Allocation,
    ) -> Result<Stored, Status> {
        let cache = self.registry.cache_of(self.entry)?;
        if let Some(stored) = stored {
            self.registry.check_definition(self.entry, stored.resource_version).await?;
        } else if self.entry.origin.is_some() {
            Box::pin(self.registry.check_stored_definition(self.entry)).await?;
        }
        allocation.check_deadline()?;

        let expect = stored.map_or(Expect::Absent, |stored| unchanged(stored));
        let effects = Effects { report: self.report(stored, Some(new)), allocation };
        self.registry.put_with(cache, key, expect, Arc::new(new.clone()), lease, effects).await
    }

    /// As [`Write::put`], but takes the managed fields out of an object that the store finds too large with them. An apply
    /// depends on them, and fails instead.
    pub(super) async fn put_to_fit(
        &self,
        key: &str,
        stored: Option<&Arc<Encoded>>,
        new: &mut Encoded,
        lease: i64,
        allocation: Allocation,
        is_apply: bool,
    ) -> Result<Stored, Status> {
        // A reservation ends with the first attempt.
        let may_repeat = !is_apply && allocation.is_empty();
        match self.put(key, stored, new, lease, allocation).await {
            Err(status) if may_repeat && status.message.contains(TOO_LARGE) => {}
            outcome => return outcome,
        }

        let mut object: serde_json::Value = serde_json::from_slice(&new.body).map_err(Status::internal)?;
        meta::clear(&mut object, "managedFields");
        *new = encode(self.entry, &mut object);
        self.put(key, stored, new, lease, Allocation::default()).await
    }

    /// Removes the object if it is still `stored`.
    pub(super) async fn remove(&self, key: &str, stored: &Arc<Encoded>) -> Result<Stored, Status> {
        let cache = self.registry.cache_of(self.entry)?;
        self.registry.check_definition(self.entry, stored.resource_version).await?;

        let allocation = match self.allocators() {
            Some(allocators) => {
                Allocation::for_removal(allocators, &stored.to_value().map_err(Status::internal)?)
            }
            None => Allocation::default(),
        };
        let effects = Effects { report: self.report(Some(stored), None), allocation };
        self.registry.remove_with(cache, key, unchanged(stored), effects).await
    }

    fn report(&self, before: Option<&Arc<Encoded>>, after: Option<&Encoded>) -> Option<Box<Committed>> {
        self.registry.observer.get()?;
        let object = after.or(before.map(|before| &**before))?;
        let table = self.registry.table.load();
        let namespaces = table.find_any("", "namespaces").and_then(|entry| entry.cache.as_ref());
        let namespace = namespaces.and_then(|cache| cache.get(object.namespace()));
        Some(Box::new(Committed {
            group: self.entry.storage_group.clone(),
            resource: self.entry.resource.clone(),
            kind: self.entry.kind.clone(),
            subresource: self.subresource.to_owned(),
            user: self.user.name.clone(),
            impersonator: self.impersonator.clone(),
            manager: self.manager.clone(),
            change: self.change.clone(),
            namespace: namespace.map(|namespace| namespace.attributes.clone()),
            before: before.cloned(),
            after: after.cloned().map(Arc::new),
            ..Committed::default()
        }))
    }
}

impl Registry {
    pub(super) async fn commit(
        &self,
        request: WriteRequest,
        effects: Effects,
    ) -> Result<WriteOutcome, Error> {
        let Effects { report, allocation } = effects;
        let report = self.observer.get().cloned().zip(report);
        if report.is_none() && allocation.is_empty() {
            return self.store.write(request).await;
        }

        let store = self.store.clone();
        let key = request.key.clone();
        let writing = async move {
            let outcome = store.write(request).await;
            if let Ok(WriteOutcome::Written { revision }) = outcome
                && let Some((observer, report)) = report
            {
                observer(Committed { time: Timestamp::now(), revision: revision as u64, key, ..*report });
            }
            allocation.settle(&outcome).await;
            outcome
        };
        uninterrupted::run(Box::pin(writing)).await
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use apimachinery::user::UserInfo;
    use futures::FutureExt as _;
    use serde_json::json;
    use storage::{KeyRange, LeaseId, RangeRequest, RangeResponse, Revision, Store, WatchStream};

    use super::*;
    use crate::registry::testing::lagging_registry;
    use crate::registry::write::Change;

    #[tokio::test]
    async fn a_write_is_reported_once_although_its_client_hangs_up() {
        let (registry, _data) = lagging_registry();
        let (sender, mut reports) = tokio::sync::mpsc::unbounded_channel();
        assert!(registry.observer.set(Arc::new(move |write| drop(sender.send(write)))).is_ok());
        let (table, user) = (registry.table.load_full(), UserInfo::new("alice", &[]));
        let mut write = Write::own(&registry, table.find_any("", "configmaps").unwrap(), &user);
        let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a"}});
        drop(write.create("n", object.clone()).now_or_never());
        let report = tokio::time::timeout(Duration::from_secs(60), reports.recv()).await.unwrap().unwrap();
        assert_eq!((&*report.user, report.after.unwrap().name()), ("alice", "a"));
        assert!(write.create("n", object).await.is_err() && reports.is_empty());
    }

    /// A store that takes no value of more than 600 bytes.
    struct SmallStore(Arc<dyn Store>);

    #[async_trait::async_trait]
    impl Store for SmallStore {
        async fn write(&self, request: WriteRequest) -> Result<WriteOutcome, Error> {
            if matches!(&request.change, storage::Change::Put { value, .. } if value.len() > 600) {
                return Err(Error::Unavailable(TOO_LARGE.to_owned()));
            }
            self.0.write(request).await
        }

        async fn range(&self, request: RangeRequest) -> Result<RangeResponse, Error> {
            self.0.range(request).await
        }

        async fn watch(&self, range: KeyRange, from: Revision) -> Result<WatchStream, Error> {
            self.0.watch(range, from).await
        }

        async fn revision(&self) -> Result<Revision, Error> {
            self.0.revision().await
        }

        async fn compact(&self, revision: Revision) -> Result<(), Error> {
            self.0.compact(revision).await
        }

        async fn lease_grant(&self, ttl_seconds: i64) -> Result<LeaseId, Error> {
            self.0.lease_grant(ttl_seconds).await
        }

        async fn lease_keep_alive(&self, lease: LeaseId) -> Result<(), Error> {
            self.0.lease_keep_alive(lease).await
        }

        async fn lease_revoke(&self, lease: LeaseId) -> Result<(), Error> {
            self.0.lease_revoke(lease).await
        }

        async fn size_bytes(&self) -> Result<u64, Error> {
            self.0.size_bytes().await
        }
    }

    #[tokio::test]
    async fn only_an_apply_fails_because_its_managed_fields_do_not_fit_into_the_store() {
        let (unlimited, _data) = lagging_registry();
        let store = Arc::new(SmallStore(unlimited.store.clone()));
        let registry = Registry::new(store, unlimited.clock.clone(), Duration::ZERO);
        let table = registry.table.load_full();
        let user = UserInfo::default();
        let mut write = Write::own(&registry, table.find_any("", "configmaps").unwrap(), &user);
        let mut object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a"}});
        object["data"]["k".repeat(250)] = "v".into();
        let apply = || Change::Apply { config: object.clone(), force: false };

        assert!(write.update("n", "a", apply()).await.is_err());
        let created = write.create("n", object.clone()).await.unwrap().object.to_value().unwrap();
        assert_eq!(created["data"], object["data"]);
        assert!(write.update("n", "a", apply()).await.is_err());
    }
}
