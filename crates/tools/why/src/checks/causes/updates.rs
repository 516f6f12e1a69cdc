//! Images, ConfigMaps and Secrets that have changed under a running container.

use std::collections::BTreeMap;

use application::references::Reference;
use history::{Action, Category};
use jiff::{SignedDuration, Timestamp};
use serde_json::Value;

use super::Subject;
use crate::chain::broken;
use crate::facts::{Flow, Optional};
use crate::inputs::{self, data_key, kind_of};
use crate::json::{Json, Read};
use crate::kinds::SECRET;
use crate::words::list;

pub fn deleted_input(subject: &Subject<'_>) -> Flow {
    if !subject.status.has("state.running") || subject.source.kind == "Job" {
        return Ok(());
    }

    for used in inputs::references(subject.pod, subject.spec).iter().filter(|used| !used.is_optional) {
        if subject.chain.facts.get(kind_of(used), subject.pod.namespace(), used.name).optional()?
            == Some(None)
        {
            let id = subject.pod.beside(used.kind, used.name);
            let cause = if used.kind == SECRET.name { "missing-secret" } else { "missing-configmap" };
            let text = format!(
                "{id} no longer exists. Container {} still runs, but a new pod cannot start.",
                subject.name()
            );
            return broken(cause, id, text).fix("Create it again.").end();
        }
    }
    Ok(())
}

/// Remarks on the changes that the container gets only with a restart. It may work well without them.
pub fn pending(subject: &Subject<'_>) -> Flow<Vec<String>> {
    let Some(started) = subject.status.time("state.running.startedAt").filter(|_| !subject.chain.is_brief)
    else {
        return Ok(vec![]);
    };
    // The status has whole seconds.
    let started = started + SignedDuration::from_secs(1);

    let mut changes = vec![];
    if subject.report.image.as_ref().is_some_and(|image| image.is_outdated) {
        changes.push(format!("The node got another image {}", subject.spec.text("image")));
    }
    for used in inputs::references(subject.pod, subject.spec).iter().filter(|used| used.is_read_once) {
        let found = subject.chain.facts.get(kind_of(used), subject.pod.namespace(), used.name).optional()?;
        let Some(object) = found.flatten() else { continue };
        match changed_keys(subject, used, object, started)? {
            Some(keys) if !keys.is_empty() => {
                changes.push(format!("Key {} of {} changed", list(keys), object.id()))
            }
            None if is_written_after(object, started) => changes.push(format!("{} was written", object.id())),
            _ => {}
        }
    }

    let effect = format!("after container {} started. That has no effect until a restart.", subject.name());
    Ok(changes.iter().map(|change| format!("{change} {effect}")).collect())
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
