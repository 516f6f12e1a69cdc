//! Updates that decode a part of the object, for the subresources that declare it (`Rules::partial_updates`).
//!
//! The unread fields are copied as text. A partial update starts from the cache and reports no error of its own: all but a
//! successful change is left to the general path, whose result it must equal.

use std::sync::Arc;

use apimachinery::codec::partial::{self, Mask, Undecoded};
use apimachinery::managed_fields;
use apimachinery::object::Encoded;
use apimachinery::patch::PlainPatch;
use apimachinery::status::Status;
use bytes::Bytes;
use serde_json::{Value, json};

use super::allocation::Allocation;
use super::write::{Amendment, Phase, Write, check_limits, should_remove};
use super::{SETTLE_MAX, Stored, meta, ownership};
use crate::encode::patching::{self, PatchKind};
use crate::interfaces::Operation;

impl Write<'_> {
    /// As [`Write::amend`]. Returns the new revision, or `None` if nothing was written.
    pub(super) async fn amend_partially(
        &self,
        namespace: &str,
        name: &str,
        change: &Amendment<'_>,
    ) -> Result<Option<Arc<Encoded>>, Status> {
        let Some((stored, unread)) = self.cached(namespace, name) else { return Ok(None) };
        let amended = decode(&stored, unread).and_then(|(mut object, undecoded)| {
            matches!(change(&mut object), Ok(true)).then_some(())?;
            self.encode_partial(&stored, object, &undecoded)
        });
        match amended {
            Some(new) => self.replace(&stored, new).await,
            None => Ok(None),
        }
    }

    /// As [`Write::update`], for a merge patch of nothing but the status. Returns the new revision, or `None` if nothing was
    /// written.
    pub(super) async fn patch_partially(
        &mut self,
        namespace: &str,
        name: &str,
        patch: &[u8],
        kind: PatchKind,
    ) -> Result<Option<Arc<Encoded>>, Status> {
        let entry = self.entry;
        if self.subresource == "status"
            && let Some((stored, unread)) = self.cached(namespace, name)
            && !self.has_external_admission(Operation::Update)
            && let Some(patch) = patching::plain(patch, kind, entry.shape())
            && let Some(new) = self.with_patched_status(&stored, unread, patch).await
            && let Some(written) = self.replace(&stored, new).await?
        {
            return Ok(Some(written));
        }
        self.notes = Default::default();
        Ok(None)
    }

    /// The cached object and its unread fields, if this write can be partial.
    fn cached(&self, namespace: &str, name: &str) -> Option<(Arc<Encoded>, Mask)> {
        let entry = self.entry;
        let (_, unread) = entry.rules.partial_updates.iter().find(|(of, _)| *of == self.subresource)?;
        if self.dry_run || !entry.is_storage_version() {
            return None;
        }
        Some((entry.cache.as_ref()?.get(&entry.key(namespace, name))?, *unread))
    }

    async fn with_patched_status(
        &mut self,
        stored: &Encoded,
        unread: Mask,
        patch: PlainPatch<'_>,
    ) -> Option<Encoded> {
        let entry = self.entry;
        let patch = patch.into_status(stored.uid(), stored.resource_version)?;
        let (mut old, mut undecoded) = decode(stored, unread)?;

        // Defaults and ownership walk all that they are given, so they get the status alone.
        let (mut before, mut after) = (json!({}), json!({}));
        before["status"] = old.get_mut("status")?.take();
        after["status"] = patch.apply(&before["status"]).filter(|status| *status != before["status"])?;
        entry.strategy.defaults(&mut after);
        let managed = undecoded.text_mut(&old["metadata"]["managedFields"])?;
        let updated = ownership::as_writer(&self.owner(), |writer, schema| {
            managed_fields::update_status(managed, &before, &after, schema, writer)
        })??;
        *managed = updated.into();
        let mut new = old.clone();
        old["status"] = before["status"].take();
        new["status"] = after["status"].take();

        let name = stored.name();
        let namespace = entry.namespace_of(stored.namespace(), name);
        self.admit(Operation::Update, namespace, name, &mut new, Some(&old), Phase::Mutating).await.ok()?;
        entry.strategy.prepare_for_update("status", &mut new, &old, &|| self.registry.clock.now_rfc3339());
        // Only the general path can tell new errors from those that the stored object has.
        if new["status"] == old["status"]
            || should_remove(entry, &new, &old)
            || !(entry.rules.validate_status_update)(&new, &old).is_empty()
        {
            return None;
        }
        self.notes.warnings.extend(entry.strategy.warnings("status", &new, Some(&old)));
        self.admit(Operation::Update, namespace, name, &mut new, Some(&old), Phase::Validating).await.ok()?;
        // A webhook that was added meanwhile must see the whole object.
        if self.has_external_admission(Operation::Update) {
            return None;
        }
        self.encode_partial(stored, new, &undecoded)
    }

    /// `None` if the object is beyond the limits.
    fn encode_partial(
        &self,
        stored: &Encoded,
        mut object: Value,
        undecoded: &Undecoded<'_>,
    ) -> Option<Encoded> {
        meta::clear(&mut object, "resourceVersion");
        // In its exact size: it stays in memory for as long as the revision does.
        let body = Bytes::copy_from_slice(&undecoded.encode(&object));
        let mut new = Encoded::with_value(body, 0, &object, self.entry.strategy.selectable_fields(&object));
        if new.attributes == stored.attributes {
            new.attributes = stored.attributes.clone();
        }
        check_limits(&new, &object, Some(stored)).is_ok().then_some(new)
    }

    /// `None` if another write came first.
    async fn replace(&self, stored: &Arc<Encoded>, new: Encoded) -> Result<Option<Arc<Encoded>>, Status> {
        let key = self.entry.key(stored.namespace(), stored.name());
        match self.put(&key, Some(stored), &new, 0, Allocation::default()).await? {
            Stored::Done { revision } => Ok(Some(Arc::new(Encoded { resource_version: revision, ..new }))),
            Stored::Changed(current) => {
                // The next attempt starts from the cache.
                if let Some(current) = current {
                    self.registry.cache.wait_for(current.resource_version, SETTLE_MAX).await;
                }
                Ok(None)
            }
        }
    }
}

fn decode(stored: &Encoded, unread: Mask) -> Option<(Value, Undecoded<'_>)> {
    let (mut object, undecoded) = partial::decode(&stored.body, unread)?;
    meta::set(&mut object, "resourceVersion", stored.resource_version.to_string());
    Some((object, undecoded))
}

#[cfg(test)]
mod tests;
