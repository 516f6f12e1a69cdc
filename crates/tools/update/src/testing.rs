//! Objects for tests.

use application::Objects;
use serde_json::{Value, json};

use crate::reference::Tag;
use crate::registry::{Answer, Answers, Running};
use crate::survey::Survey;

/// A ready Deployment in `home`, and its pod.
pub fn deployment(name: &str, image: &str, image_id: &str) -> Vec<Value> {
    let spec = json!({"containers": [{"name": "main", "image": image}]});
    let workload = json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"namespace": "home", "name": name},
        "spec": {"selector": {"matchLabels": {"app": name}}, "template": {"metadata": {"labels": {"app": name}}, "spec": spec}},
        "status": {"replicas": 1, "updatedReplicas": 1, "readyReplicas": 1}});

    let owner = json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": format!("{name}-1"), "uid": "1", "controller": true});
    let status =
        json!({"name": "main", "image": image, "imageID": image_id, "ready": true, "restartCount": 0});
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "spec": spec, "status": {"containerStatuses": [status]},
        "metadata": {"namespace": "home", "name": format!("{name}-1-a"), "ownerReferences": [owner]}});
    vec![workload, pod]
}

/// Makes a workload a service of the Compose project `home`.
fn as_service(workload: &mut Value, depends_on: Value) {
    workload["spec"]["template"]["metadata"]["annotations"] =
        json!({"compose.isopod.io/service": workload["metadata"]["name"]});
    workload["metadata"]["labels"] = json!({"compose.isopod.io/project": "home"});
    workload["metadata"]["annotations"] = json!({"compose.isopod.io/conditions": depends_on.to_string()});
}

/// A completed Job that is a service of the Compose project `home`.
pub fn job(name: &str, image: &str, depends_on: Value) -> Value {
    let mut job = json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": {"namespace": "home", "name": name},
        "spec": {"template": {"spec": {"containers": [{"name": "main", "image": image}]}}},
        "status": {"conditions": [{"type": "Complete", "status": "True"}]}});
    as_service(&mut job, depends_on);
    job
}

/// A Compose project with the Deployments `web` and `db`, a pod of each, and the Job `migrate`. `web` depends on
/// `migrate`, which has the same image and depends on `db`.
pub fn project_with_migration() -> Vec<Value> {
    let mut objects =
        [deployment("web", "app:1", "app@sha256:old"), deployment("db", "db", "local")].concat();
    as_service(&mut objects[0], json!({"migrate": {"condition": "service_completed_successfully"}}));
    as_service(&mut objects[2], json!({}));
    objects.push(job("migrate", "app:1@sha256:old", json!({"db": {"condition": "service_healthy"}})));
    objects
}

pub fn survey(objects: &[Value]) -> Survey {
    Survey::new(Objects::from_values(objects))
}

/// The registry's answer that `app:1` has moved from `sha256:old` to `sha256:new`, or an error unless `is_reachable`.
pub fn answers(is_reachable: bool) -> Answers {
    let tag = Tag { registry: "docker.io".into(), repository: "library/app".into(), tag: "1".into() };
    let old = Running { digest: "sha256:old".into(), architecture: None };
    let answer = Answer { digest: "sha256:new".into(), outdated: [old].into(), labels: Vec::new() };
    [(tag, if is_reachable { Ok(answer) } else { Err("it does not answer".into()) })].into()
}
