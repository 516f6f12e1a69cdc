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
use apimachinery::patch::StatusPatch;
use apimachinery::status::Status;
use bytes::Bytes;
use serde_json::{Map, Value, json};

use super::ownership::Owner;
use super::write::{Phase, Write};
use super::{SETTLE_MAX, Stored, ownership, unchanged};
use crate::encode::patching::{self, PatchKind};
use crate::interfaces::Operation;

impl Write<'_> {
    /// Returns the new revision, or `None` if nothing was written.
    pub(super) async fn patch_pod_status(
        &mut self,
        namespace: &str,
        name: &str,
        patch: &[u8],
        kind: PatchKind,
    ) -> Result<Option<Encoded>, Status> {
        let cache = self.registry.cache_of(self.entry)?;
        let key = self.entry.key(namespace, name);
        let Some(stored) = cache.get(&key) else { return Ok(None) };
        if let Some(new) = self.with_patched_status(&stored, patch, kind).await {
            super::write::check_limits(&new, Some(&stored))?;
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

    async fn with_patched_status(
        &mut self,
        stored: &Encoded,
        patch: &[u8],
        kind: PatchKind,
    ) -> Option<Encoded> {
        // Any update may have to remove such a pod.
        if stored.attributes.deleting && stored.metadata_field("deletionGracePeriodSeconds") == Some(b"0") {
            return None;
        }
        let parts = Parts::of(stored)?;
        let patch = patching::plain(patch, kind, self.entry.shape())?;
        let patch = patch.into_status(stored.uid(), stored.resource_version)?;
        let mut patched = patch_status(&self.owner(), &parts, patch)?;

        // The built-in plugins leave status updates unchanged.
        let (namespace, name, old) = (stored.namespace(), stored.name(), Some(&patched.old));
        self.admit(Operation::Update, namespace, name, &mut patched.new, old, Phase::Mutating).await.ok()?;
        self.notes.warnings.extend_from_slice(&patched.warnings);
        self.admit(Operation::Update, namespace, name, &mut patched.new, old, Phase::Validating)
            .await
            .ok()?;
        // A webhook that was added meanwhile must see the whole pod.
        if self.has_external_admission() {
            return None;
        }

        let (managed, status) = patched.json.split_at(patched.managed_length);
        let middle = &parts.from_managed.as_bytes()[patched.old_managed_length..];
        Some(Encoded {
            attributes: with_status_fields(&stored.attributes, &patched.selectable_fields),
            resource_version: 0,
            body: Bytes::from([parts.head.as_bytes(), managed, middle, status, b"}"].concat()),
            splice: stored.splice,
            message: Default::default(),
        })
    }
}

/// The JSON of a stored pod: `head`, `from_managed`, `status` and a closing brace.
struct Parts<'a> {
    head: &'a str,
    /// Begins with the managed fields, and includes the spec.
    from_managed: &'a str,
    status: &'a str,
    spec: &'a str,
    node_name: &'a str,
}

impl Parts<'_> {
    fn of(stored: &Encoded) -> Option<Parts<'_>> {
        let json = std::str::from_utf8(&stored.body).ok()?;
        let [spec, status] = partial::spec_and_status(&stored.body)?;
        let (head, from_managed) =
            json[..status.start].split_at_checked(stored.metadata_offset("managedFields")?)?;
        let node_name = stored.attributes.field("spec.nodeName")?;
        Some(Parts { head, from_managed, status: &json[status], spec: &json[spec], node_name })
    }
}

/// A valid change of a status, not yet admitted.
struct Patched {
    /// The old and the new pod as admission gets them.
    old: Value,
    new: Value,
    old_managed_length: usize,
    /// The new managed fields, then the new status.
    json: Vec<u8>,
    managed_length: usize,
    warnings: Vec<String>,
    selectable_fields: Vec<(&'static str, String)>,
}

fn patch_status(owner: &Owner<'_>, parts: &Parts<'_>, patch: StatusPatch<'_>) -> Option<Patched> {
    let (rules, strategy) = (owner.entry.rules, &owner.entry.strategy);
    let old_status = partial::decode_masked(parts.status, &Mask::ALL)?;
    let new_status = patch.apply(&old_status).filter(|new| *new != old_status)?;
    let refers_to_spec = status_refers_to_spec(&old_status) || status_refers_to_spec(&new_status);
    let spec = match refers_to_spec {
        true => partial::decode_masked(parts.spec, rules.spec_for_status.as_ref()?)?,
        false => json!({"nodeName": parts.node_name}),
    };
    let [mut old, mut new] = [old_status, new_status].map(|status| {
        let mut pod = Map::new();
        pod.insert("status".to_owned(), status);
        Value::Object(pod)
    });
    // Before the spec is added, whose missing fields would get defaults.
    strategy.defaults(&mut new);
    let mut json = Vec::with_capacity(2048);
    let after_managed = ownership::as_writer(owner, |writer, schema| {
        managed_fields::update_status(&mut json, parts.from_managed, &old, &new, schema, writer)
    })??;
    (old["spec"], new["spec"]) = (spec.clone(), spec);
    (rules.prepare_for_status_update)(&mut new, &old);
    if new["status"] == old["status"] || !(rules.validate_status_update)(&new, &old).is_empty() {
        return None;
    }
    let managed_length = json.len();
    write_json(&mut json, &new["status"]);
    Some(Patched {
        warnings: strategy.warnings("status", &new, Some(&old)),
        selectable_fields: strategy.selectable_fields(&new),
        old,
        new,
        old_managed_length: parts.from_managed.len() - after_managed.len(),
        json,
        managed_length,
    })
}

/// Updates the selectable fields of the status. Revisions share their attributes unless one changes.
fn with_status_fields(old: &Arc<Attributes>, fields: &[(&'static str, String)]) -> Arc<Attributes> {
    let mut attributes = old.clone();
    for (i, (path, value)) in fields.iter().enumerate() {
        if path.starts_with("status.") && *old.fields[i].1 != **value {
            Arc::make_mut(&mut attributes).fields[i].1 = value.as_str().into();
        }
    }
    attributes
}
