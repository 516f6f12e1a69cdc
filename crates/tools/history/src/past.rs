//! An earlier state of an object, made fit for `kubectl apply`. Pure.

use serde_json::Value;
use terminal::command;

use crate::diff::LAST_APPLIED;
use crate::record::Millis;

/// How far a client's "now" may be ahead of the server's.
pub const CLOCK_SKEW_MAX: Millis = 60_000;

/// With its owners, a restored object would be collected as soon as they are missed.
const ASSIGNED: [&str; 9] = [
    "uid",
    "resourceVersion",
    "generation",
    "creationTimestamp",
    "deletionTimestamp",
    "deletionGracePeriodSeconds",
    "managedFields",
    "ownerReferences",
    "selfLink",
];
const BOUND_BY_CONTROLLER: &str = "pv.kubernetes.io/bound-by-controller";
const ANNOTATIONS: [&str; 5] = [
    LAST_APPLIED,
    "deployment.kubernetes.io/revision",
    "pv.kubernetes.io/bind-completed",
    BOUND_BY_CONTROLLER,
    "volume.kubernetes.io/selected-node",
];
const JOB_LABELS: [&str; 2] = ["controller-uid", "batch.kubernetes.io/controller-uid"];

/// Whether the object had been created by this time, in milliseconds since 1970.
pub fn existed(object: &Value, at: Millis) -> bool {
    let created = object["metadata"]["creationTimestamp"].as_str().and_then(|time| time.parse().ok());
    created.is_none_or(|created: jiff::Timestamp| created.as_millisecond() <= at)
}

/// As [`for_applying`], for a user to apply whatever has happened since. Returns warnings about what that does to data.
pub fn manifest(stored: Value) -> (Value, Option<String>) {
    const POLICY: &str = "persistentVolumeReclaimPolicy";
    let mut object = for_applying(stored.clone());
    let spec = &stored["spec"];
    let name = stored["metadata"]["name"].as_str().unwrap_or_default();
    let namespace = stored["metadata"]["namespace"].as_str().unwrap_or_default();

    let warning = match (stored["apiVersion"].as_str(), stored["kind"].as_str()) {
        (Some("v1"), Some("PersistentVolume")) if spec[POLICY] != "Retain" => {
            object["spec"][POLICY] = "Retain".into();
            Some(format!(
                "the reclaim policy was {}; it is printed as Retain, so that applying this erases no data",
                spec[POLICY]
            ))
        }
        (Some("v1"), Some("PersistentVolumeClaim")) => {
            let volume = spec["volumeName"].as_str().map(|volume| format!(" in the volume {volume}"));
            Some(format!(
                "a claim that is created from this does not get back its files{}; for those, run: {}",
                volume.unwrap_or_default(),
                command!("isopod undo -n", namespace, format!("pvc/{name}"))
            ))
        }
        (Some("apps/v1"), Some("StatefulSet")) if spec["volumeClaimTemplates"].is_array() => {
            let scaled = object.pointer_mut("/spec/persistentVolumeClaimRetentionPolicy/whenScaled");
            let was_delete =
                scaled.is_some_and(|policy| std::mem::replace(policy, "Retain".into()) == "Delete");
            let policy = if was_delete {
                "whenScaled is printed as Retain, so that no claim is deleted; "
            } else {
                ""
            };
            Some(format!(
                "{policy}pods whose claims are gone start on empty volumes, unless you run: {}",
                command!("isopod undo -n", namespace, format!("statefulset/{name}"))
            ))
        }
        _ => None,
    };
    (object, warning)
}

/// Removes the status and what the cluster assigned, which would be refused or tie the object to what is gone.
pub fn for_applying(mut object: Value) -> Value {
    let (version, kind) = (object["apiVersion"].as_str(), object["kind"].as_str());
    let unless_written = |field, assigned: &'static [&'static str]| {
        let mut managers = object["metadata"]["managedFields"].as_array().into_iter().flatten();
        let is_written = managers.any(|manager| !manager["fieldsV1"]["f:spec"][field].is_null());
        if is_written { &[][..] } else { assigned }
    };
    let is_bound = !object["metadata"]["annotations"][BOUND_BY_CONTROLLER].is_null();
    let mut assigned: Vec<(&str, &[&str])> =
        vec![("", &["status"]), ("/metadata", &ASSIGNED), ("/metadata/annotations", &ANNOTATIONS)];
    match (version.unwrap_or_default(), kind.unwrap_or_default()) {
        ("v1", "Service") if object["spec"]["clusterIP"] != "None" => {
            assigned.push(("/spec", unless_written("f:clusterIP", &["clusterIP", "clusterIPs"])));
        }
        ("v1", "Pod") => {
            assigned.push(("/spec", unless_written("f:nodeName", &["nodeName"])));
            assigned.push(("/spec", &["ephemeralContainers"]));
        }
        ("v1", "PersistentVolumeClaim") if is_bound => assigned.push(("/spec", &["volumeName"])),
        ("v1", "PersistentVolume") => assigned.push(("/spec/claimRef", &["uid", "resourceVersion"])),
        ("batch/v1", "Job") if object["spec"]["manualSelector"] != true => {
            assigned.push(("/spec", &["selector"]));
            assigned.push(("/metadata/labels", &JOB_LABELS));
            assigned.push(("/spec/template/metadata/labels", &JOB_LABELS));
        }
        _ => {}
    }
    for (pointer, fields) in assigned {
        if let Some(Value::Object(members)) = object.pointer_mut(pointer) {
            members.retain(|name, _| !fields.contains(&name.as_str()));
        }
    }
    if let Some(Value::Array(finalizers)) = object.pointer_mut("/metadata/finalizers") {
        finalizers.retain(|name| !matches!(name.as_str(), Some("orphan" | "foregroundDeletion")));
    }
    if let Some(Value::Object(metadata)) = object.get_mut("metadata") {
        let is_empty = |value: &Value| {
            value.as_object().is_some_and(|map| map.is_empty()) || value.as_array().is_some_and(Vec::is_empty)
        };
        metadata.retain(|_, value| !is_empty(value));
    }
    object
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_manifest_erases_no_volume_and_names_the_volume_of_a_claim() {
        let spec = json!({"persistentVolumeReclaimPolicy": "Delete"});
        let (volume, warning) =
            manifest(json!({"apiVersion": "v1", "kind": "PersistentVolume", "spec": spec}));
        assert_eq!(volume["spec"]["persistentVolumeReclaimPolicy"], "Retain");
        assert!(warning.is_some());

        let claim =
            json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "spec": {"volumeName": "pvc-1"}});
        assert!(manifest(claim).1.unwrap().contains("pvc-1"));
    }

    #[test]
    fn what_the_cluster_assigned_is_removed_and_what_users_wrote_stays() {
        let wrote = |field: &str| json!({"managedFields": [{"fieldsV1": {"f:spec": {field: {}}}}]});
        let bound = json!({"annotations": {BOUND_BY_CONTROLLER: "yes"}});
        let (address, headless) = (json!({"clusterIP": "10.0.0.9"}), json!({"clusterIP": "None"}));
        let (node, volume) = (json!({"nodeName": "a"}), json!({"volumeName": "v"}));
        for (kind, metadata, spec, stays) in [
            ("Service", json!({"uid": "u", "finalizers": ["orphan"]}), &address, false),
            ("Service", wrote("f:clusterIP"), &address, true),
            ("Service", json!({}), &headless, true),
            ("Pod", json!({"ownerReferences": [{}]}), &node, false),
            ("Pod", wrote("f:nodeName"), &node, true),
            ("PersistentVolumeClaim", bound, &volume, false),
            ("PersistentVolumeClaim", json!({}), &volume, true),
        ] {
            let object =
                json!({"apiVersion": "v1", "kind": kind, "metadata": metadata, "spec": spec, "status": {}});
            let spec = if stays { spec.clone() } else { json!({}) };
            assert_eq!(
                for_applying(object),
                json!({"apiVersion": "v1", "kind": kind, "metadata": {}, "spec": spec})
            );
        }
    }
}
