//! Watches the cluster-wide policies once their CRDs are installed, and the nodes that they may select.

use std::collections::HashMap;
use std::sync::Arc;

use apimachinery::object::Encoded;
use client::{Client, RawInformer, Resource, Selection};
use serde::Deserialize;

use crate::cluster_policy::{ClusterKind, ClusterPolicy, GROUP};
use crate::dirty::{Dirty, Kind};
use crate::model::Pod;

pub struct ClusterPolicies {
    client: Client,
    dirty: Arc<Dirty>,
    definitions: HashMap<ClusterKind, RawInformer>,
    policies: HashMap<ClusterKind, RawInformer>,
    nodes: Option<RawInformer>,
}

#[derive(Deserialize)]
struct Definition {
    spec: DefinitionSpec,
}

#[derive(Deserialize)]
struct DefinitionSpec {
    versions: Vec<Version>,
}

#[derive(Deserialize)]
struct Version {
    name: String,
    served: bool,
}

impl ClusterPolicies {
    pub fn new(client: &Client, dirty: &Arc<Dirty>) -> ClusterPolicies {
        let follow = |kind: ClusterKind| {
            let definitions = Resource::new("apiextensions.k8s.io", "v1", "customresourcedefinitions");
            let name = format!("metadata.name={}.{GROUP}", kind.plural());
            let informer = client.raw_informer(definitions, Selection::all().with_fields(name));
            let queue = dirty.clone();
            informer.subscribe(move |_| queue.add(Kind::Definition(kind), String::new()));
            (kind, informer)
        };
        ClusterPolicies {
            client: client.clone(),
            dirty: dirty.clone(),
            definitions: ClusterKind::ALL.map(follow).into(),
            policies: HashMap::new(),
            nodes: None,
        }
    }

    /// Waits until [`ClusterPolicies::policy`] knows all policies, so that none is missing from the first rules.
    pub async fn synced(&mut self) {
        for definition in self.definitions.values() {
            definition.synced().await;
        }
        for kind in ClusterKind::ALL {
            self.watch_if_served(kind);
        }
        for informer in self.policies.values().chain(&self.nodes) {
            informer.synced().await;
        }
    }

    /// Starts watching a kind once its resource is served.
    pub fn watch_if_served(&mut self, kind: ClusterKind) {
        let Some(definition) = self.definitions[&kind].list(None).into_iter().next() else { return };
        if self.policies.contains_key(&kind) {
            return;
        }
        let served = definition.decode::<Definition>().is_ok_and(|definition| {
            definition.spec.versions.iter().any(|version| version.served && version.name == kind.version())
        });
        if !served {
            tracing::warn!(
                "the {} CRD does not serve version {}, so its policies are not enforced",
                kind.name(),
                kind.version()
            );
            return;
        }
        let follow = |resource: Resource, kind: Kind| {
            let informer = self.client.raw_informer(resource, Selection::all());
            let queue = self.dirty.clone();
            informer.subscribe(move |delta| queue.add(kind, delta.key()));
            informer
        };
        let policies = follow(Resource::new(GROUP, kind.version(), kind.plural()), Kind::ClusterPolicy(kind));
        if self.nodes.is_none() {
            self.nodes = Some(follow(Resource::new("", "v1", "nodes"), Kind::Node));
        }
        self.policies.insert(kind, policies);
    }

    pub fn policy(&self, kind: ClusterKind, key: &str) -> Option<ClusterPolicy> {
        let object = self.policies.get(&kind)?.get_key(key)?;
        ClusterPolicy::decode(kind, &object)
    }

    pub fn node(&self, key: &str) -> Option<Pod> {
        let object: Arc<Encoded> = self.nodes.as_ref()?.get_key(key)?;
        Pod::of_node(&object)
    }
}
