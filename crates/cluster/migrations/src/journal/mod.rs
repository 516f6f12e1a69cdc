//! Converts the records of restores, updates, moves and undos, which are ConfigMaps in `kube-system`.
//!
//! No progress is stored: a restored snapshot brings old records back, so a server looks for them at each start. The
//! journal is written first, and the ConfigMaps that it replaces are deleted afterwards.

mod convert;
#[cfg(test)]
mod tests;

use std::path::Path;

use anyhow::{Context, Result};
use client::JsonApi;
use serde_json::{Map, Value, json};

use crate::steps::{self, Progress};
use convert::{Records, STEPS};

const CONFIG_MAPS: &str = "/api/v1/namespaces/kube-system/configmaps";
const JOURNAL: &str = "isopod-journal";
/// An empty ConfigMap, whose UID is signed together with the journal's rebinding.
const SEAL: &str = "isopod-journal-seal";
/// The status of the backups, in which Isopod 0.5.0 and earlier kept unfinished restores.
const BACKUP_STATUS: &str = "isopod-backup";
/// Begins the name of each ConfigMap in which Isopod 0.5.0 and 0.6.0 kept an unfinished update.
const UPDATE_PREFIX: &str = "isopod-update-";
/// The unfinished rebinding of Isopod 0.6.0 and earlier.
const REBINDING: &str = "isopod-volume-move";

/// Brings the journal into its current form. `ca_key` is the file with the key of the cluster's CA, which signs
/// rebindings. Fails if another server or a command has written meanwhile, and can then be repeated.
pub async fn migrate(api: &JsonApi, ca_key: &Path, is_on_trial: bool) -> Result<()> {
    let config_maps = read(api).await.context("read the journal")?;
    let named = |name: &str| config_maps.iter().find(|config_map| name_of(config_map) == name);
    let updates = config_maps.iter().filter(|config_map| name_of(config_map).starts_with(UPDATE_PREFIX));

    let stored_jobs = named(JOURNAL).map(jobs_in).unwrap_or_default();
    let mut records = Records {
        jobs: stored_jobs.clone(),
        backup_status: named(BACKUP_STATUS).and_then(|status| parse(&status["data"]["status"])),
        updates: updates.cloned().collect(),
        rebinding: named(REBINDING).cloned(),
        seal: named(SEAL).cloned(),
        ..Records::default()
    };
    if records.rebinding.is_some() {
        records.ca_key = std::fs::read(ca_key).context("read the key of the cluster's CA")?;
    }
    if records.needs_seal() {
        records.seal = Some(api.post(CONFIG_MAPS, &config_map(SEAL, json!({}))).await?);
    }
    steps::run(STEPS, &mut records, Progress::default(), is_on_trial, |_, _| Ok(()))?;

    let changed = records.jobs.iter().filter(|(id, job)| stored_jobs.get(*id) != Some(job));
    let data: Map<String, Value> = changed.map(|(id, job)| (id.clone(), job.to_string().into())).collect();
    if !data.is_empty() {
        write(api, JOURNAL, named(JOURNAL), data.into()).await?;
    }

    if let Some(status) = records.converted_backup_status {
        write(api, BACKUP_STATUS, named(BACKUP_STATUS), json!({"status": status.to_string()})).await?;
    }
    for replaced in &records.replaced {
        let (name, uid) = (name_of(replaced), replaced["metadata"]["uid"].as_str().unwrap_or_default());
        let deleted = api.delete_exactly(&format!("{CONFIG_MAPS}/{name}"), uid, json!({})).await;
        deleted.with_context(|| format!("delete the ConfigMap kube-system/{name}"))?;
    }
    Ok(())
}

/// The journal is read before the ConfigMaps that it replaces. A write of it then fails if another server has converted
/// one of those since, and so cannot bring back work that has ended.
async fn read(api: &JsonApi) -> Result<Vec<Value>> {
    let mut found = Vec::from_iter(api.find(&format!("{CONFIG_MAPS}/{JOURNAL}")).await?);

    for listed in api.listing_metadata().list(CONFIG_MAPS).await? {
        let name = name_of(&listed);
        if [SEAL, BACKUP_STATUS, REBINDING].contains(&name) || name.starts_with(UPDATE_PREFIX) {
            found.extend(api.find(&format!("{CONFIG_MAPS}/{name}")).await?);
        }
    }
    Ok(found)
}

/// Sets the keys of `data`, unless the ConfigMap has changed since it was `read`.
async fn write(api: &JsonApi, name: &str, read: Option<&Value>, data: Value) -> Result<()> {
    let mut object = config_map(name, data);
    let written = match read {
        Some(read) => {
            object["metadata"]["resourceVersion"] = read["metadata"]["resourceVersion"].clone();
            api.merge_patch(&format!("{CONFIG_MAPS}/{name}"), &object).await
        }
        None => api.post(CONFIG_MAPS, &object).await,
    };
    written.map(drop).with_context(|| format!("write the ConfigMap kube-system/{name}"))
}

fn config_map(name: &str, data: Value) -> Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": data})
}

fn name_of(config_map: &Value) -> &str {
    config_map["metadata"]["name"].as_str().unwrap_or_default()
}

/// A damaged job is `null` here, and stays as it is, because the journal's reader reports it.
fn jobs_in(journal: &Value) -> Map<String, Value> {
    let texts = journal["data"].as_object().into_iter().flatten();
    texts.map(|(id, text)| (id.clone(), parse(text).unwrap_or_default())).collect()
}

/// The object in a value of a ConfigMap.
fn parse(text: &Value) -> Option<Value> {
    serde_json::from_str(text.as_str()?).ok().filter(Value::is_object)
}
