//! Writes the ConfigMap that holds a namespace's last check for updates.

use std::collections::BTreeSet;

use anyhow::Result;
use application::versions::{CONFIG_MAP, KEY, StoredCheck};
use client::{JsonApi, Resource};
use k8s_openapi::api::core::v1::ConfigMap;
use serde_json::json;

/// How many times a write of the ConfigMap is tried if it conflicts with other checks.
const ATTEMPTS: usize = 5;

/// Applies `edits`, each a namespace and a function that changes the results of update checks in its ConfigMap. Returns
/// the namespaces in which that has worked. For all others together, it prints one warning, which begins with
/// `consequence`.
pub async fn edit_all<'a>(
    api: &JsonApi,
    edits: impl Iterator<Item = (&'a str, impl Fn(&mut StoredCheck))>,
    consequence: &str,
) -> BTreeSet<&'a str> {
    let mut edited = BTreeSet::new();
    let mut failures = Vec::new();
    for (namespace, change) in edits {
        match edit(api, namespace, change).await {
            Ok(()) => drop(edited.insert(namespace)),
            Err(error) => failures.push((namespace, error)),
        }
    }

    if let Some((_, error)) = failures.first() {
        let namespaces = terminal::names(failures.iter().map(|(namespace, _)| namespace));
        terminal::note!("warning: {consequence}, because it cannot be stored in {namespaces}: {error:#}");
    }
    edited
}

async fn edit(api: &JsonApi, namespace: &str, change: impl Fn(&mut StoredCheck)) -> Result<()> {
    let resource = Resource::of::<ConfigMap>();
    let path = resource.object_path(Some(namespace), CONFIG_MAP)?;

    for _ in 0..ATTEMPTS {
        let found = api.find(&path).await?;
        let before = found.as_ref().map(StoredCheck::of).unwrap_or_default();
        let mut after = before.clone();
        change(&mut after);
        if after == before {
            return Ok(());
        }

        let data = json!({KEY: serde_json::to_string(&after)?});
        let written = match found {
            Some(found) => {
                let metadata = json!({"resourceVersion": found["metadata"]["resourceVersion"]});
                api.merge_patch(&path, &json!({"metadata": metadata, "data": data})).await
            }
            None => {
                let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": CONFIG_MAP}, "data": data});
                api.post(&resource.path(Some(namespace)), &object).await
            }
        };
        match written {
            Err(error) if error.code() == Some(409) => {}
            written => return Ok(written.map(drop)?),
        }
    }
    anyhow::bail!("other commands keep changing the ConfigMap {CONFIG_MAP}")
}
