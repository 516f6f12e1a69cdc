//! Restarts an application without changing what it runs, except for its [`pulled_images`].
//!
//! [`Restart::prepare`] decides which workloads to restart, or refuses before anything has changed. The crate `compose`
//! then restarts a Compose project. [`Restart::roll_out`] restarts every other application as `kubectl rollout restart`
//! does, with an annotation in the pod templates. Helm, Argo CD and Flux do not remove a field that their manifests do
//! not set.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use client::{ApiError, JsonApi, unless_absent};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::{Value, json};
use terminal::{command, print_line};

use crate::check::{Check, Promise};
use crate::deployer::DeployerKind;
use crate::image_names::digest_in;
use crate::listing::FindError;
use crate::model::Application;
use crate::object_ref::{ObjectRef, name_of};
use crate::objects::Objects;
use crate::verdict::Unfinished;
use crate::workload::{ContainerImage, Readiness, Workload, is_ready};
use crate::{advice, derive};

/// The annotation of a pod template that `kubectl rollout restart` sets. A new value makes the controller replace the
/// pods.
pub const RESTARTED_AT: &str = "kubectl.kubernetes.io/restartedAt";

/// How long a restart waits for a StatefulSet's controller to observe the new pod template, before the unready pods can
/// be deleted. After this time, the restart fails.
const CONTROLLER_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Why an application is not restarted. Nothing has changed.
#[derive(Debug, thiserror::Error)]
pub enum Refusal {
    #[error(transparent)]
    Unknown(#[from] FindError),
    /// The application's kind or state allows no restart, for example because it is stopped. The text says why.
    #[error("{0}")]
    Unfit(String),
    #[error("{0}")]
    Forbidden(String),
    #[error(transparent)]
    Api(#[from] ApiError),
}

/// The plan for restarting an application, after all checks have passed.
#[derive(Debug)]
pub struct Restart {
    pub application: Application,
    /// The workloads to restart. A stopped workload stays stopped.
    pub workloads: Vec<Workload>,
    /// The StatefulSet pods that are not ready. The restart deletes them, because they would hold up the rollout.
    blocking_pods: Vec<Pod>,
}

/// The patch that makes a Deployment, StatefulSet or DaemonSet replace its pods.
pub fn patch() -> Value {
    json!({"spec": {"template": {"metadata": {"annotations": {RESTARTED_AT: jiff::Timestamp::now()}}}}})
}

/// Returns the images that a restart of the application pulls again, because they have the pull policy `Always` and no
/// digest. The restart installs whichever images their tags point to by then.
pub fn pulled_images(application: &Application) -> BTreeSet<&str> {
    let restarted =
        application.workloads.iter().filter(|workload| is_of_restarted_kind(application, workload));
    let running = restarted.filter(|workload| workload.readiness != Readiness::Stopped);
    running.flat_map(pulling_containers).map(|container| container.image.as_str()).collect()
}

/// The containers that have the pull policy `Always`, and no digest in the name of their image.
pub fn pulling_containers(workload: &Workload) -> impl Iterator<Item = &ContainerImage> {
    workload.images.iter().filter(|own| digest_in(&own.image).is_none()).filter(|own| {
        let specs = workload.template.spec.iter();
        let mut containers =
            specs.flat_map(|spec| spec.containers.iter().chain(spec.init_containers.iter().flatten()));
        containers
            .any(|found| found.name == own.container && found.image_pull_policy.as_deref() == Some("Always"))
    })
}

impl Restart {
    /// Plans the restart of the application `name`, and checks that the user may do all of it.
    pub async fn prepare(api: &JsonApi, namespace: &str, name: &str) -> Result<Restart, Refusal> {
        let objects = Objects::read(api, Some(namespace)).await?;
        let application = derive(&objects).find(name)?.clone();
        let unfinished = Unfinished::read_all(api).await?;
        let restart = Restart::plan(application, &objects, &unfinished).map_err(Refusal::Unfit)?;

        for (verb, group, object) in restart.needed_rights() {
            let resource = format!("{}s", object.kind.to_lowercase());
            let attributes = json!({"verb": verb, "group": group, "resource": resource,
                "namespace": namespace, "name": object.name});
            if !api.may(attributes).await? {
                let name = &restart.application.name;
                return Err(Refusal::Forbidden(format!(
                    "to restart {name}, you need the right to {verb} {object}"
                )));
            }
        }
        Ok(restart)
    }

    fn plan(
        application: Application,
        objects: &Objects,
        unfinished: &[Unfinished],
    ) -> Result<Restart, String> {
        let name = &application.name;
        if let Some(work) = unfinished.iter().find(|work| work.concerns(&application)) {
            return Err(format!("{work}. {}", work.advice()));
        }

        let operator = application.deployer.as_ref();
        if let Some(operator) = operator.filter(|own| matches!(own.kind, DeployerKind::Operator { .. })) {
            return Err(format!("only the operator of {operator} knows how to restart {name} safely"));
        }

        let is_project = is_project(&application);
        let mut workloads = application.workloads.clone();
        workloads.retain(|workload| is_of_restarted_kind(&application, workload));
        if workloads.is_empty() && !application.workloads.is_empty() {
            return Err(format!(
                "{name} has no Deployment, StatefulSet or DaemonSet that would replace its pods"
            ));
        }

        workloads.retain(|workload| workload.readiness != Readiness::Stopped);
        if workloads.iter().all(|workload| workload.readiness == Readiness::Completed) {
            return Err(describe_stopped(&application));
        }

        // Compose deletes the pods of its StatefulSets, whatever their strategy.
        let mut blocking_pods = Vec::new();
        for workload in workloads.iter().filter(|own| !is_project || own.object.kind == "Deployment") {
            if let Some(obstacle) = rollout_obstacle(&workload.object, objects) {
                return Err(format!("{} would keep its pods, because {obstacle}", workload.object));
            }

            if workload.object.kind == "StatefulSet" {
                let pods = objects.pods.iter().filter(|pod| workload.pods.contains(name_of(&pod.metadata)));
                blocking_pods.extend(pods.filter(|pod| !is_ready(pod)).cloned());
            }
        }
        Ok(Restart { application, workloads, blocking_pods })
    }

    /// Whether the application is a Compose project, which the crate `compose` restarts.
    pub fn is_of_project(&self) -> bool {
        is_project(&self.application)
    }

    /// Returns the permissions that the restart needs: the verb, the API group and the object of each write.
    fn needed_rights(&self) -> Vec<(&'static str, &'static str, ObjectRef)> {
        let deletion = |pod: &str| ("delete", "", ObjectRef::new("Pod", &self.application.namespace, pod));
        let mut rights: Vec<_> =
            self.blocking_pods.iter().map(|pod| deletion(name_of(&pod.metadata))).collect();

        for workload in &self.workloads {
            match workload.object.kind.as_str() {
                "Job" => rights.extend(
                    ["patch", "delete", "create"].map(|verb| (verb, "batch", workload.object.clone())),
                ),
                "StatefulSet" if self.is_of_project() => {
                    rights.extend(workload.pods.iter().map(|pod| deletion(pod)))
                }
                _ => rights.push(("patch", "apps", workload.object.clone())),
            }
        }
        rights
    }

    /// Restarts all workloads at once, each by its own strategy, and fails unless the application then passes the
    /// health check. Not for a Compose project. Returns true if it is healthy, and false if it has a problem that is
    /// only worth a warning; see [`crate::check::Checked::all_answer`].
    pub async fn roll_out(&self, api: &JsonApi) -> anyhow::Result<bool> {
        let Application { namespace, name, .. } = &self.application;
        let work = async |check: &Check| {
            check.cover(namespace).await?;
            check.require(namespace, name);
            check.omit_causes();
            self.begin_rollouts(api, check).await
        };

        let checked = Check::around(api, Promise::Answers, None, work).await?;
        self.confirm_replacement(api).await?;
        Ok(checked.all_answer)
    }

    /// Makes the workloads' controllers replace their pods, and does not wait for the new pods.
    pub async fn begin_rollouts(&self, api: &JsonApi, _: &Check) -> anyhow::Result<()> {
        for workload in &self.workloads {
            let patched = api.merge_patch(&workload.path(), &patch()).await;
            patched.with_context(|| format!("restart {}", workload.object))?;
            print_line!("{}: restarting", workload.object);
        }
        self.delete_blocking_pods(api).await
    }

    async fn delete_blocking_pods(&self, api: &JsonApi) -> anyhow::Result<()> {
        for pod in &self.blocking_pods {
            let name = name_of(&pod.metadata);
            for workload in self.workloads.iter().filter(|workload| workload.pods.contains(name)) {
                await_controller(api, workload).await?;
            }
            api.delete_object(pod, Value::Null).await.with_context(|| format!("delete pod/{name}"))?;
        }
        Ok(())
    }

    /// Fails if a pod from before the restart is still ready, and is not being deleted. That happens if the deployer's
    /// own manifest sets the annotation [`RESTARTED_AT`], so that the deployer undoes the restart.
    async fn confirm_replacement(&self, api: &JsonApi) -> anyhow::Result<()> {
        let old: BTreeSet<&String> = self.workloads.iter().flat_map(|own| own.restarts.keys()).collect();
        let pods = api.list_in::<Pod>(&self.application.namespace).await.context("list the new pods")?;

        for pod in pods.iter().filter(|pod| is_ready(pod) && pod.metadata.deletion_timestamp.is_none()) {
            ensure!(
                pod.metadata.uid.as_ref().is_none_or(|uid| !old.contains(uid)),
                "pod/{} was not replaced. Somebody may have undone the restart. See: {}",
                name_of(&pod.metadata),
                advice::isopod(command!("history -n", self.application.namespace, self.application.name))
            );
        }
        Ok(())
    }
}

/// Waits until the workload's controller has observed the new pod template. Before that, the controller would recreate
/// a deleted pod from the old template.
async fn await_controller(api: &JsonApi, workload: &Workload) -> anyhow::Result<()> {
    let began = Instant::now();
    while let Some(live) = unless_absent(api.get(&workload.path()).await)?
        && live["status"]["observedGeneration"].as_i64() < live["metadata"]["generation"].as_i64()
    {
        ensure!(
            began.elapsed() < CONTROLLER_TIMEOUT,
            "no controller has noticed the restart of {}",
            workload.object
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Whether the application is a Compose project. A project has the name of its namespace. In any other namespace, the
/// project's label was only copied with a manifest.
fn is_project(application: &Application) -> bool {
    let deployer = application.deployer.as_ref();
    deployer.is_some_and(|own| own.kind == DeployerKind::Compose) && application.name == application.namespace
}

/// Whether a restart of the application covers workloads of this kind: Deployments and StatefulSets, and besides them
/// Jobs in a Compose project, or DaemonSets elsewhere.
fn is_of_restarted_kind(application: &Application, workload: &Workload) -> bool {
    match workload.object.kind.as_str() {
        "Deployment" | "StatefulSet" => true,
        "DaemonSet" => !is_project(application),
        "Job" => is_project(application),
        _ => false,
    }
}

fn describe_stopped(application: &Application) -> String {
    let name = &application.name;
    if !is_project(application) {
        return format!("{name} is stopped, and a restart does not start it");
    }
    if application.workloads.is_empty() {
        return format!(
            "{name} is down. To start it, run in its directory: {}",
            advice::isopod("compose up")
        );
    }

    let project = application.project.as_ref().map_or(name, |settings| &settings.project);
    format!(
        "{name} is stopped. To start it, run: {}",
        advice::isopod(command!("compose -p", project, "start"))
    )
}

/// Returns the reason why a new pod template would not replace all pods of the workload, such as a paused rollout, or
/// `None` if it would.
fn rollout_obstacle(workload: &ObjectRef, objects: &Objects) -> Option<&'static str> {
    const ON_DELETE: &str = "its update strategy is OnDelete";
    let is_workload = |metadata: &ObjectMeta| name_of(metadata) == workload.name;

    match workload.kind.as_str() {
        "Deployment" => {
            let deployment = objects.deployments.iter().find(|own| is_workload(&own.metadata))?;
            deployment.spec.paused?.then_some("its rollout is paused")
        }
        "StatefulSet" => {
            let set = objects.stateful_sets.iter().find(|own| is_workload(&own.metadata))?;
            let strategy = set.spec.update_strategy.as_ref()?;
            if strategy.type_.as_deref() == Some("OnDelete") {
                return Some(ON_DELETE);
            }
            (strategy.rolling_update.as_ref()?.partition? > 0)
                .then_some("its update strategy has a partition")
        }
        _ => {
            let set = objects.daemon_sets.iter().find(|own| is_workload(&own.metadata))?;
            (set.spec.update_strategy.as_ref()?.type_.as_deref()? == "OnDelete").then_some(ON_DELETE)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A workload in the namespace `blog`, with the marks of its deployer in `metadata`.
    fn workload(object: &str, mut metadata: Value, mut spec: Value) -> Value {
        let (kind, name) = object.split_once('/').unwrap();
        (metadata["namespace"], metadata["name"]) = ("blog".into(), name.into());
        (spec["selector"], spec["template"]) = (json!({}), json!({}));

        let api_version = if kind == "Job" { "batch/v1" } else { "apps/v1" };
        json!({"apiVersion": api_version, "kind": kind, "metadata": metadata, "spec": spec})
    }

    fn pod(name: &str, is_ready: bool) -> Value {
        let owner = json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "name": "db", "uid": "1", "controller": true});
        json!({"apiVersion": "v1", "kind": "Pod",
            "metadata": {"namespace": "blog", "name": name, "ownerReferences": [owner]},
            "status": {"conditions": [{"type": "Ready", "status": if is_ready { "True" } else { "False" }}]}})
    }

    fn helm() -> Value {
        json!({"annotations": {"meta.helm.sh/release-name": "blog"}})
    }

    fn compose() -> Value {
        json!({"labels": {pod_options::GROUP_LABEL: "blog"}})
    }

    /// The writes of the only application's restart, or its refusal.
    fn writes(values: &[Value], unfinished: &[Unfinished]) -> Result<Vec<String>, String> {
        let objects = Objects::from_values(values);
        let [application] = &derive(&objects).applications[..] else { panic!("not one application") };

        let restart = Restart::plan(application.clone(), &objects, unfinished)?;
        Ok(restart.needed_rights().iter().map(|(verb, _, object)| format!("{verb} {object}")).collect())
    }

    #[test]
    fn a_rollout_leaves_jobs_and_stopped_workloads_and_deletes_only_the_pods_that_would_hold_it_up() {
        let values = [
            workload("Deployment/web", helm(), json!({})),
            workload("Deployment/spare", helm(), json!({"replicas": 0})),
            workload("Job/migrate", helm(), json!({})),
            workload("StatefulSet/db", helm(), json!({"replicas": 2})),
            pod("db-0", true),
            pod("db-1", false),
        ];

        let mut writes = writes(&values, &[]).unwrap();
        writes.sort_unstable();
        assert_eq!(writes, ["delete pod/db-1", "patch deployment/web", "patch statefulset/db"]);
    }

    #[test]
    fn a_compose_project_replaces_the_pods_of_its_stateful_sets_and_runs_its_jobs_again() {
        let values = [
            workload("Job/migrate", compose(), json!({})),
            workload("StatefulSet/db", compose(), json!({"updateStrategy": {"type": "OnDelete"}})),
            pod("db-0", true),
        ];

        let mut writes = writes(&values, &[]).unwrap();
        writes.sort_unstable();
        assert_eq!(
            writes,
            ["create job/migrate", "delete job/migrate", "delete pod/db-0", "patch job/migrate"]
        );
    }

    #[test]
    fn a_restart_that_would_do_nothing_or_harm_is_refused_with_the_reason() {
        let owner = json!({"apiVersion": "db.example/v1", "kind": "Cluster", "name": "pg", "uid": "1"});
        let on_delete = json!({"updateStrategy": {"type": "OnDelete"}});
        let partition = json!({"updateStrategy": {"rollingUpdate": {"partition": 1}}});

        for (value, reason) in [
            (workload("Deployment/web", helm(), json!({"replicas": 0})), "blog is stopped"),
            (workload("Deployment/web", compose(), json!({"replicas": 0})), "isopod compose -p blog start"),
            (workload("Deployment/web", helm(), json!({"paused": true})), "its rollout is paused"),
            (workload("StatefulSet/db", helm(), on_delete), "is OnDelete"),
            (workload("StatefulSet/db", helm(), partition), "has a partition"),
            (workload("Job/dump", json!({}), json!({})), "dump has no Deployment"),
            (workload("StatefulSet/pg", json!({"ownerReferences": [owner]}), json!({})), "only the operator"),
        ] {
            let refusal = writes(&[value], &[]).unwrap_err();
            assert!(refusal.contains(reason), "{refusal}");
        }
    }

    #[test]
    fn only_the_applications_own_unfinished_work_prevents_its_restart() {
        let values = [workload("Deployment/web", helm(), json!({}))];
        let update = |application: &str| {
            let record = json!({"isOpen": true, "command": ["update", "-n", "blog", application],
                "update": {"namespace": "blog", "application": application}});
            Unfinished::of(&journal::testing::entry(json!({"change-1": record})))
        };

        assert!(writes(&values, &[update("blog")]).unwrap_err().ends_with("isopod update -n blog blog"));
        assert_eq!(writes(&values, &[update("wiki")]).unwrap(), ["patch deployment/web"]);
    }

    #[test]
    fn a_restart_pulls_only_the_tags_with_the_policy_always() {
        for (image, policy, is_pulled) in [
            ("app:1.2", "Always", true),
            ("app:1.2@sha256:old", "Always", false),
            ("app:1.2", "IfNotPresent", false),
        ] {
            let mut set = workload("StatefulSet/db", helm(), json!({}));
            set["spec"]["template"]["spec"] =
                json!({"containers": [{"name": "main", "image": image, "imagePullPolicy": policy}]});

            let application = derive(&Objects::from_values([&set])).applications.remove(0);
            assert_eq!(pulled_images(&application).contains(image), is_pulled, "{image} {policy}");
        }
    }
}
