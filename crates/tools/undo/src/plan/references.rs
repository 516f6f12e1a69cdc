//! The objects that the pods of a workload cannot start without. Pure.

use std::collections::BTreeSet;

use api::value::Read;
use serde_json::Value;

use crate::object::{Id, controller, is_custom, kind, namespace};
use crate::recreate::select::is_finished_job;

/// The places where a workload may describe the pods that it will run.
pub fn pod_specs(workload: &Value) -> Vec<&Value> {
    // An old revision runs no pods.
    if controller(workload).map(kind) == Some(("apps", "Deployment")) || is_finished_job(workload) {
        return Vec::new();
    }
    vec![
        workload.at("spec"),
        workload.at("spec.template.spec"),
        workload.at("spec.jobTemplate.spec.template.spec"),
    ]
}

/// The ConfigMaps, Secrets and service accounts that are not optional, and that no controller puts into each namespace.
pub fn required(workload: &Value) -> BTreeSet<Id> {
    let mut required = BTreeSet::new();
    if is_custom(workload) {
        return required;
    }

    let mut add = |kind: &str, source: &Value, field: &str| {
        let name = source.text(field);
        let is_generated =
            matches!((kind, name), ("ConfigMap", "kube-root-ca.crt") | ("ServiceAccount", "default"));
        if !name.is_empty() && !is_generated && !source.flag("optional") {
            required.insert(Id::new(("", kind), namespace(workload), name));
        }
    };

    for pod in pod_specs(workload) {
        add("ServiceAccount", pod, "serviceAccountName");

        for volume in pod.list("volumes") {
            add("ConfigMap", volume.at("configMap"), "name");
            add("Secret", volume.at("secret"), "secretName");
            for source in volume.list("projected.sources") {
                add("ConfigMap", source.at("configMap"), "name");
                add("Secret", source.at("secret"), "name");
            }
        }

        for container in pod.list("initContainers").iter().chain(pod.list("containers")) {
            for source in container.list("envFrom") {
                add("ConfigMap", source.at("configMapRef"), "name");
                add("Secret", source.at("secretRef"), "name");
            }
            for variable in container.list("env") {
                add("ConfigMap", variable.at("valueFrom.configMapKeyRef"), "name");
                add("Secret", variable.at("valueFrom.secretKeyRef"), "name");
            }
        }
    }
    required
}
