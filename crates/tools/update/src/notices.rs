//! Tells the cluster's notifier how an update has ended. A notice quotes no error, as that may hold lines of a log.

use std::collections::BTreeSet;

use application::Application;
use client::JsonApi;
use recovery::image_names::{digest_in, short, without_digest};
use serde_json::Value;

use crate::journal::Change;

const VERSION_LABELS: [&str; 2] = ["org.opencontainers.image.version", "org.label-schema.version"];

/// `outcome` continues a sentence that begins with the application's name.
pub async fn post_outcome(api: &JsonApi, application: &Application, outcome: &str, changes: &[Change]) {
    let mut lines = BTreeSet::new();
    for change in changes.iter().filter(|change| !change.is_internal()) {
        lines.insert(describe(api, change).await + "\n");
    }

    let subject = format!("{}/{} {outcome}", application.namespace, application.name);
    post(api, &subject, &lines.into_iter().collect::<String>()).await;
}

pub async fn post(api: &JsonApi, subject: &str, text: &str) {
    if let Err(error) = notify::announce(api, subject, text).await {
        terminal::note!("warning: no notification will be sent: {error:#}");
    }
}

/// Such as `ghost:6 from 6.7.0 (90be51c2aa07) to 6.7.1 (3f1c09a27e44)`.
pub async fn describe(api: &JsonApi, change: &Change) -> String {
    let old = version(api, change, &change.old).await;
    let new = version(api, change, &change.new).await;
    format!("{} from {old} to {new}", without_digest(&change.new))
}

/// Such as `6.7.1 (3f1c09a27e44)`. Only the digest if the image has no label, or could not be pulled.
async fn version(api: &JsonApi, change: &Change, image: &str) -> String {
    let digest = short(digest_in(image).unwrap_or_default());
    let Some(node) = change.nodes.first() else { return digest };

    let configuration: Value = image_transfer::read_configuration(api, node, image).await.unwrap_or_default();
    match VERSION_LABELS.iter().find_map(|label| configuration["config"]["Labels"][label].as_str()) {
        Some(version) => format!("{:.40} ({digest})", version.escape_debug().to_string()),
        None => digest,
    }
}
