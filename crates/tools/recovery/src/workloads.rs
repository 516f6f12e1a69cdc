//! Pods, and the objects of any kind that make pods.

use anyhow::Result;
use client::JsonApi;
use k8s_openapi::api::core::v1::{self, Container, PodSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::object::{self, is_custom, kind};
use crate::typed::Pod;
use crate::wait::Wait;

/// The JSON pointers at which a pod or a workload can have a pod spec.
pub const POD_SPECS: [&str; 3] = ["/spec", "/spec/template/spec", "/spec/jobTemplate/spec/template/spec"];

/// A pod, or an object that makes pods.
#[derive(Clone, Debug)]
pub struct Workload {
    pub object: Value,
    /// The object as a pod: the pod itself, or a workload's pod template with the workload's namespace.
    pub pod: Pod,
}

impl Workload {
    /// Reads an object as a workload. `None` if the object is no pod and has no pod template.
    pub fn of(object: &Value) -> Result<Option<Workload>> {
        let Some(template) = pod_template(object) else { return Ok(None) };
        let mut pod = match kind(object) {
            ("", "Pod") => object.clone(),
            _ if is_custom(object) => parsable_template(template),
            _ => json!({"metadata": template["metadata"], "spec": template["spec"]}),
        };

        pod["metadata"]["namespace"] = object::namespace(object).into();
        if kind(object).1 == "DaemonSet" {
            // The template is judged as the DaemonSet's pods are, which have it as their controller.
            pod["metadata"]["ownerReferences"] = json!([{"apiVersion": "apps/v1", "kind": "DaemonSet",
                "name": object::name(object), "uid": object::uid(object), "controller": true}]);
        }
        Ok(Some(Workload { object: object.clone(), pod: Pod::new(pod)? }))
    }

    /// The pods and workloads among `objects`.
    pub fn among(objects: &[Value]) -> Result<Vec<Workload>> {
        objects.iter().filter_map(|object| Workload::of(object).transpose()).collect()
    }

    /// Lists the cluster's Deployments, StatefulSets, DaemonSets and CronJobs: the workloads that keep their files
    /// while they have no pod.
    pub fn read_lasting(api: &JsonApi) -> Result<Vec<Workload>> {
        let mut objects = Vec::new();
        for path in [
            "/apis/apps/v1/deployments",
            "/apis/apps/v1/statefulsets",
            "/apis/apps/v1/daemonsets",
            "/apis/batch/v1/cronjobs",
        ] {
            objects.extend(api.list(path).wait()?);
        }
        Workload::among(&objects)
    }

    pub fn name(&self) -> &str {
        object::name(&self.object)
    }

    pub fn uid(&self) -> &str {
        object::uid(&self.object)
    }

    pub fn is_pod(&self) -> bool {
        kind(&self.object) == ("", "Pod")
    }

    /// The workload's pod or template. `None` for a Deployment's ReplicaSet, whose Deployment counts instead.
    pub fn pod_with_files(&self) -> Option<&Pod> {
        let owner = object::controller(&self.object).map(|owner| kind(owner).1);
        (owner != Some("Deployment")).then_some(&self.pod)
    }
}

/// The object itself if it is a pod, or else its pod template. `None` if it has no template.
pub fn pod_template(object: &Value) -> Option<&Value> {
    let mut templates =
        POD_SPECS.into_iter().filter_map(|pointer| object.pointer(pointer.strip_suffix("/spec")?));
    templates.find(|template| template["spec"]["containers"].is_array())
}

/// Returns a custom resource's pod template without the fields that do not parse as a pod's fields. A custom resource
/// may give those field names another meaning. That must neither hide its other fields, such as its host paths, nor
/// prevent a restore.
fn parsable_template(template: &Value) -> Value {
    fn parsable_fields<T: DeserializeOwned>(fields: &Value) -> Value {
        let mut fields = fields.as_object().cloned().unwrap_or_default();
        fields.retain(|key, value| client::view::<T>(&json!({key.as_str(): value})).is_ok());
        fields.into()
    }

    let mut spec = template["spec"].clone();
    for list in ["containers", "initContainers", "volumes"] {
        for item in spec[list].as_array_mut().into_iter().flatten() {
            *item = if list == "volumes" {
                parsable_fields::<v1::Volume>(item)
            } else {
                parsable_fields::<Container>(item)
            };
        }
    }
    json!({
        "metadata": parsable_fields::<ObjectMeta>(&template["metadata"]),
        "spec": parsable_fields::<PodSpec>(&spec),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_odd_field_fails_a_built_in_kind_but_hides_nothing_of_a_custom_resource() {
        let spec = json!({"containers": [{"image": "app", "env": {"A": "b"}}, "name"], "hostname": {},
            "volumes": [{"hostPath": {"path": "/srv"}}]});
        let object = |version: &str, kind: &str| json!({"apiVersion": version, "kind": kind, "spec": {"template": {"spec": spec}}});

        let pod = Workload::of(&object("example.test/v1", "Goose")).unwrap().unwrap().pod;
        assert_eq!(pod.spec().containers[0].image.as_deref(), Some("app"));
        assert_eq!(crate::volumes::host_mounts(&pod)[0].path, "/srv");
        assert!(Workload::of(&object("apps/v1", "Deployment")).is_err());
    }
}
