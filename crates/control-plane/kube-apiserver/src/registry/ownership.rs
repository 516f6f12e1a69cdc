//! Field ownership: managed fields on every write, server-side apply.
//!
//! A writer owns fields of the version it wrote in, so an object of a built-in kind that came in another version than it is
//! stored in is turned into that version to be compared.

use apimachinery::managed_fields::{self, Unusual, Versions, Writer};
use apimachinery::schema::Schema;
use apimachinery::status::Status;
use serde_json::Value;

use super::{Entry, meta};

/// The field manager and target of a write.
pub struct Owner<'a> {
    pub entry: &'a Entry,
    pub subresource: &'a str,
    pub manager: &'a str,
    pub now: String,
}

impl Versions for Owner<'_> {
    fn schema(&self, api_version: &str) -> Option<&Schema> {
        self.entry.strategy.converted_schema(api_version)
    }

    fn convert(&self, object: &mut Value, to: &str) -> Result<(), Status> {
        self.entry.strategy.convert(object, to)
    }
}

/// Whether the fields of what is worked on are not those that the writer knows.
fn converts(owner: &Owner<'_>) -> bool {
    !owner.entry.strategy.works_in_request_version()
}

/// Runs `with` as the writer of a request.
pub(super) fn as_writer<T>(owner: &Owner<'_>, with: impl FnOnce(&Writer<'_>, &Schema) -> T) -> Option<T> {
    let entry = owner.entry;
    let (schema, api_version) = (entry.strategy.schema()?, entry.api_version());
    let reset_fields = match owner.subresource {
        "" => entry.strategy.reset_fields(false),
        "status" => entry.strategy.reset_fields(true),
        _ => &[],
    };
    let writer = Writer {
        manager: owner.manager,
        api_version: &api_version,
        subresource: owner.subresource,
        now: &owner.now,
        reset_fields,
    };
    Some(with(&writer, schema))
}

/// An object in the writer's version.
fn shown(owner: &Owner<'_>, object: &Value) -> Value {
    let mut object = object.clone();
    owner.entry.strategy.to_request(&mut object);
    object
}

/// Why the fields that others own in other versions cannot be determined, if so: upstream turns a custom resource into each of these
/// versions by its name alone and wants it declared there.
fn version_conversion_error(owner: &Owner<'_>, owned: &Value, objects: &[&Value]) -> Option<String> {
    let own = owner.entry.api_version();
    let entries = owned["metadata"]["managedFields"].as_array()?;
    let mut versions: Vec<&str> =
        entries.iter().filter_map(|e| e["apiVersion"].as_str()).filter(|version| *version != own).collect();
    versions.sort_unstable();
    versions.dedup();
    versions.iter().find_map(|version| {
        let schema = owner.entry.strategy.owner_schema(version)?;
        objects
            .iter()
            .find_map(|object| managed_fields::typed::check(object, schema).err())
            .map(|why| why.to_string())
    })
}

/// Claims the fields of `new`, which was `old`, for the writer.
fn claim(owner: &Owner<'_>, old: Option<&Value>, new: &mut Value) {
    if let Some(old) = old
        && let Some(why) = version_conversion_error(owner, old, &[old, new])
    {
        tracing::debug!(name = meta::text(old, "name"), why, "cannot determine who owns which field");
        meta::clear(new, "managedFields");
        return;
    }
    as_writer(owner, |writer, schema| {
        if !converts(owner) {
            return managed_fields::update_across(old, new, schema, writer, owner);
        }
        let old = old.map(|old| shown(owner, old));
        let mut owned = shown(owner, new);
        managed_fields::update_across(old.as_ref(), &mut owned, schema, writer, owner);
        match owned["metadata"]["managedFields"].take() {
            Value::Null => drop(meta::clear(new, "managedFields")),
            managed => meta::set(new, "managedFields", managed),
        }
    });
}

/// Claims the fields of a new object for the writer.
pub fn created(owner: &Owner<'_>, object: &mut Value) {
    claim(owner, None, object);
}

/// The managed fields that [`created`] would set, as JSON; `Err` if the caller must fall back to it.
pub fn created_json(owner: &Owner<'_>, object: &Value) -> Result<Option<String>, Unusual> {
    if converts(owner) {
        return Err(Unusual);
    }
    as_writer(owner, |writer, schema| managed_fields::created(object, schema, writer)).unwrap_or(Ok(None))
}

/// Claims what `new` changes in `old`.
pub fn updated(owner: &Owner<'_>, old: &Value, new: &mut Value) {
    claim(owner, Some(old), new);
}

/// As [`updated`], where `managed` may hold the managed fields of `old` as JSON. If nothing but the status changes, it
/// holds those of `new` afterwards. Otherwise they move into the objects.
pub fn updated_apart(
    owner: &Owner<'_>,
    old: &mut Value,
    new: &mut Value,
    managed: &mut Option<String>,
) -> Result<(), Status> {
    if let Some(stored) = managed.take() {
        // A subresource ignores the managed fields that it is sent.
        meta::clear(new, "managedFields");
        *managed = status_updated(owner, old, new, &stored);
        if managed.is_some() {
            return Ok(());
        }
        meta::set(old, "managedFields", serde_json::from_str::<Value>(&stored).map_err(Status::internal)?);
    }
    updated(owner, old, new);
    Ok(())
}

fn status_updated(owner: &Owner<'_>, old: &Value, new: &Value, stored: &str) -> Option<String> {
    let before = old.as_object()?.iter().filter(|(name, _)| *name != "status");
    let after = new.as_object()?.iter().filter(|(name, _)| *name != "status");
    if !before.eq(after) || converts(owner) || !owner.entry.strategy.other_versions().is_empty() {
        return None;
    }
    as_writer(owner, |writer, schema| managed_fields::update_status(stored, old, new, schema, writer))?
}

/// The stored object with a configuration, which is in the writer's version, merged into it, defaults included.
pub fn applied(owner: &Owner<'_>, old: Option<&Value>, config: &Value, force: bool) -> Result<Value, Status> {
    if let Some(old) = old
        && let Some(why) = version_conversion_error(owner, old, &[old])
    {
        return Err(Status::unknown(why));
    }
    let merged = as_writer(owner, |writer, schema| {
        let old = old.map(|old| if converts(owner) { shown(owner, old) } else { old.clone() });
        let mut new = managed_fields::apply_across(old.as_ref(), config, schema, writer, force, owner)?;
        apimachinery::defaults::apply(&mut new, schema);
        if converts(owner) {
            owner.entry.strategy.read_request(&mut new);
        }
        Ok(new)
    });
    merged.unwrap_or_else(|| {
        Err(Status::unsupported_media_type(&["application/json-patch+json", "application/merge-patch+json"]))
    })
}

/// Gives an applied object the managed fields of the `old` one, if only their times differ. Defaults and allocations can
/// bring back what an apply has cleared, and a repeated apply must not count as a change.
pub fn keep_times_if_unchanged(new: &mut Value, old: &Value) {
    const FIELDS: &str = "/metadata/managedFields";
    let Some(stored) = old.pointer(FIELDS).filter(|stored| new.pointer(FIELDS) != Some(stored)) else {
        return;
    };
    if !managed_fields::have_same_owners(new, old) {
        return;
    }

    let renewed = std::mem::replace(&mut new["metadata"]["managedFields"], stored.clone());
    if !meta::same(new, old) {
        new["metadata"]["managedFields"] = renewed;
    }
}
