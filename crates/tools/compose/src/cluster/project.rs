//! A project's namespace: which objects are the project's, and its settings.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use application::Workload;
use application::check::{Check, Checked, Promise};
use client::{JsonApi, Resource, Selection};
use erased::Sort;
use k8s_openapi::api::apps::v1::{Deployment, StatefulSet};
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{self, Pod, Secret};
use k8s_openapi::api::networking::v1::{Ingress, NetworkPolicy};
use serde_json::{Map, Value};
use terminal::command;

use super::changes;
use crate::machine::Machine;
use crate::model::Settings;
use crate::names::{PROJECT_LABEL, SETTINGS, object_name};
use crate::object::{Meta, Object};

/// Where pods run that help a command while the project's own namespace may not exist yet.
pub const HELPER_NAMESPACE: &str = "kube-system";

/// The namespace of a project. It need not exist yet.
pub struct Namespace {
    pub api: JsonApi,
    pub name: String,
    pub project: String,
    /// Whether the search for a failure's cause may run commands in pods.
    pub may_probe: bool,
}

/// `None` if a user has only labelled the namespace.
fn settings_of(record: &v1::Namespace) -> Result<Option<Settings>> {
    let stored = Some(record.annotation(SETTINGS)).filter(|text| !text.is_empty());
    let settings = stored.map(serde_json::from_str).transpose();
    settings.with_context(|| format!("namespace {}: annotation {SETTINGS}", record.name()))
}

/// All projects of the cluster.
pub async fn all_projects(api: &JsonApi) -> Result<Vec<(Namespace, Settings)>> {
    let mut projects = Vec::new();
    for record in api.list_objects::<v1::Namespace>(&Selection::all()).await? {
        if record.label(PROJECT_LABEL) == record.name()
            && let Some(settings) = settings_of(&record)?
        {
            let (name, project) = (record.name().to_owned(), settings.project.clone());
            projects.push((Namespace { api: api.clone(), name, project, may_probe: true }, settings));
        }
    }
    Ok(projects)
}

fn workload_resources() -> [Resource; 3] {
    [Resource::of::<Deployment>(), Resource::of::<StatefulSet>(), Resource::of::<Job>()]
}

/// The selected workloads of the kinds that services have.
pub async fn list_workloads(api: &JsonApi, selection: &Selection) -> Result<Vec<Workload>> {
    let mut workloads = Vec::new();
    for resource in workload_resources() {
        for object in api.list_selected(&resource, selection).await? {
            workloads.push(Workload::decode(&object)?);
        }
    }
    Ok(workloads)
}

impl Namespace {
    /// Does `work` that stops or replaces the project's pods, and then checks the project.
    pub async fn change<T>(
        &self,
        promise: Promise,
        timeout: Option<Duration>,
        work: impl AsyncFnOnce(&Check) -> Result<T>,
    ) -> Result<T> {
        Ok(self.change_checked(promise, timeout, work).await?.value)
    }

    /// As [`Namespace::change`], with the result of the check.
    pub async fn change_checked<T>(
        &self,
        promise: Promise,
        timeout: Option<Duration>,
        work: impl AsyncFnOnce(&Check) -> Result<T>,
    ) -> Result<Checked<T>> {
        let covered = async |check: &Check| {
            check.cover(&self.name).await?;
            if !self.may_probe {
                check.omit_causes();
            }
            work(check).await
        };
        Check::around(&self.api, promise, timeout, covered).await
    }

    pub async fn connect(machine: &impl Machine, project: &str) -> Result<Namespace> {
        let api = JsonApi::new(recovery::stamp::client(machine.connect().await?));
        Ok(Namespace { api, name: object_name(project), project: project.to_owned(), may_probe: true })
    }

    /// The answer of `isopod why` about one of the project's workloads.
    pub async fn explain(&self, workload: &Workload) -> String {
        changes::explain_with(&self.api, workload, why::Options { probe: self.may_probe }).await
    }

    pub fn owns(&self, object: &impl Meta) -> bool {
        object.label(PROJECT_LABEL) == self.name
    }

    /// The Namespace object, whose annotations are the project's memory.
    pub async fn record(&self) -> Result<Option<v1::Namespace>> {
        Ok(self.api.find_object(None, &self.name).await?)
    }

    /// Sets annotations of the Namespace object.
    pub async fn remember(&self, annotations: Map<String, Value>) -> Result<()> {
        let record = Object::new("v1", "Namespace", "", &self.name, Value::Null);
        changes::annotate(&self.api, &record, annotations.into()).await
    }

    /// `None` if the namespace does not exist, and an error if it is not this project's.
    pub async fn settings(&self) -> Result<Option<Settings>> {
        let name = &self.name;
        let Some(record) = self.record().await? else { return Ok(None) };
        ensure!(
            self.owns(&record),
            "the namespace {name} is not a Compose project. Choose another name with -p, or share it: {}",
            command!("kubectl label namespace", name, format!("{PROJECT_LABEL}={name}"))
        );

        let Some(settings) = settings_of(&record)? else { return Ok(Some(Settings::default())) };
        let owner = &settings.project;
        ensure!(*owner == self.project, "the namespace {name} belongs to the project {owner}");
        Ok(Some(settings))
    }

    /// Selects the project's objects.
    pub fn selection(&self) -> Selection {
        Selection::namespace(&self.name).with_labels(format!("{PROJECT_LABEL}={}", self.name))
    }

    /// The project's objects of one kind.
    pub async fn own<K: client::Kind>(&self) -> Result<Vec<K>> {
        Ok(self.api.list_objects(&self.selection()).await?)
    }

    pub async fn workloads(&self) -> Result<Vec<Workload>> {
        list_workloads(&self.api, &self.selection()).await
    }

    /// What the services have besides their workloads, pods and claims.
    pub async fn accessories(&self) -> Result<Vec<Object>> {
        let mut objects = Vec::new();
        for resource in [
            Resource::of::<Ingress>,
            Resource::of::<v1::Service>,
            Resource::of::<Secret>,
            Resource::of::<NetworkPolicy>,
        ] {
            objects.extend(self.api.list_selected::<Object>(&resource(), &self.selection()).await?);
        }
        Ok(objects)
    }

    /// The workloads and their accessories, with all of their fields.
    pub async fn objects(&self) -> Result<Vec<Object>> {
        let mut objects = self.accessories().await?;
        for resource in workload_resources() {
            objects.extend(self.api.list_selected::<Object>(&resource, &self.selection()).await?);
        }
        Ok(objects)
    }

    /// The pods of all services, oldest first.
    pub async fn pods(&self) -> Result<Vec<Pod>> {
        let mut pods = self.own::<Pod>().await?;
        pods.retain(|pod| !pod.member().is_empty());
        pods.order_by_key(|pod| pod.metadata.creation_timestamp.clone());
        Ok(pods)
    }
}
