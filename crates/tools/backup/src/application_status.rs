//! The newest backup of each single application, for the console. Each is a [`Status`] of its own, so that it never
//! counts as a backup of the cluster.

use anyhow::Result;
use journal::Journal;
use k8s_openapi::api::core::v1::ConfigMap;
use recovery::connection::Connection;
use recovery::{records, volumes};
use serde_json::{Map, Value, json};

use crate::catalog::Backup;
use crate::index::Index;
use crate::status::Status;

/// In the namespace `kube-system`. Its keys are hashes of the applications' namespaces and names.
pub const CONFIG_MAP: &str = "isopod-application-backups";

/// The entries of the ConfigMap. A damaged one vouches for no backup, and the next backup replaces it.
pub fn statuses(config_map: &ConfigMap) -> impl Iterator<Item = (&str, Status)> {
    let entries = config_map.data.iter().flatten();
    entries.filter_map(|(key, text)| Some((key.as_str(), serde_json::from_str(text).ok()?)))
}

pub(crate) fn record(api: &Connection, backup: &Backup, index: &Index, repository: String) -> Result<()> {
    let mut status = Status::default();
    status.record_backup(backup, index, repository);

    let key = volumes::short_hash(&[backup.application.as_deref().unwrap_or_default()]);
    records::store(api, CONFIG_MAP, json!({key: json!(status).to_string()})).map(drop)
}

/// Removes the entries that vouch for one of the `deleted` backups, here and in the journal.
pub(crate) fn forget(api: &Connection, deleted: &[&Backup]) -> Result<()> {
    let names: Vec<&str> = deleted.iter().map(|backup| backup.name.as_str()).collect();
    Journal::edit(api, |journal| journal.forget_backups(&names))?;

    let stored = records::load(api, CONFIG_MAP)?.unwrap_or_default();
    let removals = removals(&stored, deleted);

    if !removals.is_empty() {
        records::store(api, CONFIG_MAP, removals.into())?;
    }
    Ok(())
}

fn removals(stored: &ConfigMap, deleted: &[&Backup]) -> Map<String, Value> {
    let gone = statuses(stored).filter(|(_, status)| deleted.iter().any(|backup| status.mentions(backup)));
    gone.map(|(key, _)| (key.to_owned(), Value::Null)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::tests::day;
    use crate::lineage::Lineage;

    #[test]
    fn a_stored_entry_vouches_for_its_volumes_until_its_backup_is_deleted() {
        let entry = r#"{"lastBackup":"2026-01-02T03:30:00Z","repositories":["/r"],"volumes":["pvc-1"]}"#;
        let data = [("blog".into(), entry.into()), ("damaged".into(), "{".into())];
        let stored = ConfigMap { data: Some(data.into()), ..ConfigMap::default() };

        let times =
            statuses(&stored).map(|(_, status)| ["pvc-1", "pvc-2"].map(|key| status.of_place(key).time));
        assert_eq!(Vec::from_iter(times), [[Some(day(1)), None]]);

        let [own, other] = [1, 2].map(|number| Backup::begin(Lineage::original("a"), day(number)));
        assert!(removals(&stored, &[&other]).is_empty());
        assert!(removals(&stored, &[&own]).keys().eq(["blog"]));
    }
}
