//! The ConfigMaps in `kube-system` in which backups and restores keep their state.

use anyhow::{Context, Result};
use client::{JsonApi, unless_absent};
use k8s_openapi::api::core::v1::ConfigMap;
use serde_json::{Value, json};

use crate::wait::Wait;

/// The namespace of these ConfigMaps, in the form that the client's methods take.
pub const SYSTEM: Option<&str> = Some("kube-system");

/// Reads the ConfigMap `name` in `kube-system`. `None` if it does not exist.
pub fn load(api: &JsonApi, name: &str) -> Result<Option<ConfigMap>> {
    api.find_object(SYSTEM, name).wait().with_context(|| format!("read the ConfigMap kube-system/{name}"))
}

/// The value under `key` in a ConfigMap's data.
pub fn entry<'a>(record: &'a ConfigMap, key: &str) -> Option<&'a str> {
    record.data.as_ref()?.get(key).map(String::as_str)
}

/// Patches the ConfigMap `name` in `kube-system`, and returns the result. It sets the keys in `data`, removes the keys
/// that are null there, and creates the ConfigMap if need be.
pub fn store(api: &JsonApi, name: &str, data: Value) -> Result<ConfigMap> {
    let collection = client::Resource::of::<ConfigMap>().path(SYSTEM);
    let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": data});

    let patched = unless_absent(api.merge_patch(&format!("{collection}/{name}"), &object).wait());
    let stored = patched.transpose().unwrap_or_else(|| api.post(&collection, &object).wait());
    Ok(client::view(&stored.with_context(|| format!("write the ConfigMap kube-system/{name}"))?)?)
}
