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

/// The last of the CRDs that are installed together.
const INSTALLED: &str = "httproutes.gateway.networking.k8s.io";
/// Appears in the HTTPRoute CRD if it supports retries.
const RETRY: &[u8] = b"\"retry\"";
/// The resources that not every release and channel has, with the versions that are understood, the best first.
const OPTIONAL: [(&str, &[&str]); 5] = [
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
    grants: RawInformer,
    namespaces: RawInformer,
}

pub struct Watched {
    client: Client,
    changed: Arc<Notify>,
    /// Has an object while the CRDs are installed.
    pub definition: RawInformer,
    /// In the order of [`OPTIONAL`].
    optional_definitions: [RawInformer; OPTIONAL.len()],
    informers: Mutex<Option<Informers>>,
}

impl Watched {
    /// `changed` is notified of every change.
    pub fn new(client: &Client, changed: &Arc<Notify>) -> Watched {
        let follow = |name: &str| {
            let definitions = Resource::new("apiextensions.k8s.io", "v1", "customresourcedefinitions");
            let selection = Selection::all().with_fields(format!("metadata.name={name}"));
            let definition = client.raw_informer(definitions, selection);
            let wake = changed.clone();
            definition.subscribe(move |_| wake.notify_one());
            definition
        };
        Watched {
            client: client.clone(),
            changed: changed.clone(),
            definition: follow(INSTALLED),
            optional_definitions: OPTIONAL.map(|(plural, _)| follow(&format!("{plural}.{GROUP}"))),
            informers: Mutex::default(),
        }
    }

    /// Waits until the informers behind [`Watched::read`] have synced, if the CRDs are installed.
    pub async fn synced(&self) {
        for definition in self.optional_definitions.iter().chain([&self.definition]) {
            definition.synced().await;
        }
        let Some(Informers { classes, gateways, routes, optional, grants, namespaces }) = self.informers()
        else {
            return;
        };
        for informer in optional.into_values().chain([classes, gateways, routes, grants, namespaces]) {
            informer.synced().await;
        }
    }

    fn informers(&self) -> Option<Informers> {
        if self.definition.is_empty() {
            return None;
        }
        let mut informers = self.informers.lock();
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
            grants: self.follow(GROUP, "v1beta1", "referencegrants"),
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
            grants: all(&informers.grants),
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
