//! Lets a revert bring back the very images that `isopod update` has replaced. Pure.
//!
//! The earlier template may name only a tag, which leads to the new image by now.

use std::collections::BTreeMap;

use application::Application;
use serde_json::Value;

use crate::object::{annotation, copy};
use crate::plan::Revert;

/// On a workload: a JSON object that leads from each image as its template had it before the last update, to the same
/// name with the digest that ran.
pub const REPLACED_IMAGES: &str = "isopod.io/replaced-images";

/// On a workload: the name of the backup that its last update has made.
pub const UPDATE_BACKUP: &str = "isopod.io/update-backup";

/// The command that brings back the data from before the update that the `reverts` take back.
pub(crate) fn restore_after(reverts: &[Revert], application: &Application) -> Option<String> {
    let backup = reverts.iter().find_map(|Revert { earlier, live }| {
        annotation(live, UPDATE_BACKUP).filter(|own| annotation(earlier, UPDATE_BACKUP) != Some(own))
    })?;
    let [backup, name] = [backup, application.name.as_str()].map(terminal::shell_word);
    Some(crate::advice::isopod(&format!("backup restore {backup} -n {} {name}", application.namespace)))
}

/// The state to which `live` returns instead of `earlier`. It differs only if an update lies between the two.
pub(crate) fn with_replaced_images(earlier: &Value, live: &Value) -> Value {
    let mut pinned = earlier.clone();
    let record =
        annotation(live, REPLACED_IMAGES).filter(|own| annotation(earlier, REPLACED_IMAGES) != Some(own));
    let Some(Ok(replaced)) = record.map(serde_json::from_str::<BTreeMap<String, String>>) else {
        return pinned;
    };

    for template in ["/spec/template", "/spec/jobTemplate/spec/template"] {
        for list in ["containers", "initContainers"] {
            let containers =
                pinned.pointer_mut(&format!("{template}/spec/{list}")).and_then(Value::as_array_mut);
            for container in containers.into_iter().flatten() {
                let Some(image) = container["image"].as_str().and_then(|tag| replaced.get(tag)) else {
                    continue;
                };
                container["image"] = image.as_str().into();

                // The node has the old image, but its registry may have deleted it when the tag moved.
                if container["imagePullPolicy"] == "Always" {
                    container["imagePullPolicy"] = "IfNotPresent".into();
                }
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
    fn only_the_backup_of_the_update_that_is_undone_is_advised() {
        let after = |backup: &str| json!({"metadata": {"annotations": {UPDATE_BACKUP: backup}}});
        let blog = Application { name: "blog".into(), namespace: "home".into(), ..Application::default() };
        let advice = |earlier| restore_after(&[Revert { earlier: after(earlier), live: after("2") }], &blog);

        assert!(advice("1").unwrap().ends_with("isopod backup restore 2 -n home blog"));
        assert_eq!(advice("2"), None);
    }

    #[test]
    fn a_tag_returns_with_its_old_digest_only_if_an_update_has_moved_it_since() {
        let pinned = workload("app:1@sha256:old", true);
        for (earlier, live, expected) in [
            (workload("app:1", false), workload("app:1@sha256:new", true), &pinned),
            (workload("app:1", false), pinned.clone(), &pinned),
            (workload("app:1", true), workload("app:2", true), &workload("app:1", true)),
            (workload("app:1", false), workload("app:2", false), &workload("app:1", false)),
        ] {
            assert_eq!(with_replaced_images(&earlier, &live), *expected);
        }
    }
}
