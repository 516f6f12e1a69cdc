//! Keeps requests from outliving their CRD's configuration. An outdated schema would prune the fields that it lacks.

use std::sync::Arc;
use std::time::Duration;

use apimachinery::status::Status;

use super::{Entry, Registry, definitions};
use crate::http::respond;

/// How long a request waits for the watch cache, or for the resource table to follow a CRD.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);

/// The error of a request whose CRD has changed under it. The handler then runs the request again.
pub(super) fn definition_changed() -> Status {
    Status::service_unavailable("the custom resource definition has changed and is not loaded yet")
        .retry_after(1)
}

impl Registry {
    /// Looks a resource up. If its CRD has just changed, waits until the table has the new entry.
    pub(super) async fn current_entry(
        &self,
        group: &str,
        version: &str,
        resource: &str,
    ) -> Result<Option<Arc<Entry>>, Status> {
        let find = || self.table.load().find(group, version, resource).cloned();
        let is_usable = |found: &Option<Arc<Entry>>| found.as_ref().is_none_or(|entry| !entry.is_outdated());

        let mut found = find();
        if is_usable(&found) {
            return Ok(found);
        }

        let mut changes = self.table_changed.subscribe();
        let replaced = changes.wait_for(|()| {
            found = find();
            is_usable(&found)
        });
        let in_time = Box::pin(tokio::time::timeout(CATCH_UP_TIMEOUT, replaced)).await.is_ok();
        if in_time { Ok(found) } else { Err(definition_changed()) }
    }

    /// Waits until the table reflects the stored CRD of a resource, which another server may have just established.
    /// Fails if the CRD cannot be read: a 404 would tell clients that its objects are gone.
    pub(super) async fn wait_for_definition(&self, group: &str, resource: &str) -> Result<(), Status> {
        let definitions = self.table.load().find_any(definitions::GROUP, definitions::RESOURCE).cloned();
        // The group of a CRD has a dot.
        let Some(definitions) = definitions.filter(|_| group.contains('.')) else { return Ok(()) };
        let cache = self.cache_of(&definitions)?;
        let name = format!("{resource}.{group}");

        // The cache's error names the key of an unreadable CRD.
        cache.try_get(&name)?;
        let Some(stored) = self.read(cache, &name).await? else { return Ok(()) };

        let mut followed = self.definitions_followed.subscribe();
        let reflected = followed.wait_for(|revision| *revision >= stored.resource_version);
        let in_time = tokio::time::timeout(CATCH_UP_TIMEOUT, reflected).await.is_ok();
        if in_time { Ok(()) } else { Err(definition_changed()) }
    }

    /// As [`Registry::check_definition`], for a creation. That has read no object whose revision could show that the cache
    /// lags, so it asks the store: another server may have deleted the CRD and all of its objects.
    pub(super) async fn check_stored_definition(&self, entry: &Entry) -> Result<(), Status> {
        let definitions = self.table.load().find_any(definitions::GROUP, definitions::RESOURCE).cloned();
        let definitions = definitions.ok_or_else(Status::no_such_resource)?;
        let name = format!("{}.{}", entry.resource, entry.group);

        let revision = match self.read(self.cache_of(&definitions)?, &name).await? {
            Some(stored) => stored.resource_version,
            None => self.store.revision().await.map_err(|e| respond::store_error(&e))? as u64,
        };
        self.check_definition(entry, revision).await
    }

    /// Fails unless `entry` is still what its CRD describes. `revision` is that of the newest object that the request
    /// has read: it may come from the store, under a schema that this server's cache has not seen yet.
    pub(super) async fn check_definition(&self, entry: &Entry, revision: u64) -> Result<(), Status> {
        if entry.origin.is_none() {
            return Ok(());
        }
        if !Box::pin(self.cache.wait_for(revision, CATCH_UP_TIMEOUT)).await {
            return Err(Status::service_unavailable("the cache is behind the store").retry_after(1));
        }
        if entry.is_outdated() { Err(definition_changed()) } else { Ok(()) }
    }
}
