//! Which workloads use an image.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use api::value::Read as _;
use client::JsonApi;
use image_name::ImageName;
use serde_json::Value;
use terminal::command;

const PODS: &str = "/api/v1/pods";
/// Collections, and the field with a pod's spec. ReplicaSets and revisions count because rollbacks need their images.
const POD_SPECS: [(&str, &str); 9] = [
    (PODS, "spec"),
    ("/api/v1/replicationcontrollers", "spec.template.spec"),
    ("/apis/apps/v1/deployments", "spec.template.spec"),
    ("/apis/apps/v1/replicasets", "spec.template.spec"),
    ("/apis/apps/v1/statefulsets", "spec.template.spec"),
    ("/apis/apps/v1/daemonsets", "spec.template.spec"),
    ("/apis/apps/v1/controllerrevisions", "data.spec.template.spec"),
    ("/apis/batch/v1/jobs", "spec.template.spec"),
    ("/apis/batch/v1/cronjobs", "spec.jobTemplate.spec.template.spec"),
];

/// The workloads that name each image.
pub type Users = BTreeMap<String, BTreeSet<String>>;

pub async fn users(api: &JsonApi) -> Result<Users> {
    let mut users = Users::new();
    for (path, field) in POD_SPECS {
        let mut pages = api.pages(path);
        while let Some(page) = pages.next().await? {
            for object in &page {
                let spec = object.at(field);
                let volumes = spec.list("volumes").iter().map(|volume| volume.text("image.reference"));
                let names = containers(spec).map(|container| container.text("image")).chain(volumes);
                for name in names.filter_map(|name| ImageName::new(name).full()) {
                    users.entry(name).or_default().insert(workload(object));
                }
            }
        }
    }
    Ok(users)
}

/// The workloads that run an image of this name that has none of these IDs.
pub async fn outdated(api: &JsonApi, name: &str, ids: &[String]) -> Result<BTreeSet<String>> {
    let mut outdated = BTreeSet::new();
    let mut pages = api.pages(PODS);
    while let Some(page) = pages.next().await? {
        outdated.extend(page.iter().filter(|pod| runs_another(pod, name, ids)).map(workload));
    }
    Ok(outdated)
}

fn containers(spec: &Value) -> impl Iterator<Item = &Value> {
    spec.list("containers").iter().chain(spec.list("initContainers"))
}

fn runs_another(pod: &Value, name: &str, ids: &[String]) -> bool {
    let has_name = |status: &Value| {
        let container = containers(&pod["spec"]).find(|container| container["name"] == status["name"]);
        container.and_then(|container| ImageName::new(container.text("image")).full()).as_deref()
            == Some(name)
    };
    let is_outdated = |status: &Value| {
        status["state"]["running"].is_object()
            && has_name(status)
            && !ids.iter().any(|id| status["imageID"] == *id)
    };

    let mut statuses =
        pod.list("status.containerStatuses").iter().chain(pod.list("status.initContainerStatuses"));
    pod["metadata"]["deletionTimestamp"].is_null() && statuses.any(is_outdated)
}

/// The object's controller, or the object itself, as arguments of kubectl.
fn workload(object: &Value) -> String {
    let namespace = object.text("metadata.namespace");
    let mut owners = object.list("metadata.ownerReferences").iter();
    let (kind, name) = match owners.find(|owner| owner["controller"] == true && owner["kind"] != "Node") {
        Some(owner) => (owner.text("kind"), owner.text("name")),
        None => (object.text("kind"), object.text("metadata.name")),
    };

    let hash = object["metadata"]["labels"]["pod-template-hash"].as_str().filter(|_| kind == "ReplicaSet");
    let workload = match hash.and_then(|hash| name.strip_suffix(hash)?.strip_suffix('-')) {
        Some(deployment) => format!("deployment/{deployment}"),
        None => format!("{}/{name}", kind.to_lowercase()),
    };
    command!(workload, "-n", namespace).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pod_is_outdated_only_while_it_runs_another_image_of_the_name() {
        let mut pod = serde_json::json!({"spec": {"containers": [{"name": "a", "image": "web"}]},
            "status": {"containerStatuses": [{"name": "a", "imageID": "old", "state": {"running": {}}}]}});
        let name = "docker.io/library/web:latest";

        assert!(runs_another(&pod, name, &["new".into()]));
        assert!(!runs_another(&pod, name, &["old".into()]));
        assert!(!runs_another(&pod, "docker.io/library/web:1", &["new".into()]));
        pod["status"]["containerStatuses"][0]["state"].take();
        assert!(!runs_another(&pod, name, &["new".into()]));
    }
}
