//! Orphans: the unfinished updates and undos of applications that have been deleted.
//!
//! An orphan's own command needs its application. Without that, only `isopod backup abandon` can end the work.

use client::{ApiError, JsonApi};
use terminal::command;

use super::Job;
use crate::advice;
use crate::listing::Listing;

const WORKLOAD_RESOURCES: [&str; 4] = ["deployments", "statefulsets", "daemonsets", "cronjobs"];

/// The namespace and name of the application that the job updates, or whose undo it is.
fn application_of(job: &Job) -> Option<(&str, &str)> {
    let [verb, flag, namespace, name, ..] = &job.command[..] else { return None };
    let is_of_application = (verb == "update" || verb == "undo") && flag == "-n" && !name.contains('/');
    is_of_application.then_some((namespace, name))
}

/// False if the listing lacks a kind of workload, because the application may be of that kind.
fn is_missing_from(listing: &Listing, name: &str) -> bool {
    listing.unread.iter().all(|gap| !WORKLOAD_RESOURCES.contains(&gap.resource.as_str()))
        && listing.named(name).iter().all(|application| application.workloads.is_empty())
}

/// Whether an unfinished job is a part of an update or undo, and its application has no workload left.
pub async fn is_orphan(api: &JsonApi, job: &Job) -> Result<bool, ApiError> {
    let Some((namespace, name)) = application_of(job) else { return Ok(false) };
    Ok(is_missing_from(&crate::list(api, Some(namespace)).await?, name))
}

/// The command that ends an orphan.
pub fn way_to_abandon(entry_id: &str) -> String {
    advice::isopod(command!("backup abandon", entry_id))
}

/// Further lines for the error of a command that has not found its application: one for each orphan of that name, with
/// a line break before it. Empty if that cannot be read.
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
