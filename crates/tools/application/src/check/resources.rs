//! Checks the custom resources that a restore or an undo recreates. A resource that was ready when it was saved must
//! become ready again, as a workload must.

use std::collections::HashSet;

use client::{ApiError, JsonApi};
use serde_json::{Value, json};

use crate::object_ref::ObjectRef;
use crate::verdict::{Fault, Observation, State};
use crate::workload::{Readiness, Workload};

/// A custom resource whose condition `Ready` was true when a backup or the history saved it.
#[derive(Clone, Debug, PartialEq)]
pub struct ReadyResource {
    pub object: ObjectRef,
    api_version: String,
    saved_uid: String,
    /// Whether the resource owned unfinished pods, Deployments, StatefulSets or DaemonSets when it was saved. A
    /// resource is restored with its saved status, so its condition alone does not show that the operator has started
    /// the pods again.
    had_pods: bool,
}

fn text<'a>(object: &'a Value, pointer: &str) -> &'a str {
    object.pointer(pointer).and_then(Value::as_str).unwrap_or_default()
}

fn ready_condition(resource: &Value) -> Option<&Value> {
    resource["status"]["conditions"].as_array()?.iter().find(|condition| condition["type"] == "Ready")
}

/// Whether the object is a custom resource whose condition `Ready` is true, and that is neither suspended nor being
/// deleted.
fn is_ready_resource(object: &Value) -> bool {
    let (group, version) = text(object, "/apiVersion").split_once('/').unwrap_or_default();
    let is_custom = !group.is_empty()
        && apimachinery::resources::find_kind(group, version, text(object, "/kind")).is_none();

    is_custom
        && ready_condition(object).is_some_and(|condition| condition["status"] == "True")
        && object["spec"]["suspend"] != true
        && object["metadata"]["deletionTimestamp"].is_null()
}

impl ReadyResource {
    /// Finds the ready custom resources among the objects of a backup or of the history. `saved` should include the
    /// pods, whose owner references show which resources must have pods again.
    pub fn among(saved: &[Value]) -> Vec<ReadyResource> {
        let runs_pods = |object: &&Value| match text(object, "/kind") {
            "Pod" => !matches!(text(object, "/status/phase"), "Succeeded" | "Failed"),
            "Deployment" | "StatefulSet" | "DaemonSet" => true,
            _ => false,
        };
        let references = saved
            .iter()
            .filter(runs_pods)
            .filter_map(|object| object["metadata"]["ownerReferences"].as_array());
        let owners: HashSet<&str> = references.flatten().map(|owner| text(owner, "/uid")).collect();

        let resources = saved.iter().filter(|object| is_ready_resource(object)).map(|resource| {
            let [kind, namespace, name, uid] =
                ["/kind", "/metadata/namespace", "/metadata/name", "/metadata/uid"]
                    .map(|path| text(resource, path));
            ReadyResource {
                object: ObjectRef::new(kind, namespace, name),
                api_version: text(resource, "/apiVersion").to_owned(),
                saved_uid: uid.to_owned(),
                had_pods: owners.contains(uid),
            }
        });
        resources.collect()
    }

    /// Reads the resource from the API, as a restore or an undo has recreated it. `None` if the resource has not been
    /// recreated, was never deleted, or may not be read.
    pub(super) async fn read(&self, api: &JsonApi) -> Result<Option<Value>, ApiError> {
        let ObjectRef { kind, namespace, name } = &self.object;
        let metadata = json!({"namespace": namespace, "name": name});

        match api.live(&json!({"apiVersion": self.api_version, "kind": kind, "metadata": metadata})).await {
            Err(ApiError::NotServed { .. } | ApiError::Refused { code: 403, .. }) => Ok(None),
            live => Ok(live?.filter(|live| text(live, "/metadata/uid") != self.saved_uid)),
        }
    }

    /// Whether the resource owns this workload or pod.
    pub(super) fn owns(&self, workload: &Workload) -> bool {
        let mut owners = workload.metadata.owner_references.iter().flatten();
        owners.any(|owner| owner.kind == self.object.kind && owner.name == self.object.name)
    }

    /// Returns why `live`, the custom resource as a restore or undo has recreated it, is not ready yet; `None` if it
    /// is. If it had pods when it was saved, it must own a workload or pod in the observation `now`. Whether those are
    /// healthy is left to the check of their application.
    pub(super) fn fault(&self, live: &Value, now: &Observation) -> Option<Fault> {
        let condition = ready_condition(live).unwrap_or(&Value::Null);
        let observed =
            condition["observedGeneration"].as_i64().or(live["status"]["observedGeneration"].as_i64());
        let mut workloads = now.verdicts().flat_map(|(application, _)| &application.workloads);
        let has_pods =
            workloads.any(|workload| self.owns(workload) && workload.readiness != Readiness::Completed);

        let symptom = if condition["status"] != "True" {
            "is not ready"
        } else if observed.is_some_and(|observed| Some(observed) < live["metadata"]["generation"].as_i64()) {
            "has not been seen by its operator"
        } else if self.had_pods && !has_pods {
            "has no pod yet"
        } else {
            return None;
        };
        Some(Fault::new(State::NotReady, &self.object, format!("{} {symptom}", self.object)))
    }
}
