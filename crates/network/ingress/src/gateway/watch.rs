//! Watches the Gateway API's objects once their CRDs are installed.

use std::sync::Arc;

use apimachinery::object::Encoded;
use client::{Client, RawInformer, Resource, Selection};
use memchr::memmem;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use tokio::sync::Notify;

use super::api::{GROUP, HttpRoute};
use super::attach::Input;
use super::grpc;

/// The last of the CRDs that are installed together.
const INSTALLED: &str = "httproutes.gateway.networking.k8s.io";
/// Appears in the HTTPRoute CRD if it supports retries.
const RETRY: &[u8] = b"\"retry\"";
/// Early releases had it in an experimental version only.
const GRPC_INSTALLED: &str = "grpcroutes.gateway.networking.k8s.io";

#[derive(Clone)]
struct Informers {
    classes: RawInformer,
    gateways: RawInformer,
    routes: RawInformer,
    grpc_routes: Option<RawInformer>,
    grants: RawInformer,
    namespaces: RawInformer,
}

pub struct Watched {
    client: Client,
    changed: Arc<Notify>,
    /// Has an object while the CRDs are installed.
    pub definition: RawInformer,
    grpc_definition: RawInformer,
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
            grpc_definition: follow(GRPC_INSTALLED),
            informers: Mutex::default(),
        }
    }

    /// Waits until the informers behind [`Watched::read`] have synced, if the CRDs are installed.
    pub async fn synced(&self) {
        tokio::join!(self.definition.synced(), self.grpc_definition.synced());
        let Some(informers) = self.informers() else { return };
        let Informers { classes, gateways, routes, grpc_routes, grants, namespaces } = informers;
        if let Some(grpc_routes) = grpc_routes {
            grpc_routes.synced().await;
        }
        tokio::join!(
            classes.synced(),
            gateways.synced(),
            routes.synced(),
            grants.synced(),
            namespaces.synced()
        );
    }

    fn informers(&self) -> Option<Informers> {
        if self.definition.is_empty() {
            return None;
        }
        let mut informers = self.informers.lock();
        let informers = informers.get_or_insert_with(|| self.start());
        if informers.grpc_routes.is_none() && self.grpc_definition.list(None).iter().any(serves_v1) {
            informers.grpc_routes = Some(self.follow(GROUP, "v1", "grpcroutes"));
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
            grpc_routes: None,
            grants: self.follow(GROUP, "v1beta1", "referencegrants"),
            namespaces: self.follow("", "v1", "namespaces"),
        }
    }

    /// The current objects; `None` if the CRDs are missing. The caller adds ports and addresses.
    pub fn read(&self) -> Option<Input> {
        let informers = self.informers()?;
        let labels = |namespace: &Arc<Encoded>| {
            let labels = namespace.attributes.labels.iter();
            let labels = labels.map(|(name, value)| (name.to_string(), value.to_string())).collect();
            (namespace.name().to_owned(), labels)
        };
        let grpc_routes = informers.grpc_routes.iter().flat_map(all).map(grpc::as_http);
        Some(Input {
            classes: all(&informers.classes),
            gateways: all(&informers.gateways),
            routes: all::<HttpRoute>(&informers.routes).into_iter().chain(grpc_routes).collect(),
            grants: all(&informers.grants),
            namespaces: informers.namespaces.list(None).iter().map(labels).collect(),
            retries: self.definition.list(None).iter().any(|d| memmem::find(&d.body, RETRY).is_some()),
            ..Input::default()
        })
    }
}

fn serves_v1(definition: &Arc<Encoded>) -> bool {
    let definition: serde_json::Value = definition.decode().unwrap_or_default();
    let versions = definition["spec"]["versions"].as_array();
    versions.into_iter().flatten().any(|version| version["name"] == "v1" && version["served"] == true)
}

fn all<T: DeserializeOwned>(informer: &RawInformer) -> Vec<T> {
    let decode = |object: &Arc<Encoded>| {
        let outcome = object.decode();
        outcome
            .inspect_err(
                |error| tracing::warn!(key = object.key(), %error, "skipping an object that does not decode"),
            )
            .ok()
    };
    informer.list(None).iter().filter_map(decode).collect()
}
