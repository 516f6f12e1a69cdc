//! Watches Services, routes and workloads, and keeps the ConfigMaps of broken links up to date.
//!
//! It reads the informers that the server's controllers have anyway. It works only when a Service, a route or the labels
//! of a workload's pods change, and writes only when a link breaks or is mended.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use apimachinery::object::Encoded;
use client::{
    ApiError, Client, Delta, Informer, JsonApi, RawInformer, Resource, Selection, WorkQueue, blocking,
    run_workers,
};
use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, StatefulSet};
use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::api::core::v1::{ConfigMap, Pod, Service};
use k8s_openapi::api::networking::v1::Ingress;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::Value;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::tracker::{DELETED_KEPT_FOR, Selectable, Snapshot, Tracker};
use super::{BrokenLinks, CONFIG_MAP};
use crate::gateway_api::{GATEWAY_API, HttpRoute};
use crate::object_ref::ObjectRef;
use crate::objects::Objects;
use crate::routes;

/// The informers' index, by namespace, of the objects that are workloads of their own. See [`is_workload`].
const WORKLOAD_INDEX: &str = "workload";
/// After reading a namespace, the recorder leaves it alone for this many times as long. That bounds its share of a core
/// while a large namespace keeps changing.
const PAUSE_FACTOR: u32 = 10;
/// Reading a namespace with this many Services takes too long for a thread that others need.
const MANY_SERVICES: usize = 100;
const WORKERS: usize = 2;

/// Runs until `shutdown`, on one server of a cluster.
pub async fn run(client: Client, shutdown: CancellationToken) -> anyhow::Result<()> {
    let recorder = Arc::new(Recorder::new(&client));
    if shutdown.run_until_cancelled(recorder.subscribe()).await.is_none() {
        return Ok(());
    }

    let working = run_workers(recorder.queue.clone(), WORKERS, shutdown.clone(), |namespace: String| {
        let recorder = recorder.clone();
        async move { recorder.sync(&namespace).await }
    });
    tokio::join!(working, shutdown.run_until_cancelled(recorder.subscribe_to_routes(&client)));
    Ok(())
}

struct Recorder {
    api: JsonApi,
    /// The informer of each kind of workload, by the kind's name.
    workloads: [(&'static str, RawInformer); 6],
    services: Informer<Service>,
    ingresses: Informer<Ingress>,
    /// Empty until the Gateway API is installed.
    routes: OnceLock<Informer<HttpRoute>>,
    config_maps: Informer<Value>,
    /// The namespaces that have changed.
    queue: WorkQueue<String>,
    trackers: Mutex<HashMap<String, Tracker>>,
}

impl Recorder {
    fn new(client: &Client) -> Recorder {
        let workloads = [
            ("Deployment", Resource::of::<Deployment>()),
            ("StatefulSet", Resource::of::<StatefulSet>()),
            ("DaemonSet", Resource::of::<DaemonSet>()),
            ("CronJob", Resource::of::<CronJob>()),
            ("Job", Resource::of::<Job>()),
            ("Pod", Resource::of::<Pod>()),
        ];
        let config_maps =
            client.raw_informer(Resource::of::<ConfigMap>(), Selection::all().with_name(CONFIG_MAP));

        Recorder {
            api: JsonApi::new(client.kube()),
            workloads: workloads
                .map(|(kind, resource)| (kind, client.raw_informer(resource, Selection::all()))),
            services: client.informer(),
            ingresses: client.informer(),
            routes: OnceLock::new(),
            config_maps: Informer::new(config_maps),
            queue: WorkQueue::new(),
            trackers: Mutex::default(),
        }
    }

    /// Queues the namespace of each change that can affect a link, and waits until the informers have all objects.
    async fn subscribe(&self) {
        for (_, informer) in &self.workloads {
            informer.add_index(WORKLOAD_INDEX, |object| {
                is_workload(object).then(|| object.namespace().to_owned()).into_iter().collect()
            });

            let queue = self.queue.clone();
            informer.subscribe(move |delta| {
                if changes_pod_labels(delta) {
                    queue.add(delta.object().namespace().to_owned());
                }
            });
            informer.synced().await;
        }

        for informer in [self.services.raw(), self.ingresses.raw(), self.config_maps.raw()] {
            self.queue_all_changes(informer);
            informer.synced().await;
        }
    }

    fn queue_all_changes(&self, informer: &RawInformer) {
        let queue = self.queue.clone();
        informer.subscribe(move |delta| queue.add(delta.object().namespace().to_owned()));
    }

    /// Waits until the cluster serves HTTPRoutes, and then follows them too.
    async fn subscribe_to_routes(&self, client: &Client) {
        let definitions = Resource::new("apiextensions.k8s.io", "v1", "customresourcedefinitions");
        let selection = Selection::all().with_name(&format!("httproutes.{GATEWAY_API}"));
        let definition: Informer<Value> = Informer::new(client.raw_informer(definitions, selection));

        let changed = Arc::new(Notify::new());
        let notify = changed.clone();
        definition.subscribe(move |_| notify.notify_one());
        while !definition.list_typed(None).iter().any(serves_v1) {
            changed.notified().await;
        }

        let routes = client.raw_informer(Resource::new(GATEWAY_API, "v1", "httproutes"), Selection::all());
        self.queue_all_changes(self.routes.get_or_init(|| Informer::new(routes)));
    }

    /// Stores the broken links of one namespace. Returns when to look again, so that deleted links are forgotten.
    async fn sync(&self, namespace: &str) -> Result<Option<Duration>, ApiError> {
        let mut stored = BrokenLinks::default();
        let config_map = self.config_maps.get_typed(namespace, CONFIG_MAP);
        config_map.iter().for_each(|config_map| stored.add_stored(config_map));

        let began = Instant::now();
        let known = self.trackers.lock().remove(namespace);
        let mut tracker = known.unwrap_or_else(|| Tracker::new(stored.clone()));
        let is_large = self.services.list(Some(namespace)).len() >= MANY_SERVICES;
        let broken = blocking::run(is_large, || tracker.advance(&self.snapshot(namespace), began));
        self.queue.throttle(namespace.to_owned(), began.elapsed() * PAUSE_FACTOR);

        let again = tracker.has_deleted().then_some(DELETED_KEPT_FOR);
        if !tracker.is_empty() {
            self.trackers.lock().insert(namespace.to_owned(), tracker);
        }
        if broken == stored {
            return Ok(again);
        }

        match self.store(namespace, &broken, config_map.is_some()).await {
            // The namespace is being deleted, or a quota or a policy refuses the ConfigMap.
            Err(error) if matches!(error.code(), Some(400 | 403 | 404 | 422)) => {
                tracing::debug!(%error, "failed to store the broken links; trying again at the next change");
                Ok(again)
            }
            outcome => outcome.map(|()| again),
        }
    }

    async fn store(&self, namespace: &str, broken: &BrokenLinks, exists: bool) -> Result<(), ApiError> {
        let resource = Resource::of::<ConfigMap>();
        let path = resource.object_path(Some(namespace), CONFIG_MAP)?;

        if broken.0.is_empty() {
            self.api.delete(&path, None).await.map(drop)
        } else if exists {
            self.api.put(&path, &broken.to_config_map(namespace)).await.map(drop)
        } else {
            self.api.post(&resource.path(Some(namespace)), &broken.to_config_map(namespace)).await.map(drop)
        }
    }

    fn snapshot(&self, namespace: &str) -> Snapshot {
        let routing = Objects {
            ingresses: self.ingresses.list_typed(Some(namespace)),
            routes: self.routes.get().map(|routes| routes.list_typed(Some(namespace))).unwrap_or_default(),
            ..Objects::default()
        };
        let services = self.services.list_typed(Some(namespace));

        let mut workloads = Vec::new();
        for (kind, informer) in self.workloads.iter().filter(|_| !services.is_empty()) {
            workloads.extend(informer.by_index(WORKLOAD_INDEX, namespace).iter().map(|object| Selectable {
                workload: ObjectRef::new(kind, namespace, object.name()),
                labels: pod_labels(object),
            }));
        }
        Snapshot { workloads, services, paths: routes::paths(&routing) }
    }
}

/// Whether an object of a workload's kind is a workload of its own, because no built-in controller has made it.
fn is_workload(object: &Encoded) -> bool {
    object.attributes.controller().is_none_or(|owner| owner.api_version.contains('.'))
}

fn changes_pod_labels(delta: &Delta) -> bool {
    match delta {
        Delta::Updated { old, new } if is_workload(old) && is_workload(new) => {
            pod_labels(old) != pod_labels(new)
        }
        _ => delta.old().into_iter().chain([delta.object()]).any(|object| is_workload(object)),
    }
}

/// Whether a CustomResourceDefinition has the version `v1`.
fn serves_v1(definition: &Value) -> bool {
    let mut versions = definition["spec"]["versions"].as_array().into_iter().flatten();
    versions.any(|version| version["name"] == "v1" && version["served"] == true)
}

/// Returns the labels of a workload's pod template, or a pod's own labels.
fn pod_labels(object: &Encoded) -> Option<BTreeMap<String, String>> {
    let mut template: Template = object.decode().ok()?;
    while let Some(inner) = template.spec.and_then(|spec| spec.template.or(spec.job_template)) {
        template = *inner;
    }
    template.metadata?.labels
}

/// The fields of a workload, a template or a pod that lead to the labels of its pods.
#[derive(Deserialize)]
struct Template {
    metadata: Option<TemplateMetadata>,
    spec: Option<TemplateSpec>,
}

#[derive(Deserialize)]
struct TemplateMetadata {
    labels: Option<BTreeMap<String, String>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct TemplateSpec {
    template: Option<Box<Template>>,
    job_template: Option<Box<Template>>,
}
