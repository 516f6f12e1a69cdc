//! The Secrets and ConfigMaps in which Helm records its releases. Pure.

use std::collections::BTreeSet;

use serde_json::Value;

use crate::object::{Id, SECRET, kind, namespace};
use crate::values::differ;

/// Whether this is Helm's record of a release.
pub fn is_record(object: &Value) -> bool {
    match kind(object) {
        SECRET => object["type"] == "helm.sh/release.v1",
        ("", "ConfigMap") => object["metadata"]["labels"]["owner"] == "helm",
        _ => false,
    }
}

/// Drops from `saved` the records of the releases that have other records now, and returns a sentence for each release.
/// A record that equals a saved one does not count: an interrupted command may have created it.
pub fn omit_installed_releases(saved: &mut Vec<Value>, live: &[Value]) -> Vec<String> {
    let release = |record: &Value| {
        let name = record["metadata"]["labels"]["name"].as_str().filter(|_| is_record(record))?;
        Some((namespace(record).to_owned(), name.to_owned()))
    };
    let is_saved =
        |record: &Value| saved.iter().any(|other| Id::of(other) == Id::of(record) && !differ(other, record));
    let installed: BTreeSet<_> =
        live.iter().filter(|record| is_record(record) && !is_saved(record)).filter_map(release).collect();

    let omitted: BTreeSet<_> =
        saved.iter().filter_map(release).filter(|found| installed.contains(found)).collect();
    saved.retain(|object| release(object).is_none_or(|found| !omitted.contains(&found)));

    omitted
        .iter()
        .map(|(_, name)| {
            format!(
                "the Helm release {name} exists and keeps its history, so its saved revisions do not return"
            )
        })
        .collect()
}
