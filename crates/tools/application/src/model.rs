//! The application itself.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::Serialize;

use crate::addresses::Address;
use crate::compose::Settings;
use crate::data::Data;
use crate::deployer::{Deployer, DeployerKind};
use crate::object_ref::{ObjectRef, namespace_of};
use crate::workload::{Readiness, Workload};

/// What one deployer has put into one namespace, or else one workload with what belongs to it.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Application {
    /// That of the Compose project, Helm release or other deployer, or else that of the workload.
    pub name: String,
    pub namespace: String,
    /// `None` for plain manifests that somebody has applied.
    pub deployer: Option<Deployer>,
    /// Empty for a Compose project that is down, and for a deployer that has failed before it created any.
    pub workloads: Vec<Workload>,
    /// Its Services, Ingresses, HTTPRoutes and claims, and the ConfigMaps and Secrets that the workloads
    /// name. Several applications may share one, and a named object need not exist.
    pub parts: BTreeSet<ObjectRef>,
    /// Where it is reached from outside the cluster, those of Ingresses first.
    pub addresses: Vec<Address>,
    /// The ports of its Services, as other pods reach them.
    #[serde(skip)]
    pub inner_addresses: Vec<Address>,
    /// Its Ingresses, routes and published Services that lead to no pod, each with a sentence that says why.
    #[serde(skip)]
    pub dead_ends: BTreeMap<ObjectRef, String>,
    pub data: Vec<Data>,
    /// What the namespace of a Compose project stores, if the caller may read it.
    #[serde(skip)]
    pub project: Option<Settings>,
    /// Whether the last command on a Compose project was `up`. Its first workloads may still be to come.
    #[serde(skip)]
    pub is_brought_up: bool,
}

impl Application {
    /// Names the application as a whole, which is no object of the API.
    pub fn object(&self) -> ObjectRef {
        ObjectRef::new("Application", &self.namespace, &self.name)
    }

    /// Whether only its deployer may change its images. Compose keeps the images that its workloads have, but every
    /// other deployer has its own record of them.
    pub fn is_deployed_by_other(&self) -> bool {
        self.deployer.as_ref().is_some_and(|deployer| deployer.kind != DeployerKind::Compose)
    }

    /// That of its worst workload. Stopped workloads count only if none runs.
    pub fn readiness(&self) -> Readiness {
        let worst = self.workloads.iter().map(|workload| workload.readiness).min();
        worst.unwrap_or(if self.is_brought_up { Readiness::NotReady } else { Readiness::Stopped })
    }

    /// Whether this is one of its workloads, their pods or its parts.
    pub fn contains(&self, object: &ObjectRef) -> bool {
        let is_of = |workload: &Workload| {
            workload.object == *object || object.kind == "Pod" && workload.pods.contains(&object.name)
        };
        self.parts.contains(object) || object.namespace == self.namespace && self.workloads.iter().any(is_of)
    }

    /// Whether an object of any kind belongs to it, even a deleted one: by its deployer's marks, or as [`Self::contains`].
    pub fn includes(&self, kind: &str, metadata: &ObjectMeta) -> bool {
        let has_marks = || {
            let deployers = self.deployer.as_ref().zip(Deployer::of(metadata));
            deployers.is_some_and(|(own, marked)| own.has_marks_of(&marked))
        };
        self.contains(&ObjectRef::of(kind, metadata))
            || namespace_of(metadata) == self.namespace && has_marks()
    }

    /// The data that the owner calls by this name. A claim template's name stands for the claims of all replicas.
    pub fn data_named(&self, name: &str) -> Vec<&Data> {
        let name = name.strip_suffix('/').unwrap_or(name);
        let exact: Vec<&Data> = self.data.iter().filter(|data| data.name == name).collect();
        if !exact.is_empty() {
            return exact;
        }

        self.data.iter().filter(|data| data.aliases.iter().any(|alias| alias == name)).collect()
    }

    /// The links to it, without repetitions.
    pub fn urls(&self) -> Vec<&str> {
        let mut seen = BTreeSet::new();
        let urls = self.addresses.iter().filter_map(|address| address.url.as_deref());
        urls.filter(|url| seen.insert(*url)).collect()
    }
}
