//! Reports to the cluster's notifier how an update has ended, and which versions are new. A notice never quotes the
//! cause of an error or a diagnosis, because these may contain lines of a log.

use std::collections::BTreeSet;

use application::Application;
use application::image_names::{digest_in, without_digest};
use application::image_version::{Label, short_name};
use application::versions::read_labels;
use client::{ApiError, JsonApi};

use crate::labels;
use crate::record::Change;

pub const UPDATED: &str = "is updated";
pub const UNDECIDED: &str = "is updated, but needs your check";
pub const STILL_WORKING: &str = "is still working on its update, which needs you to continue it";
pub const NOT_UPDATED: &str = "could not be updated";
pub const FAILED: &str = "has failed its update";
pub const UNDONE: &str = "has failed its update, which was undone";
pub const UNFINISHED: &str = "has failed its update, which is unfinished";

/// Sends a notification that says how an application's update has ended, and lists its image changes. `outcome`
/// continues a sentence that begins with the application's name, such as [`UPDATED`]. `remarks` are further lines, such
/// as the reason of a failure.
pub async fn post_outcome(
    api: &JsonApi,
    application: &Application,
    outcome: &str,
    changes: &[Change],
    remarks: &[String],
) {
    let mut lines = BTreeSet::new();
    for change in changes.iter().filter(|change| !change.is_internal()) {
        lines.insert(describe(api, &application.namespace, change).await + "\n");
    }

    let subject = format!("{}/{} {outcome}", application.namespace, application.name);
    let remarks = remarks.iter().map(|remark| format!("{remark}\n"));
    post(api, &subject, &lines.into_iter().chain(remarks).collect::<String>()).await;
}

/// Returns the first line of the error's outermost message, which says what has failed.
pub fn reason(error: &anyhow::Error) -> String {
    error.to_string().lines().next().unwrap_or_default().to_owned()
}

pub async fn post(api: &JsonApi, subject: &str, text: &str) {
    if let Err(error) = notify::announce(api, subject, text).await {
        terminal::note!("warning: no notification will be sent: {error:#}");
    }
}

/// Sends a notification about new versions of images, and returns whether the notifier has accepted it. Sends nothing,
/// and returns false, if notifications are off. Only administrators may send notifications, so a refusal for lack of
/// rights prints no warning.
pub async fn post_news(api: &JsonApi, text: &str) -> bool {
    // The message would expire unsent, and its versions would count as announced once notifications are on.
    if notify::is_off(api).await {
        return false;
    }

    let Err(error) = notify::announce(api, "new versions", text).await else { return true };
    if !is_forbidden(&error) {
        terminal::note!("warning: no notification of the new versions will be sent: {error:#}");
    }
    false
}

/// Describes an image change, such as `ghost:6 from 6.7.0 to 6.7.1`. A version that no check for updates has stored is
/// read from the image on the node.
pub async fn describe(api: &JsonApi, namespace: &str, change: &Change) -> String {
    let Change { old, new, nodes, .. } = change;
    if digest_in(new).is_none() || without_digest(old) != without_digest(new) {
        return format!("from {} to {}", short_name(old, new), short_name(new, old));
    }

    let mut labels = read_labels(api, namespace).await;

    for image in [old, new] {
        if let (Some(digest), Some(node)) = (digest_in(image), nodes.first())
            && labels.version(digest).is_none()
            && let Ok(version) = labels::read_on_node(api, node, image).await
        {
            labels.0.insert(0, Label { digest: digest.to_owned(), version });
        }
    }

    let (from, to) = (labels.version_or_digits(old, new), labels.version_or_digits(new, old));
    format!("{} from {from} to {to}", without_digest(new))
}

/// Whether the API refused a request because the user lacks the right.
pub fn is_forbidden(error: &anyhow::Error) -> bool {
    error.downcast_ref().and_then(ApiError::code) == Some(403)
}
