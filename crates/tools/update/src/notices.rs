//! Tells the cluster's notifier how an update has ended. A notice quotes no error, as that may hold lines of a log.

use std::collections::BTreeSet;

use application::Application;
use application::image_names::without_digest;
use application::image_version::digits;
use client::JsonApi;
use serde_json::Value;

use crate::record::Change;

pub const UPDATED: &str = "is updated";
pub const NOT_UPDATED: &str = "could not be updated";
pub const FAILED: &str = "has failed its update";
pub const TAKEN_BACK: &str = "has failed its update, which was taken back";
pub const UNFINISHED: &str = "has failed its update, which is unfinished";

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

/// Such as `ghost:6 from 6.7.0 to 6.7.1`.
pub async fn describe(api: &JsonApi, change: &Change) -> String {
    let old_version = read_version(api, change, &change.old).await;
    let new_version = read_version(api, change, &change.new).await;

    let old = version_text(&change.old, old_version.as_deref(), new_version.as_deref());
    let new = version_text(&change.new, new_version.as_deref(), old_version.as_deref());
    format!("{} from {old} to {new}", without_digest(&change.new))
}

/// `None` if the image has no label, or could not be pulled.
async fn read_version(api: &JsonApi, change: &Change, image: &str) -> Option<String> {
    let node = change.nodes.first()?;
    let configuration: Value = image_transfer::read_configuration(api, node, image).await.ok()?;

    let version =
        VERSION_LABELS.iter().find_map(|label| configuration["config"]["Labels"][label].as_str())?;
    (!version.is_empty()).then(|| version.escape_debug().take(40).collect())
}

/// Such as `6.7.1`, or `6.7.1 (3f1c09a27e44)` if the other image has that version too.
fn version_text(image: &str, version: Option<&str>, other_version: Option<&str>) -> String {
    match (version, digits(image, version, other_version)) {
        (Some(version), Some(digits)) => format!("{version} ({digits})"),
        (version, digits) => version.or(digits).unwrap_or_default().to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_version_has_digits_only_if_the_image_was_rebuilt() {
        let image = "app:1@sha256:ab";

        assert_eq!(version_text(image, Some("1.1"), Some("1.0")), "1.1");
        assert_eq!(version_text(image, Some("1.1"), Some("1.1")), "1.1 (ab)");
        assert_eq!(version_text(image, None, Some("1.0")), "ab");
    }
}
