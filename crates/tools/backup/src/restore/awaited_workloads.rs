//! Remembers that a namespace is getting the files of a backup, until its workloads exist. Nothing else tells a repeat of
//! that restore whether the files are still as they were saved, or whether a newer image has run on them since.

use anyhow::Result;
use client::JsonApi;
use recovery::records;
use serde_json::json;

/// The ConfigMap in `kube-system` with the backups' names by namespace.
const RECORD: &str = "isopod-awaited-workloads";

pub fn backup_of(api: &JsonApi, namespace: &str) -> Result<Option<String>> {
    let record = records::load(api, RECORD)?.unwrap_or_default();
    Ok(records::entry(&record, namespace).map(str::to_owned))
}

pub fn set(api: &JsonApi, namespace: &str, backup: Option<&str>) -> Result<()> {
    if backup_of(api, namespace)?.as_deref() != backup {
        records::store(api, RECORD, json!({namespace: backup}))?;
    }
    Ok(())
}
