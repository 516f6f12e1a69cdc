//! Whether a workload fails because its image was taken back and its files were not. Pure.
//!
//! A restore discards what was written since the backup. So it is advised only if another image provably ran, and the
//! program itself complains of the version of its data.

use ::changes::images::{REPLACED_IMAGES, UPDATE_BACKUP, restore_command};
use history::{Entry, FieldChange};
use jiff::Timestamp;
use serde_json::Value;

use crate::answer::Step;
use crate::checks::pod;
use crate::inputs;
use crate::json::Read;
use crate::words::{says, span};

/// What programs log when a later version has changed their data.
const SIGNS_OF_MIGRATION: [&str; 10] = [
    "schema",
    "migrat",
    "downgrad",
    "newer",
    "incompatible",
    "unknown column",
    "no such column",
    "database version",
    "data version",
    "format version",
];

fn digest(image: &str) -> Option<&str> {
    image.split_once("@sha256:").map(|(_, digest)| digest)
}

/// Whether the pod's image is another than the one that a change has replaced. `None` if that is not known, because
/// the pod does not have the change, or because a bare tag may mean any image.
pub fn has_changed_image(change: &FieldChange, pod: &Value) -> Option<bool> {
    let (before, after) = (change.before.as_ref()?.as_str()?, change.after.as_ref()?.as_str()?);
    let container =
        inputs::containers(pod).find(|container| change.is_of_image() && container.text("image") == after)?;
    let running = digest(after).or_else(|| digest(pod::status_of(pod, container).text("imageID")));

    match digest(before).zip(running) {
        Some((earlier, running)) => Some(earlier != running),
        None => (before.split('@').next() != after.split('@').next()).then_some(true),
    }
}

/// The update that `suspect` has taken back. `entries` are the workload's, the newest first.
pub fn reverted_update<'a>(entries: &'a [Entry], suspect: &Entry, pod: &Value) -> Option<&'a Entry> {
    let is_of_pods = |entry: &&Entry| entry.changes.iter().any(|change| change.path.contains("ontainers["));
    let mut changes = entries.iter().filter(is_of_pods);
    let last = changes.next().filter(|last| last.revision == suspect.revision)?;
    let update = changes.next()?;

    let is_reverse = |back: &FieldChange| {
        let is_undone = |made: &FieldChange| made.path == back.path && made.before == back.after;
        // A bare tag returns with the digest that `isopod update` has recorded for it.
        let is_recorded = back.after.as_ref().is_some_and(|image| {
            annotation(update, REPLACED_IMAGES).is_some_and(|record| record.contains(&image.to_string()))
        });
        (update.changes.iter().any(is_undone) || is_recorded) && has_changed_image(back, pod) == Some(true)
    };
    last.changes.iter().any(is_reverse).then_some(update)
}

/// The backup that `isopod update` has made before this change.
pub fn backup_of(update: &Entry) -> Option<&str> {
    annotation(update, UPDATE_BACKUP)
}

/// The value that a change has given to an annotation.
fn annotation<'a>(entry: &'a Entry, key: &str) -> Option<&'a str> {
    entry.changes.iter().find(|change| change.path.contains(key))?.after.as_ref()?.as_str()
}

/// The line of evidence for a step whose workload has had this `update` taken back.
pub fn remark(step: &Step, update: &Entry, now: Timestamp) -> String {
    let age = span(now.duration_since(update.time));
    let mut log = step.evidence.iter().filter(|line| line.starts_with("| "));
    if !log.any(|line| says(line, &SIGNS_OF_MIGRATION)) {
        return format!(
            "Its old image was restored, but not its files. Its log does not say whether the update of {age} ago \
             has migrated them. If it has, look for a backup from before it: {}",
            application::advice::isopod("backup list")
        );
    }

    let command = match backup_of(update) {
        Some(backup) => {
            let named = step.deployer.as_ref().and_then(|deployer| deployer.application.as_ref());
            let application = named.unwrap_or(&step.object.name);
            restore_command(backup, &update.namespace, application)
        }
        None => application::advice::isopod("backup list"),
    };
    format!(
        "Its old image was restored, but not its files. If the update of {age} ago has migrated them, restore a \
         backup from before it, which discards what was written since: {command}"
    )
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::answer::Object;

    fn entry(revision: u64, path: &str, before: &str, after: &str) -> Entry {
        let change =
            FieldChange { path: path.into(), before: Some(before.into()), after: Some(after.into()) };
        Entry { revision, namespace: "shop".into(), changes: vec![change], ..Entry::default() }
    }

    #[test]
    fn an_image_was_undone_only_if_another_one_runs_now() {
        let path = "spec.template.spec.containers[web].image";
        for (story, running, suspect, expected) in [
            ("app:1 app:2 app:1", "", 2, true),
            ("app:1 app:2 app:3", "", 2, false),
            ("app:1@sha256:a app:1@sha256:b app:1@sha256:a", "", 2, true),
            ("app:1 app:1@sha256:b app:1@sha256:a", "", 2, true),
            ("app:1 app:1@sha256:b app:1", "app@sha256:a", 2, true),
            // A second update.
            ("app:1 app:1@sha256:b app:1@sha256:c", "", 2, false),
            // The manifest was applied again after an update, which has moved the tag.
            ("app:1 app:1@sha256:b app:1", "app@sha256:b", 2, false),
            ("app:1 app:1@sha256:b app:1", "sha256:c", 2, false),
            // A setting was changed later.
            ("app:1 app:2 app:1", "", 3, false),
        ] {
            let images = Vec::from_iter(story.split(' '));
            let mut entries = [entry(2, path, images[1], images[2]), entry(1, path, images[0], images[1])];
            entries[1].changes.extend(entry(1, REPLACED_IMAGES, "", r#"{"app:1":"app:1@sha256:a"}"#).changes);
            let pod = json!({"spec": {"containers": [{"name": "web", "image": images[2]}]},
                "status": {"containerStatuses": [{"name": "web", "imageID": running}]}});

            let found = reverted_update(&entries, &Entry { revision: suspect, ..Entry::default() }, &pod);
            assert_eq!(found, expected.then_some(&entries[1]), "{story} with {running}");
        }
    }

    #[test]
    fn a_restore_is_advised_only_if_the_program_complains_of_its_data() {
        let by_hand = Entry::default();
        let with_backup = entry(1, "metadata.annotations[isopod.io/update-backup]", "", "b7");
        let with_copy = entry(1, "metadata.annotations[isopod.io/update-backup]", "", "b7.copy1");

        for (log, update, expected) in [
            ("| ERROR: access denied", &with_backup, Some("backup list")),
            ("| FATAL: the schema is newer", &by_hand, Some("backup list")),
            ("| Downgrading is not supported", &with_backup, Some("backup restore b7 -n shop web")),
            ("| Downgrading is not supported", &with_copy, Some("trash restore b7.copy1")),
        ] {
            let step = Step::broken("crash", Object::new("Deployment", Some("shop"), "web"), "").with([log]);
            let remark = remark(&step, update, Timestamp::UNIX_EPOCH);
            assert_eq!(remark.split_once(": isopod ").map(|(_, command)| command), expected, "{remark}");
        }
    }
}
