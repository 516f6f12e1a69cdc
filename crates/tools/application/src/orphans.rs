//! Orphans: the unfinished updates and undos of applications that have been deleted.
//!
//! The command that would continue an orphan needs the application. Without the application, only
//! `isopod backup abandon` can end the work.

use client::{ApiError, JsonApi};
use journal::{Entry, Journal, Work};
use terminal::command;

use crate::advice;

const WORKLOAD_RESOURCES: [&str; 4] = ["deployments", "statefulsets", "daemonsets", "cronjobs"];

/// Returns the namespace and name of the application that the entry updates or undoes. `None` for other work.
fn application_of(entry: &Entry) -> Option<(String, String)> {
    match (&entry.work, &entry.command[..]) {
        // The entry that a migration has made for an undo has no scopes.
        (Work::Undo { .. }, [_, flag, namespace, name, ..]) if flag == "-n" => {
            Some((namespace.clone(), name.clone()))
        }
        _ => entry.update().map(|update| (update.namespace, update.application)),
    }
}

/// Whether an unfinished entry is an orphan: an update or undo of an application that has no workload left. False if a
/// kind of workload could not be read, because the application may have a workload of that kind.
pub async fn is_orphan(api: &JsonApi, entry: &Entry) -> Result<bool, ApiError> {
    let Some((namespace, name)) = application_of(entry) else { return Ok(false) };
    let listing = crate::list(api, Some(&namespace)).await?;

    Ok(listing.unread.iter().all(|gap| !WORKLOAD_RESOURCES.contains(&gap.resource.as_str()))
        && listing.named(&name).iter().all(|application| application.workloads.is_empty()))
}

/// Returns the command that gives up an unfinished entry, if that is an orphan or a restore that can be abandoned.
pub async fn abandon_command(api: &JsonApi, entry: &Entry) -> Option<String> {
    let is_orphan = is_orphan(api, entry).await.unwrap_or(false);
    is_orphan.then(|| command!("backup abandon", entry.id)).or(entry.abandon_command()).map(advice::isopod)
}

/// Returns lines to append to an "application not found" error. There is one for each unfinished update or undo of the
/// deleted application `name`, with the command that gives it up. Each line begins with a line break. Empty if the
/// journal cannot be read.
pub async fn advice(api: &JsonApi, namespace: Option<&str>, name: &str) -> String {
    let is_meant = |entry: &&Entry| {
        !entry.is_finished()
            && application_of(entry)
                .is_some_and(|own| own.1 == name && namespace.is_none_or(|wanted| wanted == own.0))
    };

    let mut lines = String::new();
    for entry in Journal::read(api).await.unwrap_or_default().entries().filter(is_meant) {
        if let Some(command) = abandon_command(api, entry).await {
            let work = if entry.update().is_some() { "update" } else { "undo" };
            lines +=
                &format!("\nAn {work} of the deleted {name} is unfinished. To give it up, run: {command}");
        }
    }
    lines
}
