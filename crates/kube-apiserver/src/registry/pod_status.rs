//! A fast path for patches of a pod's status, which kubelets and schedulers send several times for each pod.
//!
//! Metadata and spec are most of a pod and cannot change, so they are copied as text and not validated again. The status gets the defaults,
//! admission and validation of [`Write::update`], in an object without metadata and with only the needed fields of the spec. Everything but a
//! successful change is left to that function: errors, conflicts, dry runs, patches without effect, and clusters with webhooks or policies.

use std::sync::Arc;

use api::core_v1::pod::status_refers_to_spec;
use apimachinery::codec::partial::{self, Mask, write_json};
use apimachinery::managed_fields;
use apimachinery::object::{Attributes, Encoded};
use apimachinery::patch::PlainPatch;
use apimachinery::status::Status;
use bytes::Bytes;
use serde_json::{Map, Value, json};
use transport::stages::next_stage;

use super::write::Write;
use super::{SETTLE_MAX, Stored, ownership, unchanged};
use crate::interfaces::Operation;

impl Write<'_> {
    /// Returns the new revision, or `None` if nothing was written.
    pub(super) async fn patch_pod_status(
        &mut self,
        namespace: &str,
        name: &str,
        patch: PlainPatch<'_>,
    ) -> Result<Option<Encoded>, Status> {
        let cache = self.registry.cache_of(self.entry)?;
        let key = self.entry.key(namespace, name);
        let Some(stored) = cache.get(&key) else { return Ok(None) };
        if let Some(new) = self.with_patched_status(&stored, patch).await {
            match self.registry.put(cache, &key, unchanged(&stored), Arc::new(new.clone()), 0).await? {
                Stored::Done { revision } => return Ok(Some(Encoded { resource_version: revision, ..new })),
                Stored::Changed(None) => {}
                Stored::Changed(Some(current)) => {
                    // The next attempt starts from the cache.
                    self.registry.cache.wait_for(current.resource_version, SETTLE_MAX).await;
                }
            }
        }
        self.notes = Default::default();
        Ok(None)
    }

    pub(super) fn can_patch_pod_status(&self) -> bool {
        self.subresource == "status"
            && self.entry.rules.spec_for_status.is_some()
            && !self.dry_run
            && !self.has_external_admission()
    }

    async fn with_patched_status(&mut self, stored: &Encoded, patch: PlainPatch<'_>) -> Option<Encoded> {
        next_stage().await;
        let (rules, strategy) = (self.entry.rules, &self.entry.strategy);
        let patch = patch.into_status(stored.uid(), stored.resource_version)?;
        // Any update may have to remove such a pod.
        if stored.attributes.deleting && stored.metadata_field("deletionGracePeriodSeconds") == Some(b"0") {
            return None;
        }
        let json = std::str::from_utf8(&stored.body).ok()?;
        let [spec, status] = partial::spec_and_status(&stored.body)?;
        let old_status = partial::decode_masked(&json[status.clone()], &Mask::ALL)?;
        let new_status = patch.apply(&old_status).filter(|new| *new != old_status)?;
        let spec = match status_refers_to_spec(&old_status) || status_refers_to_spec(&new_status) {
            true => partial::decode_masked(&json[spec], rules.spec_for_status.as_ref()?)?,
            false => json!({"nodeName": stored.attributes.field("spec.nodeName")?}),
        };
        let [mut old, mut new] = [old_status, new_status].map(|status| {
            let mut pod = Map::new();
            pod.insert("status".to_owned(), status);
            Value::Object(pod)
        });
        // Before the spec is added, whose missing fields would get defaults.
        strategy.defaults(&mut new);
        // The changed parts: managed fields, then the status.
        let mut changed = Vec::with_capacity(2048);
        let (head, managed) =
            json[..status.start].split_at_checked(stored.metadata_offset("managedFields")?)?;
        let middle = ownership::as_writer(&self.owner(), |writer, schema| {
            managed_fields::update_status(&mut changed, managed, &old, &new, schema, writer)
        })??;
        (old["spec"], new["spec"]) = (spec.clone(), spec);

        next_stage().await;
        let (namespace, name) = (stored.namespace(), stored.name());
        self.admit(Operation::Update, namespace, name, &mut new, Some(&old), false).await.ok()?;
        (rules.prepare_for_status_update)(&mut new, &old);
        if new["status"] == old["status"] || !(rules.validate_status_update)(&new, &old).is_empty() {
            return None;
        }
        self.notes.warnings.extend(strategy.warnings("status", &new, Some(&old)));
        self.admit(Operation::Update, namespace, name, &mut new, Some(&old), true).await.ok()?;
        // A webhook that was added meanwhile must see the whole pod.
        if self.has_external_admission() {
            return None;
        }

        let managed_length = changed.len();
        write_json(&mut changed, &new["status"]);
        let (managed, status) = changed.split_at(managed_length);
        let body = Bytes::from([head.as_bytes(), managed, middle.as_bytes(), status, b"}"].concat());
        let attributes = with_status_fields(&stored.attributes, strategy.selectable_fields(&new));
        Some(Encoded {
            attributes,
            resource_version: 0,
            body,
            splice: stored.splice,
            message: Default::default(),
        })
    }
}

/// Updates the selectable fields of the status. Revisions share their attributes unless one changes.
fn with_status_fields(old: &Arc<Attributes>, fields: Vec<(&'static str, String)>) -> Arc<Attributes> {
    let mut attributes = old.clone();
    for (i, (path, value)) in fields.into_iter().enumerate() {
        if path.starts_with("status.") && *old.fields[i].1 != value {
            Arc::make_mut(&mut attributes).fields[i].1 = value.into();
        }
    }
    attributes
}
