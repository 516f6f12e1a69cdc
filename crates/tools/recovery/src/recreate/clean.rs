//! Turns a stored object into the request that creates it again. Pure.

use serde_json::Value;

use super::select::is_finished_job;
use crate::object::{CLAIM, JOB, LAST_APPLIED, POD, SECRET, controller, copy, is_custom, kind, remove};

/// Returns the stored object as a request to create it: without owners, field managers and the fields that the cluster
/// assigned.
pub fn for_creation(stored: &Value) -> Value {
    let mut object = history::for_applying(stored.clone());
    copy(stored, &mut object, "/metadata/annotations", &[LAST_APPLIED, "deployment.kubernetes.io/revision"]);

    match kind(stored) {
        CLAIM => copy(stored, &mut object, "/spec", &["volumeName"]),
        // Admission computes these, and refuses values that differ from its own.
        POD => remove(&mut object, "/spec", &["priority", "overhead"]),
        // The Job must start no pod until its status says that it has finished.
        JOB if is_finished_job(stored) => object["spec"]["suspend"] = true.into(),
        // The ReplicaSet is restored for `kubectl rollout undo`. Its Deployment decides which revision runs.
        ("apps", "ReplicaSet") if controller(stored).map(kind) == Some(("apps", "Deployment")) => {
            object["spec"]["replicas"] = 0.into();
        }
        // The token names the UIDs of the Secret and its account, so the cluster has to issue a new one.
        SECRET if stored["type"] == "kubernetes.io/service-account-token" => {
            remove(&mut object, "/metadata/annotations", &["kubernetes.io/service-account.uid"]);
            remove(&mut object, "/data", &["token", "ca.crt", "namespace"]);
        }
        ("", "Endpoints") | ("discovery.k8s.io", "EndpointSlice") => remove_addresses_of_pods(&mut object),
        // Without the subresource, the status is a field like any other. With it, the server drops the status.
        _ if is_custom(stored) => copy(stored, &mut object, "", &["status"]),
        _ => {}
    }
    object
}

/// Removes the addresses of pods from an Endpoints object or an EndpointSlice. Programs such as Patroni maintain their
/// Service's addresses themselves. By now, a stored address may belong to another pod, and in a copy of the namespace
/// it belongs to the original's database.
fn remove_addresses_of_pods(object: &mut Value) {
    let remove_from = |owner: &mut Value, field: &str| {
        if let Some(addresses) = owner.get_mut(field).and_then(Value::as_array_mut) {
            addresses.retain(|address| address["targetRef"]["kind"] != "Pod");
        }
        owner[field].as_array().is_some_and(|addresses| !addresses.is_empty())
    };

    remove_from(object, "endpoints");
    if let Some(subsets) = object.get_mut("subsets").and_then(Value::as_array_mut) {
        // A subset without any address is invalid.
        subsets
            .retain_mut(|subset| remove_from(subset, "addresses") | remove_from(subset, "notReadyAddresses"));
    }
}

/// The status to give a restored custom resource: its stored status, with each `observedGeneration` set to 0. The new
/// object's generations count from 1 again, and its operator has seen none of them. `None` for a built-in kind, or if
/// no status was stored.
pub fn returning_status(stored: &Value) -> Option<Value> {
    let mut status = stored.get("status").filter(|status| status.is_object() && is_custom(stored))?.clone();
    let reset = |part: &mut Value| {
        if let Some(generation) = part.get_mut("observedGeneration").filter(|value| value.is_number()) {
            *generation = 0.into();
        }
    };

    reset(&mut status);
    status.get_mut("conditions").and_then(Value::as_array_mut).into_iter().flatten().for_each(reset);
    Some(status)
}

/// Removes a Service's cluster IPs and node ports, so that the cluster allocates new ones. A headless Service stays
/// headless.
pub fn release_allocations(service: &mut Value) {
    if service["spec"]["clusterIP"] != "None" {
        remove(service, "/spec", &["clusterIP", "clusterIPs"]);
    }
    remove(service, "/spec", &["healthCheckNodePort"]);
    for port in service.pointer_mut("/spec/ports").and_then(Value::as_array_mut).into_iter().flatten() {
        remove(port, "", &["nodePort"]);
    }
}
