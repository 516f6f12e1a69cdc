//! The type [`Application`].

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::Serialize;

use crate::addresses::Address;
use crate::compose::Settings;
use crate::data::Data;
use crate::deployer::{Deployer, DeployerKind};
use crate::object_ref::{ObjectRef, namespace_of};
use crate::workload::{Readiness, Workload};

/// The objects that one deployer, such as a Helm release, has put into one namespace. Without a deployer, an
/// application is one workload with its Services, routes and data.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Application {
    /// The name of the Compose project, Helm release or other deployer. Without a deployer, the name of the workload.
    pub name: String,
    pub namespace: String,
    /// The tool or controller that deploys the application. `None` for plain manifests that somebody has applied.
    pub deployer: Option<Deployer>,
    /// The application's workloads. Empty for a Compose project that is down, and for a deployer that has failed before
    /// it created any workload.
    pub workloads: Vec<Workload>,
    /// The application's Services, Ingresses, HTTPRoutes and claims, and the ConfigMaps and Secrets that its workloads
    /// refer to. Several applications may share an object, and a referenced object need not exist.
    pub parts: BTreeSet<ObjectRef>,
    /// The addresses at which the application is reached from outside the cluster. Ingress addresses come first.
    pub addresses: Vec<Address>,
    /// The ports of the application's Services, as other pods reach them inside the cluster.
    #[serde(skip)]
    pub inner_addresses: Vec<Address>,
    /// The container ports of each workload to which any path of an Ingress or HTTPRoute leads.
    #[serde(skip)]
    pub routed_ports: BTreeMap<ObjectRef, BTreeSet<i32>>,
    /// The application's Ingresses, routes and published Services that lead to no pod. Each value is a sentence that
    /// says why.
    #[serde(skip)]
    pub dead_ends: BTreeMap<ObjectRef, String>,
    /// The claims and host paths in which the application keeps its files.
    pub data: Vec<Data>,
    /// The settings that a Compose project stores on its namespace. `None` for other applications, and if the caller
    /// may not read the namespace.
    #[serde(skip)]
    pub project: Option<Settings>,
    /// Whether the application is a Compose project whose last command was `up`. If so, its first workloads may be yet
    /// to be created.
    #[serde(skip)]
    pub is_brought_up: bool,
}

impl Application {
    /// Returns a reference of the kind `Application` to the application as a whole. The API has no such object.
    pub fn object(&self) -> ObjectRef {
        ObjectRef::new("Application", &self.namespace, &self.name)
    }

    /// Whether the application has a deployer other than Compose, such as Helm or Argo CD, so that `isopod update` must
    /// leave its images to that deployer. Compose keeps the images that its workloads have, but every other deployer
    /// has its own record of the images.
    pub fn is_deployed_by_other(&self) -> bool {
        self.deployer.as_ref().is_some_and(|deployer| deployer.kind != DeployerKind::Compose)
    }

    /// Whether the application has a claim or host path that it may write to.
    pub fn writes_data(&self) -> bool {
        self.data.iter().any(Data::is_written)
    }

    /// Whether a controller, such as Argo CD or an operator, deploys the application. It changes the images in its own
    /// time and reverts an undo, so no update can wrap that change.
    pub fn is_deployed_by_controller(&self) -> bool {
        let is_command = |kind: &DeployerKind| matches!(kind, DeployerKind::Compose | DeployerKind::Helm);
        self.deployer.as_ref().is_some_and(|deployer| !is_command(&deployer.kind))
    }

    /// Returns the readiness of the application's worst workload. Stopped and completed workloads count only if there
    /// are no others. Without workloads, it is `NotReady` for a Compose project after `up`, and else `Stopped`.
    pub fn readiness(&self) -> Readiness {
        let worst = self.workloads.iter().map(|workload| workload.readiness).min();
        worst.unwrap_or(if self.is_brought_up { Readiness::NotReady } else { Readiness::Stopped })
    }

    /// Whether `object` is one of the application's workloads, one of their pods, or one of its [`Self::parts`].
    pub fn contains(&self, object: &ObjectRef) -> bool {
        let is_workload_or_pod = |workload: &Workload| {
            workload.object == *object || object.kind == "Pod" && workload.pods.contains(&object.name)
        };
        self.parts.contains(object)
            || object.namespace == self.namespace && self.workloads.iter().any(is_workload_or_pod)
    }

    /// Whether the object with this kind and metadata belongs to the application: it is in the application's namespace
    /// and has the labels or annotations of its deployer, or [`Self::contains`] finds it. This works for any kind, and
    /// for deleted objects too.
    pub fn includes(&self, kind: &str, metadata: &ObjectMeta) -> bool {
        let has_marks = || {
            let deployers = self.deployer.as_ref().zip(Deployer::of(metadata));
            deployers.is_some_and(|(own, marked)| own.has_marks_of(&marked))
        };
        self.contains(&ObjectRef::of(kind, metadata))
            || namespace_of(metadata) == self.namespace && has_marks()
    }

    /// Returns the application's claims and host paths that have this name, or else this alias. The name of a claim
    /// template selects the claims of all replicas.
    pub fn data_named(&self, name: &str) -> Vec<&Data> {
        let name = name.strip_suffix('/').unwrap_or(name);
        let exact: Vec<&Data> = self.data.iter().filter(|data| data.name == name).collect();
        if !exact.is_empty() {
            return exact;
        }

        self.data.iter().filter(|data| data.aliases.iter().any(|alias| alias == name)).collect()
    }

    /// Returns the URLs of the application's addresses, without repetitions.
    pub fn urls(&self) -> Vec<&str> {
        let mut seen = BTreeSet::new();
        let urls = self.addresses.iter().filter_map(|address| address.url.as_deref());
        urls.filter(|url| seen.insert(*url)).collect()
    }
}
