//! How Compose applies and deletes objects, and learns the outcome.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use application::compose::FIELD_MANAGER;
use client::{ApiError, JsonApi};
use k8s_openapi::api::core::v1::Secret;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use terminal::command;

use crate::object::{Meta, Object, WORKLOAD_KINDS};

pub const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long a deletion may take beyond its pods' grace period.
const DELETION_TIMEOUT: Duration = Duration::from_secs(120);

async fn path(api: &JsonApi, object: &impl Meta) -> Result<String, ApiError> {
    api.path_of(&json!(object.reference())).await
}

/// The object that has the kind and name of `object` now.
pub async fn find_live<T: DeserializeOwned>(api: &JsonApi, object: &impl Meta) -> Result<Option<T>> {
    Ok(api.find_as(&path(api, object).await?).await?)
}

pub async fn apply(api: &JsonApi, object: &Object) -> Result<Object> {
    apply_as(api, object, FIELD_MANAGER).await
}

pub async fn apply_as(api: &JsonApi, object: &Object, manager: &str) -> Result<Object> {
    let applied =
        send_apply(api, object, manager, "").await.with_context(|| format!("apply {}", object.id()))?;
    Ok(client::view(&applied)?)
}

/// Whether applying `object` would change `live`, the object that has its name.
pub async fn would_change(api: &JsonApi, object: &Object, live: Value) -> Result<bool> {
    match send_apply(api, object, FIELD_MANAGER, "&dryRun=All").await {
        Ok(applied) => Ok(!history::differences(live, applied).is_empty()),
        // The object has to be replaced.
        Err(error) if error.code() == Some(422) => Ok(true),
        Err(error) => Err(error).with_context(|| format!("compare {}", object.id())),
    }
}

async fn send_apply(api: &JsonApi, object: &Object, manager: &str, options: &str) -> Result<Value, ApiError> {
    let mut body = json!(object);
    if object.kind == "Secret" {
        // A key that leaves `stringData` would stay in the Secret.
        let mut secret: Secret = client::view(&body)?;
        for (key, text) in secret.string_data.take().unwrap_or_default() {
            secret.data.get_or_insert_default().insert(key, k8s_openapi::ByteString(text.into_bytes()));
        }
        body = json!(secret);
    }

    let path = path(api, object).await?;
    api.apply(&format!("{path}?fieldManager={manager}&force=true{options}"), &body).await
}

/// Has the server check the creation of an object like this one in `namespace`.
pub async fn dry_run(api: &JsonApi, namespace: &str, object: &Object) -> Result<()> {
    let mut trial = object.clone();
    trial.metadata.namespace = Some(namespace.into());
    trial.metadata.name = None;
    trial.metadata.generate_name = Some("dry-run-".into());

    let body = json!(trial);
    api.post(&format!("{}?dryRun=All&fieldValidation=Strict", api.collection_of(&body).await?), &body)
        .await?;
    Ok(())
}

/// Sets annotations, and removes those that are null.
pub async fn annotate(api: &JsonApi, object: &impl Meta, annotations: Value) -> Result<()> {
    patch(api, object, json!({"metadata": {"annotations": annotations}})).await
}

pub async fn patch(api: &JsonApi, object: &impl Meta, patch: Value) -> Result<()> {
    let patched = api.merge_patch(&path(api, object).await?, &patch).await;
    patched.map(drop).with_context(|| format!("update {}", object.id()))
}

/// A workload stays until its pods are gone. `grace_seconds` replaces a pod's own grace period.
pub async fn begin_deletion(api: &JsonApi, object: &impl Meta, grace_seconds: Option<u32>) -> Result<()> {
    tracing::debug!(object = object.id(), "deleting");
    let policy = if WORKLOAD_KINDS.contains(&object.kind()) { "Foreground" } else { "Background" };
    let options = json!({"propagationPolicy": policy, "gracePeriodSeconds": grace_seconds});

    let uid = object.meta().uid.as_deref().unwrap_or_default();
    let deleted = api.delete_exactly(&path(api, object).await?, uid, options).await;
    deleted.with_context(|| format!("delete {}", object.id()))
}

/// Deletes these very objects, and waits until they and their pods are gone.
pub async fn delete(api: &JsonApi, objects: &[impl Meta]) -> Result<()> {
    for object in objects {
        begin_deletion(api, object, None).await?;
    }
    wait_until_gone(api, objects).await
}

pub async fn wait_until_gone(api: &JsonApi, objects: &[impl Meta]) -> Result<()> {
    let begun = Instant::now();
    for object in objects {
        let (id, namespace) = (object.id(), object.namespace());
        while let Some(Object { metadata, .. }) = find_live(api, object).await?
            && metadata.uid == object.meta().uid
        {
            let seconds = object.grace_seconds().max(metadata.deletion_grace_period_seconds.unwrap_or(0));
            let timeout = DELETION_TIMEOUT + Duration::from_secs(seconds.unsigned_abs());
            ensure!(
                begun.elapsed() < timeout,
                "{id} is not gone. See {}",
                command!("isopod why -n", namespace, id)
            );
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
    Ok(())
}

/// The answer of `isopod why`.
pub async fn explain(api: &JsonApi, object: &impl Meta) -> String {
    explain_with(api, object, why::Options { probe: true }).await
}

/// As [`explain`], with a choice of whether to run probes in pods.
pub async fn explain_with(api: &JsonApi, object: &impl Meta, options: why::Options) -> String {
    let subject = why::Object::new(object.kind(), Some(object.namespace()), object.name());
    match why::ask(api.kube(), &why::Question::Object(subject), options).await {
        Ok(answer) => answer.to_string(),
        Err(error) => format!("failed to examine {}: {error}", object.id()),
    }
}
