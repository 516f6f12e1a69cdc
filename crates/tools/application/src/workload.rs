//! The workloads of all kinds in one form, with their pods. Pure.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, StatefulSet};
use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::api::core::v1::{ContainerStatus, Pod, PodTemplateSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta, OwnerReference};
use serde::Serialize;

use crate::compose::{ONE_OFF, SEED_CONTAINER, SERVICE};
use crate::image_names::digest_in;
use crate::object_ref::{ObjectRef, annotation, label, name_of, namespace_of};
use crate::objects::Objects;

/// The labels that mark Isopod's temporary workloads, which belong to no application: the containers of `compose run`,
/// the pods with which `isopod update` pulls images, and the pods that keep a volume mounted for a backup or a restore.
const TEMPORARY_LABELS: [&str; 3] = [ONE_OFF, "isopod.io/update", "isopod.io/volume-holder"];

/// The readiness of a workload according to its Kubernetes status. The variants are ordered from the worst to the least
/// notable. A ready pod may still answer with errors.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum Readiness {
    /// A Job or pod has ended with an error.
    Failed,
    /// Pods are missing, not ready, or of an earlier template.
    NotReady,
    Ready,
    /// The workload is scaled to zero or suspended, or is a DaemonSet that matches no node.
    Stopped,
    /// A Job or pod has done its work.
    Completed,
}

/// The image of one container of a pod template.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ContainerImage {
    pub container: String,
    pub image: String,
    pub is_init: bool,
    /// The digests of `image` that the workload's pods are running, such as `sha256:3f1c…`. An imported image has none.
    #[serde(skip)]
    pub digests: BTreeSet<String>,
}

impl ContainerImage {
    /// Whether this is the image of an init container that Isopod has added, such as the container that fills a Compose
    /// service's volumes.
    pub fn is_isopods_own(&self) -> bool {
        self.is_init && (self.image.starts_with("isopod.local/") || self.container == SEED_CONTAINER)
    }
}

/// A Deployment, StatefulSet, DaemonSet or CronJob, or a Job or pod that no built-in controller owns.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Workload {
    #[serde(flatten)]
    pub object: ObjectRef,
    #[serde(skip)]
    pub metadata: ObjectMeta,
    /// The workload's pod template. It is not serialized, because environment variables may hold passwords.
    #[serde(skip)]
    pub template: PodTemplateSpec,
    /// The selector of the workload's pods. `None` for a CronJob and a pod.
    #[serde(skip)]
    pub selector: Option<LabelSelector>,
    pub images: Vec<ContainerImage>,
    pub readiness: Readiness,
    /// Whether the workload is a CronJob whose latest finished Job has failed.
    #[serde(skip)]
    pub has_failed_run: bool,
    /// How many pods should run all the time. It is 0 for Jobs and CronJobs.
    pub desired_pods: i32,
    pub ready_pods: i32,
    /// The names of the workload's existing pods.
    pub pods: BTreeSet<String>,
    /// How often the containers of each pod have restarted, by the pod's UID.
    #[serde(skip)]
    pub restarts: BTreeMap<String, i32>,
    /// The highest restart count among the workload's pods that are not ready.
    #[serde(skip)]
    pub unready_restarts: i32,
    /// Whether a container cannot be created until somebody changes an object or imports an image: it waits with
    /// `InvalidImageName`, `ErrImageNeverPull` or `CreateContainerConfigError`.
    #[serde(skip)]
    pub is_stuck: bool,
    /// The IP addresses of the nodes on which the workload's pods run.
    #[serde(skip)]
    pub node_addresses: BTreeSet<String>,
    /// The names of a StatefulSet's claim templates.
    #[serde(skip)]
    pub claim_templates: Vec<String>,
}

impl Workload {
    fn new(kind: &str, metadata: &ObjectMeta, template: PodTemplateSpec, readiness: Readiness) -> Workload {
        let mut images = Vec::new();
        if let Some(spec) = &template.spec {
            let init = spec.init_containers.iter().flatten().map(|container| (container, true));
            for (container, is_init) in spec.containers.iter().map(|container| (container, false)).chain(init)
            {
                let image = container.image.clone().unwrap_or_default();
                let container = container.name.clone();
                images.push(ContainerImage { container, image, is_init, digests: BTreeSet::new() });
            }
        }

        Workload {
            object: ObjectRef::of(kind, metadata),
            metadata: metadata.clone(),
            template,
            selector: None,
            images,
            readiness,
            has_failed_run: false,
            desired_pods: 0,
            ready_pods: 0,
            pods: BTreeSet::new(),
            restarts: BTreeMap::new(),
            unready_restarts: 0,
            is_stuck: false,
            node_addresses: BTreeSet::new(),
            claim_templates: Vec::new(),
        }
    }

    /// Decodes a workload or a pod from its JSON in the API. The field `pods` of the result stays empty.
    pub fn decode(object: &serde_json::Value) -> Result<Workload, client::ApiError> {
        Ok(match object["kind"].as_str().unwrap_or_default() {
            "Deployment" => of_deployment(&client::view(object)?),
            "StatefulSet" => of_stateful_set(&client::view(object)?),
            "DaemonSet" => of_daemon_set(&client::view(object)?),
            "CronJob" => of_cron_job(&client::view(object)?),
            "Job" => of_job(&client::view(object)?),
            // A pod's type refuses every other kind.
            _ => of_pod(&client::view(object)?),
        })
    }

    /// Returns the `apiVersion` of the workload's kind.
    pub fn api_version(&self) -> &'static str {
        match self.object.kind.as_str() {
            "Pod" => "v1",
            "Job" | "CronJob" => "batch/v1",
            _ => "apps/v1",
        }
    }

    /// Returns the workload's URL path in the Kubernetes API.
    pub fn path(&self) -> String {
        let ObjectRef { kind, namespace, name } = &self.object;
        let root = if kind == "Pod" { "api" } else { "apis" };
        let [namespace, name] = [namespace, name].map(|text| client::path::query_value(text));
        format!("/{root}/{}/namespaces/{namespace}/{}s/{name}", self.api_version(), kind.to_lowercase())
    }

    /// Returns the name of the workload's service as the Compose file spells it. `None` if Compose did not create the
    /// workload.
    pub fn compose_service(&self) -> Option<&str> {
        annotation(self.template.metadata.as_ref()?, SERVICE)
    }

    /// Adds the image digests that `pod` runs to `images`. Skips each container whose image in the pod differs from the
    /// template's.
    fn add_digests(&mut self, pod: &Pod) {
        let Some(spec) = &pod.spec else { return };
        for own in &mut self.images {
            let mut containers = spec.containers.iter().chain(spec.init_containers.iter().flatten());
            if containers.any(|found| found.name == own.container && found.image.as_ref() == Some(&own.image))
            {
                let status = container_statuses(pod).find(|status| status.name == own.container);
                own.digests.extend(status.and_then(|status| digest_in(&status.image_id)).map(str::to_owned));
            }
        }
    }

    /// Returns the value of a label of the workload's pod template.
    pub fn pod_label(&self, key: &str) -> Option<&str> {
        label(self.template.metadata.as_ref()?, key)
    }
}

/// The replica counts of a Deployment, StatefulSet or DaemonSet.
struct Replicas {
    observed_generation: Option<i64>,
    desired: i32,
    ready: i32,
    /// Whether the controller is still replacing pods of an earlier template. Pods that it leaves alone do not count:
    /// the pods of a paused Deployment, under `OnDelete`, or below a StatefulSet's partition.
    is_rolling_out: bool,
}

fn of_replicated(
    kind: &str,
    metadata: &ObjectMeta,
    template: PodTemplateSpec,
    selector: LabelSelector,
    replicas: Replicas,
) -> Workload {
    let is_current = replicas.observed_generation >= metadata.generation && !replicas.is_rolling_out;
    let readiness = match replicas.desired {
        0 => Readiness::Stopped,
        desired if is_current && replicas.ready >= desired => Readiness::Ready,
        _ => Readiness::NotReady,
    };

    Workload {
        selector: Some(selector),
        desired_pods: replicas.desired,
        ready_pods: replicas.ready,
        ..Workload::new(kind, metadata, template, readiness)
    }
}

fn of_deployment(object: &Deployment) -> Workload {
    let spec = object.spec.clone();
    let status = object.status.clone().unwrap_or_default();
    let replicas = Replicas {
        observed_generation: status.observed_generation,
        desired: spec.replicas.unwrap_or(1),
        ready: status.ready_replicas.unwrap_or(0),
        is_rolling_out: status.updated_replicas < status.replicas && spec.paused != Some(true),
    };
    of_replicated("Deployment", &object.metadata, spec.template, spec.selector, replicas)
}

fn of_stateful_set(object: &StatefulSet) -> Workload {
    let spec = object.spec.clone();
    let status = object.status.clone().unwrap_or_default();
    let strategy = spec.update_strategy.unwrap_or_default();
    let desired = spec.replicas.unwrap_or(1);
    let held_back = strategy.rolling_update.and_then(|update| update.partition).unwrap_or(0);

    let replicas = Replicas {
        observed_generation: status.observed_generation,
        desired,
        ready: status.ready_replicas.unwrap_or(0),
        is_rolling_out: strategy.type_.as_deref() != Some("OnDelete")
            && status.updated_replicas.unwrap_or(0) < desired - held_back,
    };

    let templates = spec.volume_claim_templates.iter().flatten();
    let claim_templates = templates.map(|claim| name_of(&claim.metadata).to_owned()).collect();
    Workload {
        claim_templates,
        ..of_replicated("StatefulSet", &object.metadata, spec.template, spec.selector, replicas)
    }
}

fn of_daemon_set(object: &DaemonSet) -> Workload {
    let spec = object.spec.clone();
    let status = object.status.clone().unwrap_or_default();
    let strategy = spec.update_strategy.unwrap_or_default();

    let replicas = Replicas {
        observed_generation: status.observed_generation,
        desired: status.desired_number_scheduled,
        ready: status.number_ready,
        is_rolling_out: strategy.type_.as_deref() != Some("OnDelete")
            && status.updated_number_scheduled.unwrap_or(0) < status.desired_number_scheduled,
    };
    of_replicated("DaemonSet", &object.metadata, spec.template, spec.selector, replicas)
}

fn of_cron_job(object: &CronJob) -> Workload {
    let readiness = if object.spec.suspend == Some(true) { Readiness::Stopped } else { Readiness::Ready };
    let template = object.spec.job_template.spec.clone().unwrap_or_default().template;
    Workload::new("CronJob", &object.metadata, template, readiness)
}

fn of_job(object: &Job) -> Workload {
    let spec = object.spec.clone().unwrap_or_default();
    let status = object.status.clone().unwrap_or_default();
    let has_condition = |wanted: &str| {
        status
            .conditions
            .iter()
            .flatten()
            .any(|condition| condition.type_ == wanted && condition.status == "True")
    };

    let ready_pods = status.ready.unwrap_or(0);
    let readiness = if has_condition("Complete") {
        Readiness::Completed
    } else if has_condition("Failed") {
        Readiness::Failed
    } else if spec.suspend == Some(true) {
        Readiness::Stopped
    } else if ready_pods > 0 {
        Readiness::Ready
    } else {
        Readiness::NotReady
    };

    Workload {
        selector: spec.selector,
        ready_pods,
        ..Workload::new("Job", &object.metadata, spec.template, readiness)
    }
}

pub(crate) fn is_ready(pod: &Pod) -> bool {
    let mut conditions = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True")
}

pub(crate) fn container_statuses(pod: &Pod) -> impl Iterator<Item = &ContainerStatus> {
    let lists =
        pod.status.iter().flat_map(|status| [&status.init_container_statuses, &status.container_statuses]);
    lists.flatten().flatten()
}

fn restarts_of(pod: &Pod) -> i32 {
    container_statuses(pod).map(|status| status.restart_count).sum()
}

fn is_stuck(pod: &Pod) -> bool {
    let mut reasons = container_statuses(pod)
        .filter_map(|status| status.state.as_ref()?.waiting.as_ref()?.reason.as_deref());
    reasons.any(|reason| {
        matches!(reason, "InvalidImageName" | "ErrImageNeverPull" | "CreateContainerConfigError")
    })
}

fn of_pod(pod: &Pod) -> Workload {
    let status = pod.status.clone().unwrap_or_default();
    let is_ready = is_ready(pod);
    let readiness = match status.phase.as_deref() {
        Some("Succeeded") => Readiness::Completed,
        Some("Failed") => Readiness::Failed,
        _ if is_ready => Readiness::Ready,
        _ => Readiness::NotReady,
    };

    let template = PodTemplateSpec { metadata: Some(pod.metadata.clone()), spec: pod.spec.clone() };
    Workload {
        desired_pods: 1,
        ready_pods: is_ready.into(),
        ..Workload::new("Pod", &pod.metadata, template, readiness)
    }
}

/// Returns the object's controlling owner, if the owner is of a built-in kind.
fn built_in_controller(metadata: &ObjectMeta) -> Option<&OwnerReference> {
    let mut owners = metadata.owner_references.iter().flatten();
    owners.find(|owner| owner.controller == Some(true) && !owner.api_version.contains('.'))
}

/// Returns the workload that a pod belongs to, or the pod itself if it has no built-in controller. `cron_jobs` maps
/// Jobs to their CronJobs. A Deployment names its ReplicaSets after itself, so the ReplicaSets need not be read.
fn owner_of(pod: &Pod, cron_jobs: &HashMap<ObjectRef, ObjectRef>) -> ObjectRef {
    let Some(owner) = built_in_controller(&pod.metadata) else { return ObjectRef::of("Pod", &pod.metadata) };
    let namespace = namespace_of(&pod.metadata);
    let direct = ObjectRef::new(&owner.kind, namespace, &owner.name);

    match owner.name.rsplit_once('-') {
        Some((deployment, _)) if owner.kind == "ReplicaSet" => {
            ObjectRef::new("Deployment", namespace, deployment)
        }
        _ => cron_jobs.get(&direct).cloned().unwrap_or(direct),
    }
}

/// Returns all workloads among the objects, with their pods. The temporary workloads of Isopod's commands are left out.
pub(crate) fn workloads(objects: &Objects) -> Vec<Workload> {
    let mut workloads: Vec<Workload> = objects.deployments.iter().map(of_deployment).collect();
    workloads.extend(objects.stateful_sets.iter().map(of_stateful_set));
    workloads.extend(objects.daemon_sets.iter().map(of_daemon_set));
    workloads.extend(objects.cron_jobs.iter().map(of_cron_job));

    let mut cron_jobs = HashMap::new();
    let mut last_runs = HashMap::new();
    for job in &objects.jobs {
        match built_in_controller(&job.metadata) {
            Some(owner) => {
                let owner = ObjectRef::new(&owner.kind, namespace_of(&job.metadata), &owner.name);
                if let end @ (Readiness::Completed | Readiness::Failed) = of_job(job).readiness {
                    let run = (&job.metadata.creation_timestamp, end);
                    let last = last_runs.entry(owner.clone()).or_insert(run);
                    *last = run.max(*last);
                }
                cron_jobs.insert(ObjectRef::of("Job", &job.metadata), owner);
            }
            None => workloads.push(of_job(job)),
        }
    }

    for workload in &mut workloads {
        workload.has_failed_run = matches!(last_runs.get(&workload.object), Some((_, Readiness::Failed)));
    }

    workloads
        .extend(objects.pods.iter().filter(|pod| built_in_controller(&pod.metadata).is_none()).map(of_pod));
    workloads.retain(|workload| TEMPORARY_LABELS.iter().all(|key| label(&workload.metadata, key).is_none()));

    let positions: HashMap<ObjectRef, usize> = workloads
        .iter()
        .enumerate()
        .map(|(position, workload)| (workload.object.clone(), position))
        .collect();
    for pod in &objects.pods {
        let Some(position) = positions.get(&owner_of(pod, &cron_jobs)) else { continue };
        let workload = &mut workloads[*position];
        workload.pods.insert(name_of(&pod.metadata).to_owned());
        workload.restarts.insert(pod.metadata.uid.clone().unwrap_or_default(), restarts_of(pod));
        workload.add_digests(pod);

        if !is_ready(pod) {
            workload.unready_restarts = workload.unready_restarts.max(restarts_of(pod));
            workload.is_stuck |= is_stuck(pod);
        }

        let status = pod
            .status
            .iter()
            .filter(|status| !matches!(status.phase.as_deref(), Some("Succeeded" | "Failed")));
        workload.node_addresses.extend(status.filter_map(|status| status.host_ip.clone()));
    }

    for replica in &objects.replicas {
        let owner = objects.pods.get(replica.twin).map(|twin| owner_of(twin, &cron_jobs));
        let Some(position) = owner.and_then(|owner| positions.get(&owner)) else { continue };
        let workload = &mut workloads[*position];
        workload.pods.insert(replica.name.clone());
        workload.restarts.insert(replica.uid.clone(), replica.restarts);
        workload.node_addresses.extend(replica.node_address.clone());
    }
    workloads
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::verdict::workload_fault;

    #[test]
    fn the_pod_that_mounts_a_volume_for_a_restore_is_no_workload() {
        for (key, expected) in [("isopod.io/volume-holder", 0), ("app", 1)] {
            let metadata = json!({"namespace": "shop", "name": "a", "labels": {key: "true"}});
            let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata});
            assert_eq!(workloads(&Objects::from_values([&pod])).len(), expected, "{key}");
        }
    }

    #[test]
    fn a_cron_job_has_a_fault_if_the_newest_run_that_has_ended_has_failed() {
        for (runs, is_suspended, has_fault) in [
            (&["Complete", "Failed"][..], false, true),
            (&["Failed", "Running"], false, true),
            (&["Failed", "Complete"], false, false),
            (&["Failed"], true, false),
            (&[], false, false),
        ] {
            let mut values = vec![json!({"apiVersion": "batch/v1", "kind": "CronJob",
                "metadata": {"namespace": "shop", "name": "dump"},
                "spec": {"schedule": "@daily", "suspend": is_suspended, "jobTemplate": {}}})];
            for (day, condition) in (1..).zip(runs) {
                let owner = json!({"apiVersion": "batch/v1", "kind": "CronJob", "name": "dump", "uid": "1",
                    "controller": true});
                values.push(json!({"apiVersion": "batch/v1", "kind": "Job",
                    "metadata": {"namespace": "shop", "name": format!("dump-{day}"), "ownerReferences": [owner],
                        "creationTimestamp": format!("2027-01-0{day}T00:00:00Z")},
                    "status": {"conditions": [{"type": condition, "status": "True"}]}}));
            }

            let [cron_job] = &workloads(&Objects::from_values(&values))[..] else {
                panic!("not one workload")
            };
            assert_eq!(workload_fault(cron_job).is_some(), has_fault, "{runs:?}");
        }
    }
}
