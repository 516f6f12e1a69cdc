//! Ownership across versions. A manager's fields are paths in the version that it wrote, so objects are converted to
//! that version to find out what a write does to them.

use std::borrow::Cow;
use std::collections::BTreeMap;

use serde_json::Value;

use super::set::{self, Set};
use super::{Entry, Writer, remove_reset_fields, walk};
use crate::schema::Schema;
use crate::status::Status;

/// The versions of the resource that is being written.
pub trait Versions {
    /// The schema of another version than the writer's. With `None`, its paths are taken to be the writer's.
    fn schema(&self, api_version: &str) -> Option<&Schema>;
    /// Converts an object, which may be incomplete, without applying defaults.
    fn convert(&self, object: &mut Value, to: &str) -> Result<(), Status>;
}

/// A resource whose fields have the same paths in all versions.
pub(super) struct SamePaths;

impl Versions for SamePaths {
    fn schema(&self, _api_version: &str) -> Option<&Schema> {
        None
    }

    fn convert(&self, _object: &mut Value, _to: &str) -> Result<(), Status> {
        Ok(())
    }
}

/// What a write changes, as paths of one version.
pub(super) struct Changes {
    /// Added or modified.
    pub changed: Set,
    pub removed: Set,
}

/// One write's view of the versions.
#[derive(Clone, Copy)]
pub(super) struct Context<'a> {
    pub writer: &'a Writer<'a>,
    /// Of the writer's version.
    pub schema: &'a Schema,
    pub versions: &'a dyn Versions,
}

impl Context<'_> {
    /// The version in which a manager's paths are read, and its schema.
    fn version_of<'a>(&'a self, entry: &'a Entry) -> (&'a str, &'a Schema) {
        if entry.api_version != self.writer.api_version
            && let Some(schema) = self.versions.schema(&entry.api_version)
        {
            return (&entry.api_version, schema);
        }
        (self.writer.api_version, self.schema)
    }

    fn converted<'v>(&self, object: &'v Value, to: &str) -> Result<Cow<'v, Value>, Status> {
        let mut object = Cow::Borrowed(object);
        // The blank object before a creation has no version.
        if object["apiVersion"].as_str().is_some_and(|from| from != to) {
            self.versions.convert(object.to_mut(), to)?;
        }
        Ok(object)
    }

    /// Adapts the managers' fields to maps and lists that have become atomic.
    pub fn follow_schema(&self, managers: &mut [Entry]) {
        for entry in managers {
            let schema = self.versions.schema(&entry.api_version).unwrap_or(self.schema);
            walk::collapse_atomic(&mut entry.fields, schema);
        }
    }

    pub fn compare(&self, old: &Value, new: &Value, schema: &Schema) -> Changes {
        let mut comparison = walk::compare(old, new, schema);
        for part in [&mut comparison.removed, &mut comparison.modified, &mut comparison.added] {
            remove_reset_fields(part, self.writer);
        }
        Changes { changed: comparison.take_changed(), removed: comparison.removed }
    }

    /// The changes in each version of `managers` whose paths are not the writer's.
    pub fn compare_in_other_versions(
        &self,
        managers: &[Entry],
        old: &Value,
        new: &Value,
    ) -> Result<BTreeMap<String, Changes>, Status> {
        let mut by_version = BTreeMap::new();
        for entry in managers {
            let (version, schema) = self.version_of(entry);
            if version != self.writer.api_version && !by_version.contains_key(version) {
                let old = self.converted(old, version)?;
                let new = self.converted(new, version)?;
                by_version.insert(version.to_owned(), self.compare(&old, &new, schema));
            }
        }
        Ok(by_version)
    }

    /// Removes what the manager applied last time, does not mention now, and nobody else owns.
    pub fn prune(
        &self,
        merged: Value,
        others: &[Entry],
        mine: &Entry,
        last: &Entry,
    ) -> Result<Value, Status> {
        if last.api_version == mine.api_version && set::is_subset(&last.fields, &mine.fields) {
            return Ok(merged);
        }

        let (last_version, last_schema) = self.version_of(last);
        let last_fields = walk::with_named_fields(&last.fields, Some(last_schema));
        let mut result = self.converted(&merged, last_version)?.into_owned();
        let mut pruned = result.clone();
        walk::remove(&mut pruned, &last_fields, Some(last_schema));

        // The version that was pruned comes first, since a conversion may need the fields that are restored in it.
        let mut owned_by_version: BTreeMap<(bool, &str), (&Schema, Set)> = BTreeMap::new();
        for entry in others.iter().chain([mine]) {
            let (version, schema) = self.version_of(entry);
            let (_, owned) =
                owned_by_version.entry((version != last_version, version)).or_insert((schema, Set::new()));
            set::union(owned, &walk::with_named_fields(&entry.fields, Some(schema)));
        }

        // Restore the removed fields that a manager still owns.
        for ((_, version), (schema, owned)) in owned_by_version {
            let mut restored = self.converted(&merged, version)?.into_owned();
            let mut unowned = missing(&restored, &*self.converted(&pruned, version)?, schema);
            set::subtract(&mut unowned, &owned);
            walk::remove(&mut restored, &unowned, Some(schema));
            pruned = restored;
        }

        // Also restore their descendants that were never applied.
        let gone = missing(&result, &*self.converted(&pruned, last_version)?, last_schema);
        let gone = set::intersection(&gone, &last_fields);
        if gone.is_empty() {
            return Ok(merged);
        }

        walk::remove(&mut result, &gone, Some(last_schema));
        if last_version != self.writer.api_version {
            self.versions.convert(&mut result, self.writer.api_version)?;
        }
        Ok(result)
    }
}

/// The fields of `whole` that `part` lacks.
fn missing(whole: &Value, part: &Value, schema: &Schema) -> Set {
    let fields =
        |object: &Value| walk::with_named_fields(&walk::fields_of(object, Some(schema)), Some(schema));
    let mut missing = fields(whole);
    set::subtract(&mut missing, &fields(part));
    missing
}
