//! Images, ConfigMaps and Secrets that have changed under a running container.

use std::collections::BTreeMap;

use history::{Action, Category};
use jiff::{SignedDuration, Timestamp};
use serde_json::Value;
use terminal::command;

use super::Subject;
use crate::chain::{broken, doubt};
use crate::facts::{Flow, Optional};
use crate::inputs::{self, Reference, data_key};
use crate::json::{Json, Read};
use crate::kinds::SECRET;
use crate::words::{in_namespace, list};

fn restart(subject: &Subject<'_>) -> String {
    match subject.source.kind.as_str() {
        kind @ ("Deployment" | "StatefulSet" | "DaemonSet") => {
            let workload = format!("{}/{}", kind.to_lowercase(), subject.source.name);
            command!("kubectl rollout restart", workload, ..in_namespace(subject.pod.namespace())).to_string()
        }
        _ => "Replace the pod.".to_owned(),
    }
}

pub fn stale_image(subject: &Subject<'_>) -> Flow {
    // A tag that many workloads share moves whenever one of them pulls it, so the overview leaves this out.
    if subject.chain.is_brief
        || subject.source.kind == "Job"
        || !subject.report.image.as_ref().is_some_and(|image| image.is_outdated)
    {
        return Ok(());
    }

    let text = format!(
        "Container {} still runs an older {}: the node has got another image of that name since.",
        subject.name(),
        subject.spec.text("image")
    );
    doubt("stale-image", subject.source.clone(), text).fix(restart(subject)).end()
}

pub fn stale_config(subject: &Subject<'_>) -> Flow {
    let Some(started) = subject.status.time("state.running.startedAt") else { return Ok(()) };
    if !subject.chain.reads_logs() || subject.source.kind == "Job" {
        return Ok(());
    }
    // The status has whole seconds.
    let started = started + SignedDuration::from_secs(1);
    let name = subject.name();

    for used in inputs::references(subject.pod, subject.spec) {
        let id = subject.pod.beside(used.kind.name, used.name);
        let Some(object) =
            subject.chain.facts.get(used.kind, subject.pod.namespace(), used.name).optional()?
        else {
            continue;
        };
        let Some(object) = object else {
            if used.is_optional {
                continue;
            }
            let cause = if used.kind == SECRET { "missing-secret" } else { "missing-configmap" };
            let text =
                format!("{id} no longer exists. Container {name} still runs, but a new pod cannot start.");
            return broken(cause, id, text).fix("Create it again.").end();
        };
        if !used.is_read_once {
            continue;
        }

        let effect = format!(
            "after container {name} of {} started. Variables and subPath mounts keep their old values until a restart.",
            subject.source
        );
        let step = match changed_keys(subject, &used, object, started)? {
            Some(keys) if !keys.is_empty() => {
                broken("stale-config", id.clone(), format!("Key {} of {id} changed {effect}", list(keys)))
            }
            // The values may be the same, so the overview leaves this out.
            None if !subject.chain.is_brief && is_written_after(object, started) => {
                doubt("stale-config", id.clone(), format!("{id} was written {effect}"))
            }
            _ => continue,
        };
        return step.fix(restart(subject)).end();
    }
    Ok(())
}

/// The keys in use whose values differ from those at `started`; `None` if the history does not tell.
fn changed_keys(
    subject: &Subject<'_>,
    used: &Reference<'_>,
    object: &Value,
    started: Timestamp,
) -> Flow<Option<Vec<String>>> {
    let entries = subject.chain.facts.history(&object.id(), &[Category::Changes])?;
    let later = || entries.iter().filter(|entry| entry.time > started);
    if entries.is_empty() || later().any(|entry| entry.action == Action::Created) {
        return Ok(None);
    }

    // The entries are newest first, so each key is left with its oldest value.
    let changes = later().flat_map(|entry| &entry.changes);
    let old: BTreeMap<&str, Option<&Value>> =
        changes.filter_map(|change| Some((data_key(&change.path)?, change.before.as_ref()))).collect();
    let differing =
        old.into_iter().filter(|(key, before)| used.reads(key) && *before != object["data"].get(*key));
    Ok(Some(differing.map(|(key, _)| key.to_owned()).collect()))
}

fn is_written_after(object: &Value, started: Timestamp) -> bool {
    let mut writers = object.list("metadata.managedFields").iter();
    writers.any(|writer| !writer["fieldsV1"]["f:data"].is_null() && writer.time("time") >= Some(started))
}
