//! The objects that the pods of a workload use. Pure.

use std::collections::BTreeSet;

use api::value::Read;
use serde_json::Value;

use crate::object::{Id, controller, is_custom, kind, namespace};
use crate::recreate::select::is_finished_job;

/// The fields in which a workload may have the spec of the pods that it will run. Fields that it lacks are null. The
/// list is empty for a Deployment's ReplicaSet and for a finished Job.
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

/// One use of a ConfigMap, a Secret or a service account.
pub struct Reference<'a> {
    pub id: Id,
    /// The key that an environment variable takes from the object. Empty if the use is not of a single key.
    pub key: &'a str,
    pub is_optional: bool,
    /// True if a running container does not see changes to the object, as with environment variables and `subPath`
    /// mounts.
    pub is_read_once: bool,
}

/// The ConfigMaps, Secrets and service accounts without which a workload's pods cannot start. It omits the same objects
/// as [`references`].
pub fn required(workload: &Value) -> BTreeSet<Id> {
    references(workload).into_iter().filter(|used| !used.is_optional).map(|used| used.id).collect()
}

/// Lists each use of a ConfigMap, Secret or service account by a workload's pods. It leaves out image pull Secrets, and
/// the objects that a controller puts into each namespace. Empty for a custom resource, a finished Job and a
/// Deployment's ReplicaSet.
pub fn references<'a>(workload: &'a Value) -> Vec<Reference<'a>> {
    let mut references = Vec::new();
    if is_custom(workload) {
        return references;
    }

    let mut add = |kind: &str, source: &'a Value, field: &str, is_read_once: bool| {
        let name = source.text(field);
        let is_generated =
            matches!((kind, name), ("ConfigMap", "kube-root-ca.crt") | ("ServiceAccount", "default"));
        if !name.is_empty() && !is_generated {
            let id = Id::new(("", kind), namespace(workload), name);
            references.push(Reference {
                id,
                key: source.text("key"),
                is_optional: source.flag("optional"),
                is_read_once,
            });
        }
    };

    for pod in pod_specs(workload) {
        let containers = || pod.list("initContainers").iter().chain(pod.list("containers"));
        add("ServiceAccount", pod, "serviceAccountName", false);

        for volume in pod.list("volumes") {
            let has_sub_path =
                containers().flat_map(|container| container.list("volumeMounts")).any(|mount| {
                    mount["name"] == volume["name"]
                        && !(mount.text("subPath").is_empty() && mount.text("subPathExpr").is_empty())
                });
            add("ConfigMap", volume.at("configMap"), "name", has_sub_path);
            add("Secret", volume.at("secret"), "secretName", has_sub_path);
            for source in volume.list("projected.sources") {
                add("ConfigMap", source.at("configMap"), "name", has_sub_path);
                add("Secret", source.at("secret"), "name", has_sub_path);
            }
        }

        for container in containers() {
            for source in container.list("envFrom") {
                add("ConfigMap", source.at("configMapRef"), "name", true);
                add("Secret", source.at("secretRef"), "name", true);
            }
            for variable in container.list("env") {
                add("ConfigMap", variable.at("valueFrom.configMapKeyRef"), "name", true);
                add("Secret", variable.at("valueFrom.secretKeyRef"), "name", true);
            }
        }
    }
    references
}
