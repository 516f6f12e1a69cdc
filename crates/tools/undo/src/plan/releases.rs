//! In which state Helm releases return, and with which objects outside their namespace. Pure.

use std::collections::BTreeSet;

use application::advice;
use history::Entry;
use serde_json::Value;
use terminal::command;

use super::Facts;
use crate::object::{HELM_NAMESPACE, Id, NAMESPACE, SECRET, annotation, kind, namespace, uid};
use crate::recreate;
use crate::values::differ;

/// Whether this is Helm's record of a release.
pub fn is_record(object: &Value) -> bool {
    match kind(object) {
        SECRET => object["type"] == "helm.sh/release.v1",
        ("", "ConfigMap") => object["metadata"]["labels"]["owner"] == "helm",
        _ => false,
    }
}

/// Whether this is Helm's record of a release, as `helm uninstall` marks it.
pub fn is_uninstalling(object: &Value) -> bool {
    is_record(object) && object["metadata"]["labels"]["status"] == "uninstalling"
}

/// The last state of `record` without that mark, among the writes of its name.
pub fn before_uninstall(record: &Value, entries: Vec<Entry>) -> Option<Value> {
    entries
        .into_iter()
        .filter_map(|entry| entry.before)
        .rfind(|state| uid(state) == uid(record) && !is_uninstalling(state))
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

impl Facts {
    /// Those of `deleted` that return with the releases in `scope`. Any tenant can put Helm's annotation on an object
    /// that an administrator then removes, so objects in ordinary namespaces only get a warning.
    pub fn release_parts_outside(&mut self, scope: &str, mut deleted: Vec<Value>) -> Vec<Value> {
        deleted.retain(|object| {
            annotation(object, HELM_NAMESPACE) == Some(scope)
                && namespace(object) != scope
                && Id::of(object) != Id::new(NAMESPACE, "", scope)
        });
        let (trusted, doubtful): (Vec<Value>, Vec<Value>) =
            deleted.into_iter().partition(|object| matches!(namespace(object), "" | "kube-system"));

        for id in recreate::select(doubtful).objects.iter().map(Id::of) {
            let other = &id.namespace;
            self.warnings.push(format!(
                "{id} in {other} stays deleted. If it is part of a Helm release in {scope}, run: {}",
                advice::isopod(command!("undo -n", other, id))
            ));
        }
        trusted
    }
}
