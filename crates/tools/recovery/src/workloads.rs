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

/// Where a pod or a workload has the spec of a pod.
pub const POD_SPECS: [&str; 3] = ["/spec", "/spec/template/spec", "/spec/jobTemplate/spec/template/spec"];

/// A pod, or an object that makes pods.
#[derive(Clone, Debug)]
pub struct Workload {
    pub object: Value,
    /// The pod itself, or the template with the object's namespace.
    pub pod: Pod,
}

impl Workload {
    /// `None` if the object describes no pod.
    pub fn of(object: &Value) -> Result<Option<Workload>> {
        let Some(template) = pod_template(object) else { return Ok(None) };
        let mut pod = match kind(object) {
            ("", "Pod") => object.clone(),
            _ if is_custom(object) => usual_parts(template),
            _ => json!({"metadata": template["metadata"], "spec": template["spec"]}),
        };

        pod["metadata"]["namespace"] = object::namespace(object).into();
        Ok(Some(Workload { object: object.clone(), pod: Pod::new(pod)? }))
    }

    pub fn among(objects: &[Value]) -> Result<Vec<Workload>> {
        objects.iter().filter_map(|object| Workload::of(object).transpose()).collect()
    }

    /// The workloads that keep their files while they have no pod.
    pub fn read_lasting(api: &JsonApi) -> Result<Vec<Workload>> {
        let mut objects = Vec::new();
        for path in ["/apis/apps/v1/deployments", "/apis/apps/v1/statefulsets", "/apis/batch/v1/cronjobs"] {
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

    /// Its pod, unless that is made to start on new machines as a DaemonSet's is, or it is a Deployment's revision.
    pub fn pod_with_files(&self) -> Option<&Pod> {
        let owner = object::controller(&self.object).map(|owner| kind(owner).1);
        (kind(&self.object).1 != "DaemonSet" && owner != Some("Deployment") && !self.pod.is_node_agent())
            .then_some(&self.pod)
    }
}

/// A pod itself, or the template of a workload.
pub fn pod_template(object: &Value) -> Option<&Value> {
    let mut templates =
        POD_SPECS.into_iter().filter_map(|place| object.pointer(place.strip_suffix("/spec")?));
    templates.find(|template| template["spec"]["containers"].is_array())
}

/// A custom resource may give a pod's field names another meaning. That must neither hide its other fields, such as its
/// host paths, nor prevent a restore.
fn usual_parts(template: &Value) -> Value {
    fn fitting<T: DeserializeOwned>(fields: &Value) -> Value {
        let mut fields = fields.as_object().cloned().unwrap_or_default();
        fields.retain(|key, value| client::view::<T>(&json!({key.as_str(): value})).is_ok());
        fields.into()
    }

    let mut spec = template["spec"].clone();
    for list in ["containers", "initContainers", "volumes"] {
        for item in spec[list].as_array_mut().into_iter().flatten() {
            *item = if list == "volumes" { fitting::<v1::Volume>(item) } else { fitting::<Container>(item) };
        }
    }
    json!({"metadata": fitting::<ObjectMeta>(&template["metadata"]), "spec": fitting::<PodSpec>(&spec)})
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
