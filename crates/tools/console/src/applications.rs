//! The list of applications, each with its versions, its last change and the backups of its data. `web/cluster.js` has the types.

use std::collections::HashMap;

use application::verdict::{Depth, Observation, Scope, State, Verdict};
use application::versions::{Checks, Versions};
use application::{Application, Data, ObjectRef, Storage, advice};
use backup::status::VolumeBackup;
use client::{ApiError, JsonApi};
use serde_json::{Value, json};
use terminal::command;

use crate::last_change::LastChanges;
use crate::objects::{key, key_to};
use crate::storage::Backups;

/// Health and usage are not included: the page has them from other questions.
pub async fn list(cluster: &kube::Client, namespace: Option<&str>) -> Result<Value, ApiError> {
    let api = JsonApi::new(cluster.clone());
    let (listing, backups, checks) = tokio::join!(
        application::list(&api, namespace),
        Backups::read(cluster, namespace),
        Checks::read(&api, namespace)
    );
    let (listing, backups) = (listing?, backups?);
    let last_changes = LastChanges::read(&api, namespace, &listing.applications).await;

    let mut unread: Vec<&str> = listing.unread.iter().map(|unread| unread.resource.as_str()).collect();
    let checks = checks.unwrap_or_else(|error| {
        tracing::debug!(%error, "failed to read the last check for newer versions");
        unread.push("the last check for newer versions");
        Checks::default()
    });

    let mut namesakes: HashMap<ObjectRef, usize> = HashMap::new();
    for application in &listing.applications {
        *namesakes.entry(application.object()).or_default() += 1;
    }

    let rows = listing.applications.iter().map(|application| {
        let argument = argument(application, namesakes[&application.object()] > 1);
        row(application, &argument, &checks.versions_of(application), &last_changes, backups.as_ref())
    });
    Ok(json!({
        "items": Value::from_iter(rows),
        "unread": unread,
        "hasHistory": last_changes.is_complete,
    }))
}

/// The verdict on each application. It requests their pages, so the browser asks less often than for the list.
pub async fn verdicts(cluster: &kube::Client, namespace: Option<&str>) -> Result<Value, ApiError> {
    let scope =
        Scope { absent_nodes: health::down_nodes(cluster).await, ..Scope::new(namespace, Depth::Pages) };
    let observation = Observation::make(&JsonApi::new(cluster.clone()), &scope).await?;
    Ok(observation.verdicts().map(|(application, verdict)| verdict_row(application, verdict)).collect())
}

fn verdict_row(application: &Application, verdict: &Verdict) -> Value {
    let style = match verdict.state {
        State::Answers(_) | State::Running => "ok",
        State::Stopped | State::Completed => "idle",
        State::NotReady | State::Unfinished | State::Unchecked => "waiting",
        State::DeployerFailed | State::Failed | State::FailsWith(_) | State::NoAnswer => "broken",
    };
    let faults = verdict.faults.iter().map(|fault| {
        json!({"object": key_to(&fault.object), "text": fault.text, "pod": fault.port.as_ref().map(|port| &port.pod)})
    });

    json!({
        "application": key_to(&application.object()),
        "readiness": application.readiness(),
        "word": verdict.state.to_string(),
        "state": style,
        "faults": Value::from_iter(faults),
        "uncheckedPages": verdict.unchecked_pages,
    })
}

/// What commands call the application: its name, or one of its workloads if the namespace has another of that name.
fn argument(application: &Application, is_ambiguous: bool) -> String {
    match application.workloads.first().filter(|_| is_ambiguous) {
        Some(workload) => workload.object.to_string(),
        None => application.name.clone(),
    }
}

fn row(
    application: &Application,
    argument: &str,
    versions: &Versions,
    last_changes: &LastChanges,
    backups: Option<&Backups>,
) -> Value {
    let namespace = &application.namespace;
    let workloads = application.workloads.iter().map(|workload| &workload.object);
    let pods = application.workloads.iter().flat_map(|workload| &workload.pods);

    let addresses =
        application.addresses.iter().map(|address| json!({"text": address.describe(), "url": address.url, "workload": address.workload.as_ref().map(key_to)}));
    let data = application.data.iter().map(|data| data_row(namespace, data, backups));

    json!({
        "key": key_to(&application.object()),
        "argument": argument,
        "name": application.name,
        "namespace": namespace,
        "deployer": application.deployer.as_ref().map(|deployer| json!({"title": deployer.title(), "error": deployer.error()})),
        "readiness": application.readiness(),
        "workloads": Value::from_iter(workloads.map(key_to)),
        "pods": Value::from_iter(pods.map(|pod| key("Pod", namespace, pod))),
        "parts": Value::from_iter(application.parts.iter().map(key_to)),
        "addresses": Value::from_iter(addresses),
        "data": Value::from_iter(data),
        "change": last_changes.of(application),
        "versions": versions_row(namespace, versions),
        "pulledImages": application::restart::pulled_images(application),
        "restoreCommand": advice::isopod(command!("backup restore latest -n", namespace, argument)),
    })
}

/// `web/versions.js` has the types.
fn versions_row(namespace: &str, versions: &Versions) -> Value {
    let images = versions.images.iter().map(|image| {
        json!({
            "program": image.program(),
            "version": image.version,
            "waiting": image.waiting(),
            "undone": image.undone(),
            "whereToChange": image.where_to_change,
            "problem": image.problem,
        })
    });

    json!({
        "images": Value::from_iter(images),
        "checkedAt": versions.checked_at,
        "checkCommand": advice::isopod(command!("update -n", namespace)),
        "updateCommand": versions.update_command,
        "backupCommand": versions.backup_command,
    })
}

fn data_row(namespace: &str, data: &Data, backups: Option<&Backups>) -> Value {
    let (path, backup): (_, Option<VolumeBackup>) = match &data.storage {
        Storage::Claim { namespace, name } => {
            (None, backups.and_then(|backups| backups.of_claim(namespace, name)))
        }
        Storage::HostPath { path } => {
            (Some(path), backups.map(|backups| backups.of_host_path(namespace, path)))
        }
    };

    json!({
        "name": data.name,
        "path": path,
        "users": Value::from_iter(data.mounts.iter().map(|mount| key_to(&mount.workload))),
        "isReadOnly": !data.mounts.is_empty() && data.mounts.iter().all(|mount| mount.is_read_only),
        "backup": backup,
    })
}
