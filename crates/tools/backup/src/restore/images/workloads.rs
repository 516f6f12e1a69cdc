//! What the kinds of workloads have in common: who defines their images, and how they are stopped. Pure.

use std::collections::BTreeMap;

use application::advice;
use recovery::object::{Id, POD, controller, is_custom, kind, namespace};
use recovery::workloads::Workload;
use serde_json::Value;
use terminal::command;

/// Maps the name of each container of a workload to the container's image.
pub fn images(workload: &Workload) -> BTreeMap<&str, &str> {
    let containers = workload.pod.containers();
    containers.filter_map(|container| Some((container.name.as_str(), container.image.as_deref()?))).collect()
}

/// Whether the workload itself determines which images run. False for a pod or revision that a built-in workload has
/// made, and for a pod or Job that has ended.
pub fn defines_pods(workload: &Workload) -> bool {
    let is_made = controller(&workload.object).is_some_and(|owner| !is_custom(owner));
    !is_made && !workload.pod.has_ended() && workload.object["status"]["completionTime"].is_null()
}

/// Whether `other` is controlled by `workload` and is not a pod, as with a Deployment's ReplicaSet.
pub fn is_revision_of(other: &Workload, workload: &Workload) -> bool {
    !other.is_pod() && controller(&other.object).is_some_and(|owner| owner["uid"] == workload.uid())
}

/// The field of a workload's spec that stops its pods, and the value that does so, such as `replicas` and 0. `None` if
/// the kind has no such field.
fn stop_field(object: &Value) -> Option<(&'static str, Value)> {
    match kind(object) {
        ("apps", "Deployment" | "StatefulSet" | "ReplicaSet") | ("", "ReplicationController") => {
            Some(("replicas", 0.into()))
        }
        ("batch", "CronJob" | "Job") => Some(("suspend", true.into())),
        _ => None,
    }
}

/// Whether the restore can keep this workload or bare pod from running. False if the object has a controller, because
/// an operator would start its workloads again. Also false for a kind that cannot be scaled or suspended, such as a
/// DaemonSet.
pub fn can_stay_stopped(object: &Value) -> bool {
    controller(object).is_none() && (stop_field(object).is_some() || kind(object) == POD)
}

/// Whether the workload is already scaled to zero or suspended.
pub fn is_idle(object: &Value) -> bool {
    stop_field(object).is_some_and(|(field, value)| object["spec"][field] == value)
}

/// Edits the workload so that it is scaled to zero or suspended. Returns false if its kind cannot be stopped.
pub fn stop(object: &mut Value) -> bool {
    stop_field(object).map(|(field, value)| object["spec"][field] = value).is_some()
}

/// The advice on how to start the `saved` workload, which the restore has left stopped.
pub fn how_to_start(saved: &Value) -> String {
    let id = Id::of(saved);
    let start = match stop_field(saved) {
        Some(("replicas", _)) => {
            let replicas = saved["spec"]["replicas"].as_u64().unwrap_or(1);
            command!("-n", namespace(saved), "scale", id, format!("--replicas={replicas}"))
        }
        Some(_) => {
            command!("-n", namespace(saved), "patch", id, "-p", r#"{"spec":{"suspend":false}}"#.to_owned())
        }
        None => return "With those files, repeat this restore".to_owned(),
    };
    format!("Then start it with: {}", advice::kubectl(start))
}
