//! The objects that the pods of a workload use. Pure.

use std::collections::BTreeSet;

use api::value::Read;
use application::references::{Purpose, Reference, of_pod};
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

/// An object that a workload's pods use.
pub struct Used<'a> {
    pub id: Id,
    pub reference: Reference<'a>,
}

/// The ConfigMaps, Secrets and service accounts without which a workload's pods cannot start. It omits the same objects
/// as [`references`].
pub fn required(workload: &Value) -> BTreeSet<Id> {
    references(workload).into_iter().filter(|used| !used.reference.is_optional).map(|used| used.id).collect()
}

/// Lists each use of a ConfigMap, Secret or service account by a workload's pods. It leaves out the node's logins, and
/// the objects that a controller puts into each namespace. Empty for a custom resource, a finished Job and a
/// Deployment's ReplicaSet.
pub fn references(workload: &Value) -> Vec<Used<'_>> {
    if is_custom(workload) {
        return Vec::new();
    }

    let references = pod_specs(workload).into_iter().flat_map(of_pod);
    references
        .filter(|reference| reference.purpose != Purpose::Login && !reference.is_generated())
        .map(|reference| Used {
            id: Id::new(("", reference.kind), namespace(workload), reference.name),
            reference,
        })
        .collect()
}
