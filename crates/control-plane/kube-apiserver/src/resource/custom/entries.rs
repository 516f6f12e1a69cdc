//! The served versions of a definition, as rows of the table.

use std::collections::HashSet;
use std::sync::{Arc, OnceLock};

use api::scale::Scale;
use api::table::custom::CustomTable;
use apimachinery::object::Encoded;
use apimachinery::resources::{api_version, version_rank};
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::schemas::Schemas;
use super::{CLUSTER, CustomResource, NAMESPACED};
use crate::admission::webhooks::conversion::Conversion;
use crate::cache::{ResourceCache, ResourceKind};
use crate::interfaces::Objects;
use crate::resource::origin::Origin;
use crate::resource::{Entry, Subresource, meta};

/// Interns `text` for the life of the process, so that CRD updates do not grow memory.
fn interned(text: &str) -> &'static str {
    static ALL: OnceLock<Mutex<HashSet<&'static str>>> = OnceLock::new();
    let mut all = ALL.get_or_init(Mutex::default).lock();
    if let Some(there) = all.get(text) {
        return there;
    }
    let kept: &'static str = Box::leak(text.to_owned().into_boxed_str());
    all.insert(kept);
    kept
}

pub fn texts(value: &Value) -> Vec<String> {
    value.as_array().into_iter().flatten().filter_map(|v| v.as_str().map(str::to_owned)).collect()
}

/// `.spec.x` → `spec.x`
fn plain_path(path: &str) -> &str {
    path.trim_start_matches('.')
}

/// The warning for a deprecated `version`: its custom text, or a default that recommends the newest higher version that
/// is served and not deprecated.
fn deprecation_warning(spec: &Value, version: &Value) -> String {
    if version["deprecated"] != true {
        return String::new();
    }
    if let Some(own) = version["deprecationWarning"].as_str() {
        return own.to_owned();
    }
    let text = |v: &Value| v.as_str().unwrap_or_default().to_owned();
    let (group, kind, name) = (text(&spec["group"]), text(&spec["names"]["kind"]), text(&version["name"]));
    let better = spec["versions"]
        .as_array()
        .into_iter()
        .flatten()
        .filter(|v| v["served"] == true && v["deprecated"] != true)
        .map(|v| text(&v["name"]))
        .filter(|other| version_rank(other) < version_rank(&name))
        .min_by_key(|other| version_rank(other));
    match better {
        Some(better) => format!("{group}/{name} {kind} is deprecated; use {group}/{better} {kind}"),
        None => format!("{group}/{name} {kind} is deprecated"),
    }
}

/// Describes a CRD's objects to their watch cache.
pub fn cache_kind(definition: &Value) -> ResourceKind {
    let group = definition["spec"]["group"].as_str().unwrap_or_default();
    let plural = definition["spec"]["names"]["plural"].as_str().unwrap_or_default();
    ResourceKind { prefix: format!("{group}/{plural}/"), fields: Arc::new(|_| Vec::new()), decoder: None }
}

/// The rows of a definition.
#[derive(Default)]
pub struct Entries {
    pub served: Vec<Arc<Entry>>,
    /// Of the storage version, served or not.
    pub stored: Option<Arc<Entry>>,
}

/// The rows of a definition; `value` is its [outline](outline::read).
pub fn entries(
    definition: &Arc<Encoded>,
    value: &Value,
    cache: &Arc<ResourceCache>,
    objects: &Arc<dyn Objects>,
) -> Entries {
    let spec = &value["spec"];
    let text = |v: &Value| v.as_str().unwrap_or_default().to_owned();
    let names = &spec["names"];
    let group = text(&spec["group"]);
    let namespaced = spec["scope"] == "Namespaced";
    let rules = if namespaced { &NAMESPACED } else { &CLUSTER };
    let versions: Vec<&Value> = spec["versions"].as_array().into_iter().flatten().collect();
    let Some(stored) = versions.iter().find(|v| v["storage"] == true) else { return Entries::default() };
    let storage_version = text(&stored["name"]);
    let schemas = Arc::new(Schemas::new(definition.clone()));
    let served =
        versions.iter().filter(|v| v["served"] == true).map(|v| text(&v["name"])).collect::<Arc<[_]>>();
    let verbs = |verbs: &[&str]| verbs.iter().map(|v| (*v).to_owned()).collect::<Vec<_>>();
    let conversion = Conversion::new(objects.clone(), spec).map(Arc::new);
    let origin = Arc::new(Origin::new(definition.clone(), objects.clone()));
    let mut entries = Entries::default();
    for version in versions.iter().filter(|v| v["served"] == true || v["storage"] == true) {
        let name = text(&version["name"]);
        let subresources = &version["subresources"];
        let has_status = subresources["status"].is_object();
        let scale = subresources["scale"].is_object().then(|| {
            let at =
                |field: &str| interned(plain_path(subresources["scale"][field].as_str().unwrap_or_default()));
            Scale {
                spec_replicas: at("specReplicasPath"),
                status_replicas: at("statusReplicasPath"),
                selector: at("labelSelectorPath"),
            }
        });
        let mut subs = Vec::new();
        if has_status {
            subs.push(Subresource {
                name: "status".to_owned(),
                kind: text(&names["kind"]),
                group_version: None,
                verbs: verbs(&["get", "patch", "update"]),
            });
        }
        if scale.is_some() {
            subs.push(Subresource {
                name: "scale".to_owned(),
                kind: "Scale".to_owned(),
                group_version: Some(("autoscaling".to_owned(), "v1".to_owned())),
                verbs: verbs(&["get", "patch", "update"]),
            });
        }
        let labels = version["selectableFields"].as_array().into_iter().flatten();
        let storage_api_version = api_version(&group, &storage_version);
        let custom = CustomResource {
            rules,
            stored_prefix: format!("{{\"apiVersion\":{},", json!(storage_api_version)),
            defined_at: definition.resource_version,
            unchanged: Default::default(),
            cache: cache.clone(),
            version: name.clone(),
            schemas: schemas.clone(),
            checks: OnceLock::new(),
            has_defaults: version["schema"]["hasDefaults"] == true,
            served: served.clone(),
            api_version: api_version(&group, &name),
            storage_api_version,
            table: CustomTable::new(version),
            labels: labels.filter_map(|f| f["jsonPath"].as_str().map(|p| plain_path(p).to_owned())).collect(),
            selectable_fields: version["selectableFields"].clone(),
            has_status,
            scale,
            preserve_unknown: spec["preserveUnknownFields"] == true,
            terminating: meta::is_deleting(value),
            deprecation_warning: deprecation_warning(spec, version),
            conversion: conversion.clone(),
            fingerprint: format!("{}/{}", definition.uid(), value["metadata"]["generation"]),
        };
        let entry = Arc::new(Entry {
            group: group.clone(),
            version: name,
            resource: text(&names["plural"]),
            kind: text(&names["kind"]),
            list_kind: match names["listKind"].as_str() {
                Some(kind) if !kind.is_empty() => kind.to_owned(),
                _ => format!("{}List", text(&names["kind"])),
            },
            singular: match names["singular"].as_str() {
                Some(singular) if !singular.is_empty() => singular.to_owned(),
                _ => text(&names["kind"]).to_lowercase(),
            },
            short_names: texts(&names["shortNames"]),
            categories: texts(&names["categories"]),
            verbs: verbs(&[
                "delete",
                "deletecollection",
                "get",
                "list",
                "patch",
                "create",
                "update",
                "watch",
            ]),
            namespaced,
            subresources: subs,
            rules,
            strategy: Arc::new(custom),
            cache: Some(cache.clone()),
            origin: Some(origin.clone()),
            storage_version: storage_version.clone(),
            storage_group: group.clone(),
        });
        if version["storage"] == true {
            entries.stored = Some(entry.clone());
        }
        if version["served"] == true {
            entries.served.push(entry);
        }
    }
    entries
}
