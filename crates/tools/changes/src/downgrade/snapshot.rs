//! The rule for the restore of a snapshot, which takes objects back in time and no files. Pure.

use std::collections::BTreeMap;

use api::value::Read;
use application::Objects;
use application::databases::Wiring;
use application::dependencies::settings_among;
use recovery::object::{Id, POD, controller, copy, kind, name, namespace, uid};
use recovery::recreate::outcome::is_workload;
use serde_json::Value;

use super::read::has_started;
use super::{Downgrade, order};
use crate::images::{UPDATE_RECORDS, copy_images, exchanged_images};

/// The stored resources that [`keep_newer_images`] needs.
pub const RESOURCES: [&str; 12] = [
    "deployments",
    "statefulsets",
    "daemonsets",
    "cronjobs",
    "jobs",
    "replicasets",
    "controllerrevisions",
    "pods",
    "persistentvolumeclaims",
    "services/specs",
    "configmaps",
    "secrets",
];

/// How a snapshot's objects must change, so that no image of the snapshot starts on newer data.
#[derive(Debug, Default)]
pub struct KeptImages {
    /// The snapshot's images that do not return.
    pub downgrades: Vec<Downgrade>,
    /// The changed objects by their keys in the store. `None` leaves an object out.
    pub edits: BTreeMap<String, Option<Value>>,
}

/// Gives each workload in `saved` its `present` images, if these have replaced the saved ones and used data since. The
/// workload's saved pods and revisions are left out, because they would start the older images. Both arguments have
/// objects by their keys in the store.
pub fn keep_newer_images(saved: &BTreeMap<String, Value>, present: &BTreeMap<String, Value>) -> KeptImages {
    let listing = application::derive(&Objects::from_values(present.values()));
    let wiring = Wiring::of(settings_among(present.values()));
    let has_data = |workload: &Value| {
        let object = application::ObjectRef::new(kind(workload).1, namespace(workload), name(workload));
        listing.containing(&object).into_iter().any(|own| {
            let mut servers = listing.applications.iter().filter(|server| server.writes_data());
            own.writes_data() || servers.any(|server| wiring.uses_database(own, server))
        })
    };

    let mut kept = KeptImages::default();
    for (key, workload) in saved.iter().filter(|(_, object)| is_workload(object) && kind(object).1 != "Job") {
        let Some(live) =
            present.get(key).filter(|live| controller(live).is_none_or(recovery::object::is_custom))
        else {
            continue;
        };
        let mut older = exchanged_images(Some(live), workload);
        older.retain(|change| {
            !change.old.is_empty()
                && !order::is_lower_version(&change.old, &change.new)
                && may_have_started(present, live, &change.container, &change.old)
        });
        if older.is_empty() || !has_data(live) {
            continue;
        }

        let mut edited = workload.clone();
        copy_images(live, &mut edited);
        copy(live, &mut edited, "/metadata/annotations", &UPDATE_RECORDS);
        kept.edits.insert(key.clone(), Some(edited));
        kept.edits.extend(dependents(saved, workload).into_iter().map(|key| (key, None)));
        kept.downgrades.extend(older.into_iter().map(|change| Downgrade {
            workload: format!("{} in {}", Id::of(workload), namespace(workload)),
            older: change.new,
            newer: change.old,
            since: jiff::Timestamp::MIN,
            undo_command: None,
        }));
    }
    kept
}

/// False only if the workload has pods with this image, and none of them has started it.
fn may_have_started(
    objects: &BTreeMap<String, Value>,
    workload: &Value,
    container: &str,
    image: &str,
) -> bool {
    let owned = dependents(objects, workload);
    let mut pods = owned.iter().map(|key| &objects[key]).filter(|pod| {
        let mut containers = pod.list("spec.containers").iter().chain(pod.list("spec.initContainers"));
        kind(pod) == POD && containers.any(|own| own["name"] == container && own["image"] == image)
    });
    pods.clone().count() == 0 || pods.any(|pod| has_started(pod, container))
}

/// The keys of the pods, revisions and Jobs that `owner` controls, directly or not.
fn dependents(objects: &BTreeMap<String, Value>, owner: &Value) -> Vec<String> {
    let mut keys = Vec::new();
    for (key, object) in objects {
        let is_generated = matches!(kind(object).1, "Pod" | "ReplicaSet" | "ControllerRevision" | "Job");
        if is_generated && controller(object).is_some_and(|own| own["uid"] == uid(owner)) {
            keys.push(key.clone());
            keys.extend(if kind(object) == POD { Vec::new() } else { dependents(objects, object) });
        }
    }
    keys
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// A StatefulSet with its pod.
    fn store(image: &str, has_claim: bool, container_id: &str) -> BTreeMap<String, Value> {
        let volumes =
            has_claim.then(|| json!([{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]));
        let spec = json!({"containers": [{"name": "main", "image": image}], "volumes": volumes});
        let owner = json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "name": "web", "uid": "1", "controller": true});

        let set = json!({"apiVersion": "apps/v1", "kind": "StatefulSet",
            "metadata": {"namespace": "shop", "name": "web", "uid": "1"}, "spec": {"selector": {}, "template": {"spec": spec}}});
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "spec": spec,
            "metadata": {"namespace": "shop", "name": "web-0", "uid": "2", "ownerReferences": [owner]},
            "status": {"containerStatuses": [{"name": "main", "containerID": container_id}]}});
        [("set".to_owned(), set), ("pod".to_owned(), pod)].into()
    }

    #[test]
    fn a_workload_keeps_a_later_image_only_if_that_has_used_data() {
        for (case, image, has_claim, container_id, is_kept) in [
            ("a newer image", "app:3", true, "id", true),
            ("a moved tag", "app:2@sha256:a", true, "id", true),
            ("the same image", "app:2", true, "id", false),
            ("a lower version", "app:1", true, "id", false),
            ("no data", "app:3", false, "id", false),
            ("a failed pull", "app:3", true, "", false),
        ] {
            let present = store(image, has_claim, container_id);
            let kept = keep_newer_images(&store("app:2", has_claim, "id"), &present);

            let edits = [("set".to_owned(), Some(present["set"].clone())), ("pod".to_owned(), None)];
            assert_eq!(kept.edits, if is_kept { edits.into() } else { BTreeMap::new() }, "{case}");
        }
    }
}
