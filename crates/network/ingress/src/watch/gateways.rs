//! Watches the Gateway API's objects once their CRDs are installed.

use std::collections::HashMap;
use std::sync::Arc;

use apimachinery::object::Encoded;
use client::{Client, RawInformer, Resource, Selection};
use k8s_openapi::api::core::v1::ObjectReference;
use memchr::memmem;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use tokio::sync::Notify;

use crate::config::gateway::api::{GROUP, HttpRoute, Kind, Object};
use crate::config::gateway::attach::Input;
use crate::config::gateway::{grpc, policies};

/// The resources without which no Gateway works, all in the version `v1`. Some add-ons install only the routes' CRDs.
const REQUIRED: [&str; 3] = ["gatewayclasses", "gateways", "httproutes"];
const GRANTS: &str = "referencegrants";
/// Appears in the HTTPRoute CRD if it supports retries.
const RETRY: &[u8] = b"\"retry\"";
/// The resources that not every release and channel has, with the versions that are understood, the best first.
const OPTIONAL: [(&str, &[&str]); 6] = [
    (GRANTS, &["v1beta1", "v1"]),
    ("grpcroutes", &["v1"]),
    ("tlsroutes", &["v1", "v1alpha3", "v1alpha2"]),
    ("tcproutes", &["v1", "v1alpha2"]),
    ("udproutes", &["v1", "v1alpha2"]),
    (policies::RESOURCE, &["v1", "v1alpha3"]),
];

#[derive(Clone)]
struct Informers {
    classes: RawInformer,
    gateways: RawInformer,
    routes: RawInformer,
    optional: HashMap<&'static str, RawInformer>,
    namespaces: RawInformer,
}

pub struct Watched {
    client: Client,
    changed: Arc<Notify>,
    /// Has the CRD of HTTPRoutes while that is installed.
    pub definition: RawInformer,
    /// In the order of [`REQUIRED`].
    required_definitions: [RawInformer; REQUIRED.len()],
    /// In the order of [`OPTIONAL`].
    optional_definitions: [RawInformer; OPTIONAL.len()],
    informers: Mutex<Option<Informers>>,
}

impl Watched {
    /// `changed` is notified of every change.
    pub fn new(client: &Client, changed: &Arc<Notify>) -> Watched {
        let follow = |plural: &str| {
            let definitions = Resource::new("apiextensions.k8s.io", "v1", "customresourcedefinitions");
            let selection = Selection::all().with_fields(format!("metadata.name={plural}.{GROUP}"));
            let definition = client.raw_informer(definitions, selection);
            let wake = changed.clone();
            definition.subscribe(move |_| wake.notify_one());
            definition
        };
        let required_definitions = REQUIRED.map(follow);
        let [.., definition] = required_definitions.clone();
        Watched {
            client: client.clone(),
            changed: changed.clone(),
            definition,
            required_definitions,
            optional_definitions: OPTIONAL.map(|(plural, _)| follow(plural)),
            informers: Mutex::default(),
        }
    }

    /// Waits until the informers behind [`Watched::read`] have synced, if the CRDs are installed.
    pub async fn synced(&self) {
        for definition in self.optional_definitions.iter().chain(&self.required_definitions) {
            definition.synced().await;
        }
        let Some(Informers { classes, gateways, routes, optional, namespaces }) = self.informers() else {
            return;
        };
        for informer in optional.into_values().chain([classes, gateways, routes, namespaces]) {
            informer.synced().await;
        }
    }

    fn informers(&self) -> Option<Informers> {
        if self.definition.is_empty() {
            return None;
        }
        let mut informers = self.informers.lock();
        // An informer of a resource that is not served never syncs, and would keep Ingresses from being served.
        let is_served = |definition: &RawInformer| {
            definition.list(None).iter().flat_map(served_versions).any(|version| version == "v1")
        };
        if informers.is_none() && !self.required_definitions.iter().all(is_served) {
            return None;
        }

        let informers = informers.get_or_insert_with(|| self.start());
        for ((plural, versions), definition) in OPTIONAL.iter().zip(&self.optional_definitions) {
            let served: Vec<String> = definition.list(None).iter().flat_map(served_versions).collect();
            let best = versions.iter().copied().find(|version| served.iter().any(|own| own == version));
            if best != informers.optional.get(plural).map(|informer| informer.resource().version.as_str()) {
                if let Some(old) = informers.optional.remove(plural) {
                    self.client.informers().stop(old.resource(), old.selection());
                }
                informers.optional.extend(best.map(|version| (*plural, self.follow(GROUP, version, plural))));
            }
        }
        Some(informers.clone())
    }

    fn follow(&self, group: &str, version: &str, plural: &str) -> RawInformer {
        let informer = self.client.raw_informer(Resource::new(group, version, plural), Selection::all());
        let wake = self.changed.clone();
        informer.subscribe(move |_| wake.notify_one());
        informer
    }

    fn start(&self) -> Informers {
        Informers {
            classes: self.follow(GROUP, "v1", "gatewayclasses"),
            gateways: self.follow(GROUP, "v1", "gateways"),
            routes: self.follow(GROUP, "v1", "httproutes"),
            optional: HashMap::new(),
            namespaces: self.follow("", "v1", "namespaces"),
        }
    }

    /// The reference for events about an HTTPRoute or a GRPCRoute.
    pub fn route_reference(&self, kind: &str, key: &str) -> Option<ObjectReference> {
        let informers = self.informers.lock();
        let informers = informers.as_ref()?;
        let informer = match kind {
            "HTTPRoute" => &informers.routes,
            _ => informers.optional.get(Kind::Grpc.resource())?,
        };
        let route = informer.get_key(key)?;
        Some(client::reference_to(&route, &informer.resource().api_version(), kind))
    }

    /// The current objects; `None` if the CRDs are missing. The caller adds ports and addresses.
    pub fn read(&self) -> Option<Input> {
        let informers = self.informers()?;
        let labels = |namespace: &Arc<Encoded>| {
            let labels = namespace.attributes.labels.iter();
            let labels = labels.map(|(name, value)| (name.to_string(), value.to_string())).collect();
            (namespace.name().to_owned(), labels)
        };
        let optional = |plural: &str| informers.optional.get(plural).into_iter();
        let mut routes: Vec<HttpRoute> = all(&informers.routes);
        routes.extend(optional(Kind::Grpc.resource()).flat_map(all).map(grpc::as_http));
        for kind in [Kind::Tls, Kind::Tcp, Kind::Udp] {
            for mut route in optional(kind.resource()).flat_map(all::<HttpRoute>) {
                route.spec.kind = kind;
                routes.push(route);
            }
        }
        Some(Input {
            classes: all(&informers.classes),
            gateways: all(&informers.gateways),
            routes,
            policies: optional(policies::RESOURCE).flat_map(all).collect(),
            installed: informers.optional.keys().copied().collect(),
            grants: optional(GRANTS).flat_map(all).collect(),
            namespaces: informers.namespaces.list(None).iter().map(labels).collect(),
            retries: self.definition.list(None).iter().any(|d| memmem::find(&d.body, RETRY).is_some()),
            ..Input::default()
        })
    }
}

fn served_versions(definition: &Arc<Encoded>) -> Vec<String> {
    #[derive(Default, serde::Deserialize)]
    #[serde(default)]
    struct Spec {
        versions: Vec<Version>,
    }
    #[derive(serde::Deserialize)]
    struct Version {
        name: String,
        served: bool,
    }
    let definition: Object<Spec> = definition.decode().unwrap_or_default();
    definition
        .spec
        .versions
        .into_iter()
        .filter(|version| version.served)
        .map(|version| version.name)
        .collect()
}

fn all<T: DeserializeOwned>(informer: &RawInformer) -> Vec<T> {
    let decode = |object: &Arc<Encoded>| {
        let outcome = object.decode();
        outcome
            .inspect_err(|error| {
                tracing::warn!(
                    resource = %informer.resource().plural,
                    key = object.key(),
                    %error,
                    "failed to decode a Gateway API object; ignoring it"
                )
            })
            .ok()
    };
    informer.list(None).iter().filter_map(decode).collect()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use fixtures::{Answer, Received, Service};
    use serde_json::json;

    use super::*;

    /// Answers as an API server that has the CRDs of these resources, and no objects of them.
    fn answer(installed: &[&str], request: &Received) -> Answer {
        let (path, query) = request.path.split_once('?').unwrap_or((&request.path, ""));
        let is_listed = |plural: &&str| path.ends_with(&format!("/{plural}"));
        if query.contains("watch=") || path.contains(GROUP) && !installed.iter().any(is_listed) {
            return Answer::code(404);
        }

        let asked = installed.iter().filter(|plural| query.contains(&format!("{plural}.{GROUP}")));
        let definitions = asked.map(|plural| {
            json!({"metadata": {"name": format!("{plural}.{GROUP}"), "resourceVersion": "1"},
                "spec": {"versions": [{"name": "v1", "served": true}]}})
        });
        Answer::json(&json!({"metadata": {"resourceVersion": "1"}, "items": definitions.collect::<Vec<_>>()}))
    }

    #[tokio::test]
    async fn nothing_waits_for_a_resource_whose_crd_is_missing() {
        for (installed, has_gateways) in [(&["httproutes", "grpcroutes"][..], false), (&REQUIRED, true)] {
            let api = Service::http(move |request| answer(installed, &request));
            let client = Client::from_config(kube::Config::new(api.url.parse().unwrap()), "test").unwrap();
            let watched = Watched::new(&client, &Arc::default());

            tokio::time::timeout(Duration::from_secs(30), watched.synced()).await.unwrap();
            assert_eq!(watched.read().is_some(), has_gateways, "{installed:?}");
        }
    }
}
