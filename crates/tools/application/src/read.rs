//! Reads the objects that applications are derived from, with the caller's rights.

use std::collections::{BTreeMap, BTreeSet};

use client::{ApiError, JsonApi, Resource, Selection};
use futures::future::{join, join_all};
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, StatefulSet};
use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::api::core::v1::{ConfigMap, Namespace, PersistentVolumeClaim, Pod, Service};
use k8s_openapi::api::networking::v1::Ingress;
use serde_json::Value;

use crate::deployer::{ARGO_NAMESPACE, CONTROLLER_KINDS, Deployer};
use crate::gateway_api::GATEWAY_API_VERSION;
use crate::items::{self, SMALL_LIST_MAX, Thinning};
use crate::links;
use crate::objects::{Objects, Replica, Unread};

/// A custom resource's `apiVersion` and kind.
type Kind = (String, String);

impl Objects {
    /// Reads the objects of one namespace, or of all namespaces for `None`. The number of requests depends on the
    /// kinds, and not on the number of applications. Fails if not even the Deployments can be read. Other failures are
    /// recorded in `unread`, except for a missing permission to read a deployer's custom resource.
    pub async fn read(api: &JsonApi, namespace: Option<&str>) -> Result<Objects, ApiError> {
        Objects::read_with(api, namespace, usize::MAX).await
    }

    /// Reads the objects as [`Objects::read`] does, but saves memory on a long list of pods: most healthy or completed
    /// pods are not decoded, and get only a short record in `replicas`. The derived applications are the same.
    pub async fn read_thinned(api: &JsonApi, namespace: Option<&str>) -> Result<Objects, ApiError> {
        Objects::read_with(api, namespace, SMALL_LIST_MAX).await
    }

    /// Reads the objects. Once `thinning_start` pods are decoded, further healthy or completed pods with the same
    /// controller, phase and labels as one of them go into `replicas`.
    pub(crate) async fn read_with(
        api: &JsonApi,
        namespace: Option<&str>,
        thinning_start: usize,
    ) -> Result<Objects, ApiError> {
        let mut objects = Objects { namespace: namespace.map(str::to_owned), ..Objects::default() };
        if let Some(namespace) = namespace {
            client::path::segment(namespace)?;
        }
        objects.read_deployments(api).await?;

        let resources = [
            Resource::of::<StatefulSet>(),
            Resource::of::<DaemonSet>(),
            Resource::of::<CronJob>(),
            Resource::of::<Job>(),
            Resource::of::<Service>(),
            Resource::of::<Ingress>(),
            Resource::of::<PersistentVolumeClaim>(),
        ];
        let paths = resources.each_ref().map(|resource| resource.path(namespace));
        let listing = join_all(paths.iter().map(|path| api.list(path)));
        let (pods, answers) = join(objects.read_pods(api, thinning_start), listing).await;

        if let Err(error) = pods {
            (objects.pods, objects.replicas) = Default::default();
            objects.record("pods", Err(error));
        }
        for (resource, answer) in resources.iter().zip(answers) {
            objects.record(&resource.plural, answer);
        }

        objects.record("namespaces", read_namespaces(api, namespace).await);
        objects.record("httproutes", read_routes(api, namespace).await);
        objects.read_broken_links(api).await;

        let wanted = objects.wanted_kinds();
        let answers = join_all(wanted.iter().map(|(kind, homes)| read_custom(api, kind, homes))).await;
        for (((_, kind), _), (found, failure)) in wanted.iter().zip(answers) {
            objects.record(kind, Ok(found));
            // A forbidden deployer's resource is not recorded. The deployer then has no status, which shows the gap
            // where it matters.
            if let Some(error) = failure.filter(|error| kind == "Gateway" || error.code() != Some(403)) {
                objects.record(kind, Err(error));
            }
        }
        Ok(objects)
    }

    async fn read_deployments(&mut self, api: &JsonApi) -> Result<(), ApiError> {
        let path = Resource::of::<Deployment>().path(self.namespace.as_deref());
        items::each(api, &path, &mut |item| {
            let deployment = apimachinery::object::read(&item.compact_json()).map_err(|error| {
                let object = format!("deployment/{}", &*item.summary.metadata.name);
                ApiError::Undecodable { object, error }
            })?;
            self.deployments.push(deployment);
            Ok(())
        })
        .await
    }

    async fn read_pods(&mut self, api: &JsonApi, thinning_start: usize) -> Result<(), ApiError> {
        let path = Resource::of::<Pod>().path(self.namespace.as_deref());
        let (mut thinning, now) = (Thinning::starting_at(thinning_start), Timestamp::now());
        items::each(api, &path, &mut |item| {
            let pod = &item.summary;
            if pod.is_settled_pod(now)
                && let Some(twin) = thinning.twin_of(pod, self.pods.len())
            {
                let node_address = pod.status.host_ip.as_deref().filter(|_| &*pod.status.phase == "Running");
                self.replicas.push(Replica {
                    twin,
                    name: pod.metadata.name.to_string(),
                    uid: pod.metadata.uid.to_string(),
                    restarts: pod.restarts(),
                    node_address: node_address.map(str::to_owned),
                });
                return Ok(());
            }

            // The thinning may have noted an undecodable pod as the twin of later pods, so it starts anew after one.
            match apimachinery::object::read(&item.compact_json()) {
                Ok(pod) => self.pods.push(pod),
                Err(error) => {
                    self.unread.push(Unread::undecodable("Pod", &pod.metadata.name, &error));
                    thinning = Thinning::starting_at(thinning_start);
                }
            }
            Ok(())
        })
        .await
    }

    /// Reads where the broken links last led. For a user who may not list ConfigMaps, such links go by their names.
    async fn read_broken_links(&mut self, api: &JsonApi) {
        if self.services.is_empty() && self.route_metadata().next().is_none() {
            return;
        }

        let scope = self.namespace.as_deref().map_or_else(Selection::all, Selection::namespace);
        let selection = scope.with_name(links::CONFIG_MAP);
        match api.list_selected::<Value>(&Resource::of::<ConfigMap>(), &selection).await {
            Ok(found) => found.iter().for_each(|config_map| self.broken_links.add_stored(config_map)),
            Err(error) if error.code() == Some(403) => {}
            Err(error) => self.record("configmaps", Err(error)),
        }
    }

    /// Adds the objects in the answer to a list request, or records the failure in `unread`.
    fn record(&mut self, resource: &str, answer: Result<Vec<Value>, ApiError>) {
        match answer {
            Ok(found) => found.into_iter().for_each(|object| self.add(&object)),
            Err(error) => self.unread.push(Unread {
                resource: resource.to_lowercase(),
                reason: error.to_string(),
                is_forbidden: error.code() == Some(403),
            }),
        }
    }

    /// Returns the kinds of custom resources to read: those of deployers, and Gateways if a route names one. Each has
    /// the namespaces to try if the caller may not list the kind across the cluster.
    fn wanted_kinds(&self) -> BTreeMap<Kind, BTreeSet<String>> {
        let mut wanted: BTreeMap<Kind, BTreeSet<String>> = BTreeMap::new();
        for (api_version, kind) in CONTROLLER_KINDS {
            wanted.insert((api_version.into(), kind.into()), self.namespace.iter().cloned().collect());
        }

        let deployments = self.deployments.iter().map(|object| &object.metadata);
        let marked = deployments
            .chain(self.stateful_sets.iter().map(|object| &object.metadata))
            .chain(self.daemon_sets.iter().map(|object| &object.metadata))
            .chain(self.cron_jobs.iter().map(|object| &object.metadata))
            .chain(self.jobs.iter().map(|object| &object.metadata))
            .chain(self.pods.iter().map(|object| &object.metadata));
        for deployer in marked.filter_map(Deployer::of) {
            if let Some((api_version, kind)) = deployer.resource_kind() {
                let home = deployer.namespace.as_deref().unwrap_or(ARGO_NAMESPACE);
                wanted.entry((api_version.into(), kind.into())).or_default().insert(home.to_owned());
            }
        }

        for gateway in self.routes.iter().flat_map(|route| route.gateways()) {
            wanted
                .entry((GATEWAY_API_VERSION.into(), "Gateway".into()))
                .or_default()
                .insert(gateway.namespace);
        }
        wanted
    }
}

async fn read_namespaces(api: &JsonApi, namespace: Option<&str>) -> Result<Vec<Value>, ApiError> {
    let resource = Resource::of::<Namespace>();
    match namespace {
        Some(name) => Ok(api.find(&resource.object_path(None, name)?).await?.into_iter().collect()),
        None => api.list(&resource.path(None)).await,
    }
}

/// Lists the HTTPRoutes, if the cluster has that kind. Discovery comes first, because RBAC also refuses a kind that the
/// cluster does not have.
async fn read_routes(api: &JsonApi, namespace: Option<&str>) -> Result<Vec<Value>, ApiError> {
    match api.discover(GATEWAY_API_VERSION, "HTTPRoute").await? {
        Some((resource, _)) => api.list(&resource.path(namespace)).await,
        None => Ok(Vec::new()),
    }
}

/// Lists a kind of custom resource across the cluster or, if that is forbidden, in each of the namespaces `homes`.
/// Returns the objects that it could read, and the last error.
async fn read_custom(
    api: &JsonApi,
    (api_version, kind): &Kind,
    homes: &BTreeSet<String>,
) -> (Vec<Value>, Option<ApiError>) {
    let resource = match api.discover(api_version, kind).await {
        Ok(Some((resource, _))) => resource,
        answer => return (Vec::new(), answer.err()),
    };

    match api.list(&resource.path(None)).await {
        Ok(found) => return (found, None),
        Err(error) if error.code() != Some(403) => return (Vec::new(), Some(error)),
        Err(_) => {}
    }

    let mut found = Vec::new();
    let mut failure = None;
    for home in homes {
        match api.list(&resource.path(Some(home))).await {
            Ok(objects) => found.extend(objects),
            // The kind has no namespaces.
            Err(error) if error.code() == Some(404) => {}
            Err(error) => failure = Some(error),
        }
    }
    (found, failure)
}
