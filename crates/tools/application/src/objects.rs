//! The objects from which applications are derived.

use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, StatefulSet};
use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::api::core::v1::{Namespace, PersistentVolumeClaim, Pod, Service};
use k8s_openapi::api::networking::v1::Ingress;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::gateway_api::{GATEWAY_API, Gateway, HttpRoute};
use crate::links::{self, BrokenLinks};
use crate::object_ref::ObjectRef;

/// A kind of resource, or a single object, that could not be read from the API.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Unread {
    /// The name of the resource as kubectl takes it, such as `ingresses`, or `pod/web-0` for a single object.
    pub resource: String,
    /// The error message.
    pub reason: String,
    /// Whether the user lacks the permission, so that another attempt would not help.
    #[serde(skip)]
    pub is_forbidden: bool,
}

/// The few facts that are kept of a healthy or completed pod that [`Objects::read_thinned`] has not decoded, because a
/// decoded pod has the same controller, phase and labels.
#[derive(Clone, Debug)]
pub struct Replica {
    /// The position in [`Objects::pods`] of a pod with the same controller, phase and labels.
    pub twin: usize,
    pub name: String,
    pub uid: String,
    pub restarts: i32,
    /// The IP address of the pod's node. `None` unless the pod is running.
    pub node_address: Option<String>,
}

/// The Kubernetes objects from which [`crate::derive()`] forms applications. A caller that has objects already may fill
/// in any of the lists.
#[derive(Clone, Debug, Default)]
pub struct Objects {
    /// If set, only the applications of this namespace are derived.
    pub namespace: Option<String>,
    pub namespaces: Vec<Namespace>,
    pub deployments: Vec<Deployment>,
    pub stateful_sets: Vec<StatefulSet>,
    pub daemon_sets: Vec<DaemonSet>,
    pub cron_jobs: Vec<CronJob>,
    pub jobs: Vec<Job>,
    pub pods: Vec<Pod>,
    /// Short records of the pods that were left out of `pods` to save memory; see [`Objects::read_thinned`].
    pub replicas: Vec<Replica>,
    pub services: Vec<Service>,
    pub ingresses: Vec<Ingress>,
    pub routes: Vec<HttpRoute>,
    pub gateways: Vec<Gateway>,
    /// The workloads that the Services and routes without a workload last led to.
    pub broken_links: BrokenLinks,
    pub claims: Vec<PersistentVolumeClaim>,
    /// The custom resources that may deploy applications: HelmCharts, the resources of Argo CD and Flux, and the
    /// resources of operators that own workloads.
    pub deployers: Vec<Value>,
    /// The resources that could not be read, so that the lists above may be incomplete.
    pub unread: Vec<Unread>,
}

impl Objects {
    /// Builds the lists from JSON objects, by their `apiVersion` and `kind`. Kinds that do not matter to applications
    /// are skipped. An object that does not fit its type is recorded in `unread`.
    pub fn from_values<'a>(values: impl IntoIterator<Item = &'a Value>) -> Objects {
        let mut objects = Objects::default();
        for value in values {
            objects.add(value);
        }
        objects
    }

    /// Adds a JSON object to the list for its kind, or records it in `unread` if it cannot be decoded. Kinds that do
    /// not matter to applications are skipped.
    pub fn add(&mut self, value: &Value) {
        let api_version = value["apiVersion"].as_str().unwrap_or_default();
        let group = api_version.split_once('/').map_or("", |(group, _)| group);
        let kind = value["kind"].as_str().unwrap_or_default();

        let added = match (group, kind) {
            ("", "Namespace") => push(&mut self.namespaces, value),
            ("", "Pod") => push(&mut self.pods, value),
            ("", "Service") => push(&mut self.services, value),
            ("", "PersistentVolumeClaim") => push(&mut self.claims, value),
            ("", "ConfigMap") if value["metadata"]["name"] == links::CONFIG_MAP => {
                return self.broken_links.add_stored(value);
            }
            ("apps", "Deployment") => push(&mut self.deployments, value),
            ("apps", "StatefulSet") => push(&mut self.stateful_sets, value),
            ("apps", "DaemonSet") => push(&mut self.daemon_sets, value),
            ("batch", "CronJob") => push(&mut self.cron_jobs, value),
            ("batch", "Job") => push(&mut self.jobs, value),
            ("networking.k8s.io", "Ingress") => push(&mut self.ingresses, value),
            (GATEWAY_API, "HTTPRoute") => push(&mut self.routes, value),
            (GATEWAY_API, "Gateway") => push(&mut self.gateways, value),
            _ if group.contains('.') && !group.ends_with(".k8s.io") => push(&mut self.deployers, value),
            _ => Ok(()),
        };

        if let Err(error) = added {
            self.unread.push(Unread::undecodable(
                kind,
                value["metadata"]["name"].as_str().unwrap_or_default(),
                &error,
            ));
        }
    }

    /// Returns each Ingress and HTTPRoute with its metadata.
    pub(crate) fn route_metadata(&self) -> impl Iterator<Item = (ObjectRef, &ObjectMeta)> {
        let ingresses = self.ingresses.iter().map(|ingress| ("Ingress", &ingress.metadata));
        let all = ingresses.chain(self.routes.iter().map(|route| ("HTTPRoute", &route.metadata)));
        all.map(|(kind, metadata)| (ObjectRef::of(kind, metadata), metadata))
    }
}

impl Unread {
    pub(crate) fn undecodable(kind: &str, name: &str, error: &serde_json::Error) -> Unread {
        let resource = format!("{}/{name}", kind.to_lowercase());
        Unread { resource, reason: error.to_string(), is_forbidden: false }
    }
}

fn push<T: DeserializeOwned>(list: &mut Vec<T>, value: &Value) -> Result<(), serde_json::Error> {
    list.push(apimachinery::object::typed(value)?);
    Ok(())
}
