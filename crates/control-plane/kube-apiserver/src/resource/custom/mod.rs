//! Custom resources: what a CustomResourceDefinition adds to a row of the table.

mod entries;
pub mod outline;
mod schemas;
mod unchanged;

use std::sync::{Arc, OnceLock};

use api::scale::Scale;
use api::strategy::{DEFAULT, Errors, Rules};
use api::table::custom::CustomTable;
use apimachinery::codec::projection::Projection;
use apimachinery::field_path::Path;
use apimachinery::object::Encoded;
use apimachinery::schema::Schema;
use apimachinery::selector::FieldSelector;
use apimachinery::status::{FieldError, FieldErrorKind, Status, quote};
use jiff::Timestamp;
use serde_json::{Value, json};

use super::{Entry, Fields, Findings, Resource, meta};
use crate::admission::webhooks::conversion::Conversion;
use crate::cache::ResourceCache;
use schemas::{Checks, Schemas};
use unchanged::Unchanged;

pub use entries::{cache_kind, entries, texts};

/// The rules shared by all custom resources.
static NAMESPACED: Rules =
    Rules { namespaced: true, unconditional_update: false, warnings: warn_of_finalizers, ..DEFAULT };
static CLUSTER: Rules = Rules { namespaced: false, ..NAMESPACED };

/// Warnings about the names of newly added finalizers.
fn warn_of_finalizers(new: &Value, old: Option<&Value>) -> Vec<String> {
    let before = old.map(meta::finalizers).unwrap_or_default();
    let mut added = meta::finalizers(new);
    added.retain(|f| {
        !f.contains('/')
            && !before.contains(f)
            && !matches!(&**f, "kubernetes" | "orphan" | "foregroundDeletion")
    });
    added.sort();
    added.dedup();
    let warning = |name: &String| {
        let path = if name.contains('.') { " including a path (/)" } else { "" };
        format!(
            "metadata.finalizers: {}: prefer a domain-qualified finalizer name{path} to avoid accidental conflicts with \
             other finalizer writers",
            quote(name)
        )
    };
    added.iter().map(warning).collect()
}

/// One served version of a custom resource. What clients write is in this version until it is stored.
pub struct CustomResource {
    rules: &'static Rules,
    api_version: String,
    storage_api_version: String,
    version: String,
    schemas: Arc<Schemas>,
    checks: OnceLock<Checks>,
    /// Names of the versions that are served.
    served: Arc<[String]>,
    /// The JSON prefix of objects in the storage version: fields are sorted by name, so `apiVersion` comes first.
    stored_prefix: String,
    /// The revision of the CRD. Older objects may have fields that the schema has lost since.
    defined_at: u64,
    unchanged: Unchanged,
    cache: Arc<ResourceCache>,
    table: CustomTable,
    /// The field labels of this version.
    labels: Vec<String>,
    selectable_fields: Value,
    has_status: bool,
    scale: Option<Scale>,
    preserve_unknown: bool,
    terminating: bool,
    /// The deprecation warning; empty unless the version is deprecated.
    deprecation_warning: String,
    has_defaults: bool,
    /// Set where objects of other versions are converted by a webhook.
    conversion: Option<Arc<Conversion>>,
    fingerprint: String,
}

fn field_text(object: &Value, name: &str) -> String {
    match name.split('.').try_fold(object, |value, member| value.get(member)) {
        None | Some(Value::Null) => String::new(),
        Some(Value::String(text)) => text.clone(),
        Some(other) => other.to_string(),
    }
}

/// Validates the optional replica count at `path`.
fn replicas(object: &Value, path: &str) -> Option<FieldError> {
    let shown = Path::new(&format!(".{path}"));
    let other = |at: &str, value: &Value, wanted: &str| {
        let found = match value {
            Value::Array(_) => "[]interface {}",
            Value::Object(_) => "map[string]interface {}",
            other => apimachinery::go::kind(other),
        };
        let value = apimachinery::go::plain(value);
        let why = format!("{at} accessor error: {value} is of the type {found}, expected {wanted}");
        Some(FieldError::invalid(&shown, 0, why))
    };
    let (mut value, mut at) = (object, String::new());
    for name in path.split('.') {
        let Some(members) = value.as_object() else {
            return other(&format!("{at}.{name}"), value, "map[string]interface{}")
                .filter(|_| !value.is_null());
        };
        value = members.get(name)?;
        at.push('.');
        at.push_str(name);
    }
    match value.as_i64() {
        None if value.is_null() => None,
        None => other(&at, value, "int64"),
        Some(n) if n < 0 => Some(FieldError::invalid(&shown, n, "should be a non-negative integer")),
        Some(n) if n > i64::from(i32::MAX) => {
            Some(FieldError::invalid(&shown, n, format!("should be less than or equal to {}", i32::MAX)))
        }
        Some(_) => None,
    }
}

impl CustomResource {
    fn own_schema(&self) -> &Schema {
        static NONE: OnceLock<Arc<Schema>> = OnceLock::new();
        let own = self.schemas.find(&self.api_version).map(|v| &*v.schema);
        // A served version always exists in the CRD that it was built from.
        own.unwrap_or_else(|| NONE.get_or_init(|| Schema::custom(&Value::Null)))
    }

    fn checks(&self) -> &Checks {
        self.checks.get_or_init(|| self.schemas.checks(&self.version, self.has_status))
    }

    fn keep_status(&self, new: &mut Value, old: &Value) {
        if self.has_status
            && let Some(members) = new.as_object_mut()
        {
            match old.get("status") {
                Some(status) => members.insert("status".to_owned(), status.clone()),
                None => members.remove("status"),
            };
        }
    }

    /// Increments the generation if anything other than metadata and status changes.
    fn count_generation(&self, new: &mut Value, old: &Value) {
        let counted = |key: &str| key != "metadata" && !(self.has_status && key == "status");
        let (Some(a), Some(b)) = (new.as_object(), old.as_object()) else { return };
        let changed = a.iter().any(|(k, v)| counted(k) && b.get(k) != Some(v))
            || b.keys().any(|k| counted(k) && !a.contains_key(k));
        let generation = old["metadata"]["generation"].as_i64().unwrap_or(0) + i64::from(changed);
        meta::set(new, "generation", generation);
    }

    /// Validates an object, or only its status, against its previous state. Errors in unchanged values are ratcheted
    /// and returned as warnings.
    fn check(&self, object: &Value, old: Option<&Value>, status: bool) -> Findings {
        let mut errors = match (old, status) {
            (Some(old), true) => self.check_status(object, old),
            (Some(old), false) => self.checks().validator.validate_update(object, old),
            (None, _) => self.checks().validator.validate(object),
        };
        // An object from before its lists became sets or maps stays writable until it has no duplicates left.
        let is_duplicate = |error: &FieldError| matches!(error.kind, FieldErrorKind::Duplicate);
        if errors.iter().any(is_duplicate)
            && old.is_some_and(|old| self.checks().validator.validate(old).iter().any(is_duplicate))
        {
            errors.retain(|error| !is_duplicate(error));
        }
        if let Some(scale) = &self.scale {
            let spec = (!status).then_some(scale.spec_replicas);
            errors.extend(
                spec.into_iter().chain([scale.status_replicas]).filter_map(|path| replicas(object, path)),
            );
        }
        let schema = self.schemas.find(&self.api_version).filter(|v| v.has_embedded);
        if let Some(version) = schema {
            api::embedded::validate(&mut errors, object, &version.schema, &api::path::Path::ROOT);
        }
        let Some(rules) = &self.checks().rules else { return Findings { errors, warnings: Vec::new() } };
        let blocks = |e: &FieldError| {
            use FieldErrorKind::{NotSupported, Required, TooLong, TooMany, TypeInvalid};
            matches!(e.kind, NotSupported | Required | TooLong | TooMany | TypeInvalid)
        };
        if errors.iter().any(blocks) {
            let detail = "some validation rules were not checked because the object was invalid; correct the existing errors to complete validation";
            errors.push(FieldError::invalid(&Path::root(), Value::Null, detail));
            return Findings { errors, warnings: Vec::new() };
        }
        let findings = rules.validate(object, old);
        errors.extend(findings.errors);
        Findings { errors, warnings: findings.warnings }
    }

    fn check_status(&self, object: &Value, old: &Value) -> Errors {
        let (Some(validator), Some(status)) = (&self.checks().status_validator, object.get("status")) else {
            return Vec::new();
        };
        let mut errors = validator.validate_update(status, &old["status"]);
        for error in &mut errors {
            error.path = match error.path.as_str() {
                "<nil>" => "status".to_owned(),
                index if index.starts_with('[') => format!("status{index}"),
                path => format!("status.{path}"),
            };
        }
        errors
    }

    /// The schema of a version, such as `example.com/v1`.
    fn schema_of(&self, api_version: &str) -> Option<&Schema> {
        self.schemas.find(api_version).map(|v| &*v.schema)
    }

    /// Prunes the fields that the schema does not define.
    fn fit(&self, object: &mut Value, schema: &Schema) {
        if !self.preserve_unknown {
            apimachinery::prune::prune(object, schema);
            apimachinery::prune::nulls(object, schema);
        }
    }

    fn change_version(&self, object: &mut Value, to: &str) -> Result<(), Status> {
        // Server-side apply converts objects from which it has removed everything. Webhooks do not expect those.
        let is_blank = object
            .as_object()
            .is_some_and(|fields| fields.keys().all(|name| name == "apiVersion" || name == "kind"));
        if !is_blank && let Some(conversion) = &self.conversion {
            *object = conversion.convert_blocking(object.take(), to)?;
            return Ok(());
        }
        object["apiVersion"] = json!(to);
        Ok(())
    }
}

/// Drops the empty metadata fields that an apply or a webhook has left. Decoding drops them from all other writes, which
/// would then count as changes.
fn drop_empty_metadata(object: &mut Value) {
    let Some(Value::Object(metadata)) = object.get_mut("metadata") else { return };
    metadata.retain(|_, value| match value {
        Value::Null => false,
        Value::String(text) => !text.is_empty(),
        Value::Array(items) => !items.is_empty(),
        Value::Object(members) => !members.is_empty(),
        Value::Bool(_) | Value::Number(_) => true,
    });
}

fn drop_empty_embedded_metadata(value: &mut Value, schema: &Schema) {
    if schema.embedded() {
        drop_empty_metadata(value);
    }
    match (value, schema.items()) {
        (Value::Array(items), Some(schema)) => {
            items.iter_mut().for_each(|item| drop_empty_embedded_metadata(item, schema))
        }
        (Value::Object(members), _) => {
            for (name, member) in members {
                if let Some(schema) = schema.member(name) {
                    drop_empty_embedded_metadata(member, schema);
                }
            }
        }
        _ => {}
    }
}

/// Restores everything from `old` except the status and the managed fields.
fn keep_all_but_status(new: &mut Value, old: &Value) {
    let (status, managed) = (new.get("status").cloned(), new["metadata"]["managedFields"].clone());
    let version = meta::text(new, "resourceVersion").to_owned();
    *new = old.clone();
    meta::set(new, "resourceVersion", version);
    if managed.is_null() {
        meta::clear(new, "managedFields");
    } else {
        meta::set(new, "managedFields", managed);
    }
    if let Some(members) = new.as_object_mut() {
        match status {
            Some(status) => members.insert("status".to_owned(), status),
            None => members.remove("status"),
        };
    }
}

impl Resource for CustomResource {
    fn schema(&self) -> Option<&Schema> {
        Some(self.own_schema())
    }

    fn is_unstructured(&self) -> bool {
        true
    }

    /// As upstream, missing fields get the defaults of the version that the object is stored in.
    fn read_stored(&self, object: &mut Value) -> Result<(), Status> {
        let stored_in = object["apiVersion"].as_str().unwrap_or_default();
        if let Some(version) = self.schemas.find(stored_in) {
            self.fit(object, &version.schema);
            version.apply_defaults(object);
        }
        self.convert(object, &self.api_version)
    }

    fn to_stored(&self, object: &mut Value) -> Result<(), Status> {
        self.convert(object, &self.storage_api_version)
    }

    fn read_request(&self, _object: &mut Value) {}

    fn to_request(&self, _object: &mut Value) {}

    fn works_in_request_version(&self) -> bool {
        true
    }

    fn is_current(&self, object: &Encoded) -> bool {
        if self.api_version != self.storage_api_version
            || !object.body.starts_with(self.stored_prefix.as_bytes())
        {
            return false;
        }
        // Even a new object can lack defaults: those of the status, which its creation has dropped.
        if object.resource_version > self.defined_at && !self.has_defaults {
            return true;
        }

        self.unchanged.get(&object.body, self.cache.len(), || {
            let Ok(stored) = serde_json::from_slice::<Value>(&object.body) else { return false };
            let mut read = stored.clone();
            self.read_stored(&mut read).is_ok() && read == stored
        })
    }

    fn differs_from_stored(&self, read: &Value, stored: &Encoded) -> Result<bool, Status> {
        let mut rewritten = read.clone();
        self.to_stored(&mut rewritten)?;
        Ok(!meta::same(&rewritten, &stored.to_value().map_err(Status::internal)?))
    }

    fn convert(&self, object: &mut Value, to: &str) -> Result<(), Status> {
        let from = object["apiVersion"].as_str().unwrap_or_default();
        if from == to {
            return Ok(());
        }
        self.change_version(object, to)?;
        if let Some(schema) = self.schema_of(to) {
            self.fit(object, schema);
        }
        Ok(())
    }

    fn other_versions(&self) -> Vec<(String, String)> {
        let group = self.api_version.split_once('/').map_or("", |(group, _)| group);
        let others = self.served.iter().filter(|version| **version != self.version);
        others.map(|version| (group.to_owned(), version.clone())).collect()
    }

    fn custom_schema(&self, api_version: &str) -> Option<&Schema> {
        self.schema_of(api_version)
    }

    /// As upstream, webhook-converted objects are not checked against a schema.
    fn owner_schema(&self, api_version: &str) -> Option<&Schema> {
        if self.conversion.is_some() { None } else { self.schema_of(api_version) }
    }

    fn converted_schema(&self, api_version: &str) -> Option<&Schema> {
        self.schema_of(api_version).filter(|_| self.conversion.is_some())
    }

    fn defaults(&self, object: &mut Value) {
        if self.has_defaults
            && let Some(version) = self.schemas.find(&self.api_version)
        {
            version.apply_defaults(object);
        }
    }

    fn prune(&self, object: &mut Value) {
        if !self.preserve_unknown {
            apimachinery::prune::prune(object, self.own_schema());
        }
        drop_empty_metadata(object);
        if self.schemas.find(&self.api_version).is_some_and(|version| version.has_embedded) {
            drop_empty_embedded_metadata(object, self.own_schema());
        }
    }

    fn refuses_new(&self) -> Option<&'static str> {
        self.terminating.then_some("create not allowed while custom resource definition is terminating")
    }

    fn prepare_for_create(&self, object: &mut Value) {
        self.rules.prepare_for_create(object);
        if self.has_status
            && let Some(members) = object.as_object_mut()
        {
            members.remove("status");
        }
        meta::set(object, "generation", 1);
    }

    fn prepare_for_update(&self, subresource: &str, new: &mut Value, old: &Value, _now: &dyn Fn() -> String) {
        match subresource {
            "status" => return keep_all_but_status(new, old),
            "" => self.rules.prepare_for_update(new, old),
            _ => {}
        }
        self.keep_status(new, old);
        self.count_generation(new, old);
    }

    fn validate(&self, object: &Value) -> Errors {
        let mut errors = self.rules.validate(object);
        errors.extend(self.check(object, None, false).errors);
        errors
    }

    fn validate_update(&self, subresource: &str, new: &Value, old: &Value) -> Findings {
        let mut errors = self.rules.validate_subresource_update(subresource, new, old);
        let found = self.check(new, Some(old), subresource == "status");
        errors.extend(found.errors);
        Findings { errors, warnings: found.warnings }
    }

    fn warnings(&self, subresource: &str, object: &Value, old: Option<&Value>) -> Vec<String> {
        if subresource == "status" { Vec::new() } else { self.rules.warnings(object, old) }
    }

    fn reset_fields(&self, status: bool) -> Fields {
        const STATUS: Fields = &[&["status"]];
        const REST: Fields = &[&["spec"], &["metadata"]];
        match (status, self.has_status) {
            (true, _) => REST,
            (false, true) => STATUS,
            (false, false) => &[],
        }
    }

    fn scale(&self) -> Option<Scale> {
        self.scale
    }

    fn deprecation_warning(&self) -> &str {
        &self.deprecation_warning
    }

    /// None are cached: they change with the definition's fields, defaults and conversion, while the object does not.
    fn selectable_fields(&self, _object: &Value) -> Vec<(&'static str, String)> {
        Vec::new()
    }

    fn field_label(&self, label: &str) -> Result<String, Status> {
        if matches!(label, "metadata.name" | "metadata.namespace") || self.labels.iter().any(|l| l == label) {
            return Ok(label.to_owned());
        }
        Err(Status::bad_request(format!("field label not supported: {label}")))
    }

    fn selects_converted(&self, selector: &FieldSelector, object: &Encoded) -> Result<bool, Status> {
        let mut value = object.to_value().map_err(Status::internal)?;
        self.read_stored(&mut value)?;
        Ok(selector.terms().iter().all(|term| (field_text(&value, &term.field) == term.value) == term.equal))
    }

    fn columns(&self) -> Vec<Value> {
        self.table.columns.clone()
    }

    fn projection(&self) -> &Projection {
        &self.table.projection
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        self.table.row(object, now)
    }

    fn open_api(&self, entry: &Entry) -> Option<apimachinery::openapi::CustomResource> {
        Some(apimachinery::openapi::CustomResource {
            group: entry.group.clone(),
            version: entry.version.clone(),
            plural: entry.resource.clone(),
            kind: entry.kind.clone(),
            list_kind: entry.list_kind.clone(),
            namespaced: entry.namespaced,
            schema: self.schemas.open_api(&self.version),
            preserve_unknown: self.preserve_unknown,
            status: self.has_status,
            scale: self.scale.is_some(),
            selectable_fields: self.selectable_fields.clone(),
        })
    }

    fn open_api_schema(&self) -> Option<Value> {
        Some(self.schemas.open_api(&self.version))
    }

    fn fingerprint(&self) -> &str {
        &self.fingerprint
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replicas_are_numbers() {
        for (object, want) in [
            (json!({}), ""),
            (json!({"spec": null}), ""),
            (json!({"spec": {"n": 3}}), ""),
            (json!({"spec": {"n": -1}}), ".spec.n: Invalid value: -1: should be a non-negative integer"),
            (
                json!({"spec": {"n": 2_147_483_648u64}}),
                ".spec.n: Invalid value: 2147483648: should be less than or equal to 2147483647",
            ),
            (
                json!({"spec": {"n": 1.5}}),
                ".spec.n: Invalid value: 0: .spec.n accessor error: 1.5 is of the type float64, expected int64",
            ),
            (
                json!({"spec": "x"}),
                ".spec.n: Invalid value: 0: .spec.n accessor error: x is of the type string, expected \
                 map[string]interface{}",
            ),
        ] {
            let error = replicas(&object, "spec.n").map(|e| e.to_string()).unwrap_or_default();
            assert_eq!(error, want);
        }
    }

    #[test]
    fn new_unqualified_finalizers_get_warnings() {
        let object = |finalizers: &[&str]| json!({"metadata": {"finalizers": finalizers}});
        let new = object(&["b.c", "a", "a/b", "orphan"]);
        let warning = |name: &str, path: &str| {
            format!(
                "metadata.finalizers: \"{name}\": prefer a domain-qualified finalizer name{path} to avoid accidental \
                 conflicts with other finalizer writers"
            )
        };
        let (a, b) = (warning("a", ""), warning("b.c", " including a path (/)"));
        assert_eq!(warn_of_finalizers(&new, None), [a.clone(), b]);
        assert_eq!(warn_of_finalizers(&new, Some(&object(&["b.c"]))), [a]);
    }
}
