//! The Secrets and ConfigMaps in which Helm records its releases. Pure.

use std::collections::BTreeSet;

use serde_json::Value;

use crate::object::{Id, SECRET, kind, namespace};
use crate::values::differ;

/// Whether the object is a Secret or ConfigMap in which Helm records a revision of a release.
pub fn is_record(object: &Value) -> bool {
    match kind(object) {
        SECRET => object["type"] == "helm.sh/release.v1",
        ("", "ConfigMap") => object["metadata"]["labels"]["owner"] == "helm",
        _ => false,
    }
}

/// The revision for a `helm rollback`: the newest one among a release's `records` that was deployed, not counting the
/// last revision. `None` if there is none. A `helm rollback` without a revision would go to the last but one, even if
/// that has failed.
pub fn revision_before_last(records: &[Value]) -> Option<u64> {
    let number = |record: &Value| record["metadata"]["labels"]["version"].as_str()?.parse::<u64>().ok();
    let was_deployed = |record: &&Value| {
        matches!(record["metadata"]["labels"]["status"].as_str(), Some("deployed" | "superseded"))
    };

    let last = records.iter().filter_map(number).max()?;
    records.iter().filter(was_deployed).filter_map(number).filter(|revision| *revision < last).max()
}

/// Removes from `saved` the Helm records of each release that has other records in `live`, so that an installed release
/// keeps its history. Returns a note for the user about each such release. A live record that equals a saved record
/// does not count, because an interrupted command may have created it.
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

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_rollback_passes_over_failed_revisions() {
        for (statuses, expected) in [
            (&["superseded", "superseded", "deployed"][..], Some(2)),
            (&["deployed", "failed", "failed"], Some(1)),
            (&["superseded", "failed", "deployed"], Some(1)),
            (&["deployed"], None),
        ] {
            let records = statuses.iter().zip(1..).map(|(status, number): (_, u64)| {
                json!({"metadata": {"labels": {"status": status, "version": number.to_string()}}})
            });
            assert_eq!(revision_before_last(&records.collect::<Vec<_>>()), expected, "{statuses:?}");
        }
    }
}
