//! Makes an undo return to exactly the images that `isopod update` has replaced, and keeps later updates from
//! installing the undone images again. Pure.
//!
//! The earlier pod template alone is not enough: it may name only a tag, which points to the new image by now.

use std::collections::{BTreeMap, BTreeSet};

use application::compose::{FAILED_IMAGES, SEED_CONTAINER};
use journal::updates::ImageChange;
use recovery::object::{annotation, copy, kind, name, remove};
use recovery::update_copy::CopyName;
use serde_json::Value;
use terminal::command;

/// An annotation on a workload that records the images which its last update replaced. It is a JSON object from each
/// image as the template named it to the same name with the digest that ran, such as `{"app:1": "app:1@sha256:…"}`.
pub const REPLACED_IMAGES: &str = "isopod.io/replaced-images";

/// An annotation on a workload, with the name of the backup that the workload's last update has made.
pub const UPDATE_BACKUP: &str = "isopod.io/update-backup";

/// All annotations that an update writes on a workload.
pub(crate) const UPDATE_RECORDS: [&str; 3] = [REPLACED_IMAGES, UPDATE_BACKUP, FAILED_IMAGES];

/// The JSON pointers to the lists of containers in workloads, including CronJobs.
const CONTAINER_LISTS: [&str; 4] = [
    "/spec/template/spec/containers",
    "/spec/template/spec/initContainers",
    "/spec/jobTemplate/spec/template/spec/containers",
    "/spec/jobTemplate/spec/template/spec/initContainers",
];

/// The command that restores an application's data from the backup or the copy that its update has made.
pub fn restore_command(backup: &str, namespace: &str, application: &str) -> String {
    application::advice::isopod(match CopyName::parse(backup) {
        Some(_) => command!("trash restore", backup),
        None => command!("backup restore", backup, "-n", namespace, application),
    })
}

/// Returns the state to which an undo returns `live`: `earlier`, with its tags pinned to the digests that an update has
/// replaced since. An undone digest of a tag that returns is added to [`FAILED_IMAGES`], so that the next update skips
/// it. Without an update between the two states, the result has the images of `earlier`.
pub fn with_replaced_images(earlier: &Value, live: &Value) -> Value {
    let mut state = pinned(earlier, live);
    let (returning, present) = (images(&state), images(live));

    // An update that has undone itself has left nothing to undo.
    if returning == present {
        copy(live, &mut state, "/metadata/annotations", &[UPDATE_BACKUP, FAILED_IMAGES]);
        return state;
    }

    // The next update must not install the images again that are undone here.
    let is_other_version =
        |image: &&str| tag(image).is_some() && returning.iter().any(|old| tag(old) == tag(image));
    let mut failed =
        BTreeSet::from_iter(annotation(live, FAILED_IMAGES).unwrap_or_default().split_whitespace());
    failed.extend(present.iter().map(String::as_str).filter(is_other_version));
    failed.retain(|image| !returning.contains(*image));

    remove(&mut state, "/metadata/annotations", &[FAILED_IMAGES]);
    if !failed.is_empty() {
        state["metadata"]["annotations"][FAILED_IMAGES] = Vec::from_iter(failed).join(" ").into();
    }
    state
}

/// Returns the containers that get another image if the workload `live` becomes `planned`. Without `live`, that is all
/// containers. Empty for other objects than workloads.
pub fn exchanged_images(live: Option<&Value>, planned: &Value) -> Vec<ImageChange> {
    let present = live.map(by_container).unwrap_or_default();
    let changes = by_container(planned).into_iter().map(|(container, image)| ImageChange {
        kind: kind(planned).1.to_owned(),
        name: name(planned).to_owned(),
        container: container.to_owned(),
        old: present.get(container).copied().unwrap_or_default().to_owned(),
        new: image.to_owned(),
    });
    changes.filter(|change| change.old != change.new && change.container != SEED_CONTAINER).collect()
}

pub fn images(workload: &Value) -> BTreeSet<String> {
    containers(workload).filter_map(|container| container["image"].as_str().map(str::to_owned)).collect()
}

/// The image of each container of a workload, by the container's name.
pub(crate) fn by_container(workload: &Value) -> BTreeMap<&str, &str> {
    containers(workload)
        .filter_map(|container| container["name"].as_str().zip(container["image"].as_str()))
        .collect()
}

/// Gives each container of the workload `to` the image that it has in `from`.
pub(crate) fn copy_images(from: &Value, to: &mut Value) {
    let images = by_container(from);
    for list in CONTAINER_LISTS {
        for container in to.pointer_mut(list).and_then(Value::as_array_mut).into_iter().flatten() {
            if let Some(image) = container["name"].as_str().and_then(|name| images.get(name).copied()) {
                container["image"] = image.into();
            }
        }
    }
}

fn containers(workload: &Value) -> impl Iterator<Item = &Value> {
    CONTAINER_LISTS.iter().filter_map(|list| workload.pointer(list)?.as_array()).flatten()
}

/// The part of an image reference before its digest, such as `app:1`. `None` if the reference has no digest.
fn tag(image: &str) -> Option<&str> {
    image.split_once('@').map(|(tag, _)| tag)
}

/// Returns `earlier` with each tag pinned to the digest that it meant then, if `live` records a later update that has
/// replaced that image.
pub(crate) fn pinned(earlier: &Value, live: &Value) -> Value {
    let mut pinned = earlier.clone();
    let record =
        annotation(live, REPLACED_IMAGES).filter(|own| annotation(earlier, REPLACED_IMAGES) != Some(own));
    let Some(Ok(replaced)) = record.map(serde_json::from_str::<BTreeMap<String, String>>) else {
        return pinned;
    };

    for list in CONTAINER_LISTS {
        for container in pinned.pointer_mut(list).and_then(Value::as_array_mut).into_iter().flatten() {
            let Some(image) = container["image"].as_str().and_then(|tag| replaced.get(tag)) else { continue };
            container["image"] = image.as_str().into();

            // The node has the old image, but its registry may have deleted it when the tag moved.
            if container["imagePullPolicy"] == "Always" {
                container["imagePullPolicy"] = "IfNotPresent".into();
            }
        }
    }

    // A repeated undo must arrive at the same state.
    copy(live, &mut pinned, "/metadata/annotations", &[REPLACED_IMAGES]);
    pinned
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn workload(image: &str, is_updated: bool) -> Value {
        let record = is_updated.then_some(r#"{"app:1":"app:1@sha256:old"}"#);
        json!({"metadata": {"annotations": {"isopod.io/replaced-images": record}},
            "spec": {"template": {"spec": {"containers": [{"image": image}]}}}})
    }

    #[test]
    fn a_tag_returns_with_its_old_digest_only_if_an_update_has_moved_it_since() {
        let old = workload("app:1@sha256:old", true);
        for (earlier, live, expected) in [
            (workload("app:1", false), workload("app:1@sha256:new", true), &old),
            (workload("app:1", false), old.clone(), &old),
            (workload("app:1", true), workload("app:2", true), &workload("app:1", true)),
            (workload("app:1", false), workload("app:2", false), &workload("app:1", false)),
        ] {
            assert_eq!(pinned(&earlier, &live), *expected);
        }
    }

    #[test]
    fn a_version_that_is_undone_is_noted_and_a_repeated_undo_keeps_the_note() {
        for (earlier, present, noted, expected) in [
            ("app:1@old", "app:1@new", None, Some("app:1@new")),
            ("app:1@old", "app:1@new", Some("app:1@bad"), Some("app:1@bad app:1@new")),
            ("app:1@new", "app:1@old", Some("app:1@new"), Some("app:1@old")),
            ("app:1@old", "app:1@old", Some("app:1@bad"), Some("app:1@bad")),
            ("app:1@old", "app:2@new", None, None),
            ("app:1", "app:2", None, None),
        ] {
            let (earlier, mut live) = (workload(earlier, false), workload(present, false));
            live["metadata"]["annotations"][FAILED_IMAGES] = json!(noted);
            let state = with_replaced_images(&earlier, &live);

            assert_eq!(annotation(&state, FAILED_IMAGES), expected, "{present} {noted:?}");
            assert_eq!(with_replaced_images(&earlier, &state), state);
        }
    }
}
