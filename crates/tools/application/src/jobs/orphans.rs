//! Orphans: the unfinished updates and undos of applications that have been deleted.
//!
//! The command that would continue an orphan needs the application. Without the application, only
//! `isopod backup abandon` can end the work.

use client::{ApiError, JsonApi};
use terminal::command;

use super::Job;
use crate::advice;
use crate::listing::Listing;

const WORKLOAD_RESOURCES: [&str; 4] = ["deployments", "statefulsets", "daemonsets", "cronjobs"];

/// Returns the namespace and name of the application that the job's `update` or `undo` command names. `None` for other
/// commands, and for one that names a single object, such as `deployment/web`.
fn application_of(job: &Job) -> Option<(&str, &str)> {
    let [verb, flag, namespace, name, ..] = &job.command[..] else { return None };
    let is_of_application = (verb == "update" || verb == "undo") && flag == "-n" && !name.contains('/');
    is_of_application.then_some((namespace, name))
}

/// Whether the listing shows that the application `name` has no workload left. False if a kind of workload could not be
/// read, because the application may have a workload of that kind.
fn is_missing_from(listing: &Listing, name: &str) -> bool {
    listing.unread.iter().all(|gap| !WORKLOAD_RESOURCES.contains(&gap.resource.as_str()))
        && listing.named(name).iter().all(|application| application.workloads.is_empty())
}

/// Whether an unfinished job is an orphan: it belongs to an update or undo of an application that has no workload left.
pub async fn is_orphan(api: &JsonApi, job: &Job) -> Result<bool, ApiError> {
    let Some((namespace, name)) = application_of(job) else { return Ok(false) };
    Ok(is_missing_from(&crate::list(api, Some(namespace)).await?, name))
}

/// Returns the command that gives up the journal entry of an orphan: an unfinished update or undo of a deleted
/// application.
pub fn way_to_abandon(entry_id: &str) -> String {
    advice::isopod(command!("backup abandon", entry_id))
}

/// Returns lines to append to an "application not found" error. There is one for each unfinished update or undo of the
/// deleted application `name`, with the command that gives it up. Each line begins with a line break. Empty if the
/// journal cannot be read.
pub async fn advice(api: &JsonApi, namespace: Option<&str>, name: &str) -> String {
    let is_meant = |job: &&Job| {
        job.part_of.is_none()
            && !job.is_finished()
            && application_of(job).is_some_and(|own| own == (namespace.unwrap_or(own.0), name))
    };

    let mut lines = String::new();
    for job in super::read(api).await.unwrap_or_default().iter().filter(is_meant) {
        if is_orphan(api, job).await.unwrap_or(false) {
            lines += &format!(
                "\nAn {} of the deleted {name} is unfinished. To give it up, run: {}",
                job.command[0],
                way_to_abandon(&job.id)
            );
        }
    }
    lines
}
