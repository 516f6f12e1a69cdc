//! Kubernetes objects of mixed kinds, and what Compose reads in the workloads and pods of its services. Pure.

use std::collections::BTreeMap;

use anyhow::{Context, Result};
use application::{ObjectRef, Workload};
use k8s_openapi::api::core::v1::{self, ContainerPort, Node, PersistentVolumeClaim, Pod, PodSpec, Secret};
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use pod_options::{EARLIER_ANNOTATION, Options};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::names::{ONE_OFF, REVISION, SERVICE_LABEL};

/// The kinds of the services' workloads.
pub const WORKLOAD_KINDS: [&str; 3] = ["Deployment", "StatefulSet", "Job"];

/// An object of any kind: one to apply, or one of which only the metadata matters.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Object {
    pub api_version: String,
    pub kind: String,
    pub metadata: ObjectMeta,
    /// Its other fields, such as `spec`.
    #[serde(flatten)]
    pub body: Value,
}

impl Object {
    /// `namespace` is empty for a kind without namespaces.
    pub fn new(api_version: &str, kind: &str, namespace: &str, name: &str, body: Value) -> Object {
        let namespace = (!namespace.is_empty()).then(|| namespace.to_owned());
        let metadata = ObjectMeta { namespace, name: Some(name.to_owned()), ..ObjectMeta::default() };
        Object { api_version: api_version.into(), kind: kind.into(), metadata, body }
    }

    pub fn set_label(&mut self, key: &str, value: impl Into<String>) {
        self.metadata.labels.get_or_insert_default().insert(key.into(), value.into());
    }

    pub fn set_annotation(&mut self, key: &str, value: impl Into<String>) {
        self.metadata.annotations.get_or_insert_default().insert(key.into(), value.into());
    }

    pub fn workload(&self) -> Result<Workload> {
        Ok(Workload::decode(&json!(self))?)
    }
}

/// The objects of one kind among `objects`.
pub fn of_kind<K: k8s_openapi::Resource + DeserializeOwned>(objects: &[Object]) -> Result<Vec<K>> {
    let chosen = objects.iter().filter(|object| object.kind == K::KIND);
    chosen.map(|object| Ok(client::view(&json!(object))?)).collect()
}

/// What objects of all kinds have. A missing name, label or annotation reads as empty.
pub trait Meta {
    /// Its `apiVersion`, its kind and its metadata.
    fn header(&self) -> (&str, &str, &ObjectMeta);

    /// How long its pods may take to stop, if it has a template for them.
    fn grace_seconds(&self) -> i64 {
        0
    }

    fn kind(&self) -> &str {
        self.header().1
    }

    fn meta(&self) -> &ObjectMeta {
        self.header().2
    }

    fn name(&self) -> &str {
        self.meta().name.as_deref().unwrap_or_default()
    }

    fn namespace(&self) -> &str {
        self.meta().namespace.as_deref().unwrap_or_default()
    }

    fn label(&self, key: &str) -> &str {
        entry(&self.meta().labels, key)
    }

    fn annotation(&self, key: &str) -> &str {
        entry(&self.meta().annotations, key)
    }

    /// The name of the workload of its service.
    fn member(&self) -> &str {
        self.label(SERVICE_LABEL)
    }

    fn is_one_off(&self) -> bool {
        !self.label(ONE_OFF).is_empty()
    }

    fn is_being_deleted(&self) -> bool {
        self.meta().deletion_timestamp.is_some()
    }

    /// `kind/name`, as kubectl takes it.
    fn id(&self) -> String {
        ObjectRef::of(self.kind(), self.meta()).to_string()
    }

    /// An entry for the `ownerReferences` of what goes with this object.
    fn as_owner(&self) -> OwnerReference {
        let Object { api_version, kind, .. } = self.reference();
        let uid = self.meta().uid.clone().unwrap_or_default();
        OwnerReference { api_version, kind, name: self.name().into(), uid, ..OwnerReference::default() }
    }

    /// The object with nothing but its kind and its names.
    fn reference(&self) -> Object {
        Object::new(self.header().0, self.kind(), self.namespace(), self.name(), json!({}))
    }
}

fn entry<'a>(map: &'a Option<BTreeMap<String, String>>, key: &str) -> &'a str {
    map.as_ref().and_then(|map| map.get(key)).map_or("", String::as_str)
}

impl Meta for Object {
    fn header(&self) -> (&str, &str, &ObjectMeta) {
        (&self.api_version, &self.kind, &self.metadata)
    }
}

impl Meta for Workload {
    fn header(&self) -> (&str, &str, &ObjectMeta) {
        (self.api_version(), &self.object.kind, &self.metadata)
    }

    fn grace_seconds(&self) -> i64 {
        self.template.spec.as_ref().and_then(|spec| spec.termination_grace_period_seconds).unwrap_or(0)
    }
}

macro_rules! impl_meta {
    ($($kind:ty),*) => {$(
        impl Meta for $kind {
            fn header(&self) -> (&str, &str, &ObjectMeta) {
                use k8s_openapi::Resource;
                (Self::API_VERSION, Self::KIND, &self.metadata)
            }
        }
    )*};
}
impl_meta!(Ingress, IngressClass, v1::Namespace, Node, PersistentVolumeClaim, Pod, Secret, v1::Service);

fn pod_annotation<'a>(workload: &'a Workload, key: &str) -> &'a str {
    workload.template.metadata.as_ref().map_or("", |metadata| entry(&metadata.annotations, key))
}

/// The service of a workload, by its name in the file.
pub fn service_of(workload: &Workload) -> &str {
    pod_annotation(workload, SERVICE_LABEL)
}

pub fn revision(workload: &Workload) -> &str {
    pod_annotation(workload, REVISION)
}

/// The options of a workload's pods. No pod starts if they cannot be read.
pub fn extras(workload: &Workload) -> Result<Options> {
    match pod_annotation(workload, EARLIER_ANNOTATION) {
        "" => Ok(Options::default()),
        text => serde_json::from_str(text)
            .with_context(|| format!("{}: annotation {EARLIER_ANNOTATION}", workload.id())),
    }
}

/// The service's own container.
pub fn main_container(spec: &Option<PodSpec>) -> Option<&v1::Container> {
    spec.as_ref()?.containers.first()
}

/// The service's image.
pub fn image_in(spec: &Option<PodSpec>) -> &str {
    main_container(spec).and_then(|container| container.image.as_deref()).unwrap_or_default()
}

/// The mounts of the service's own container.
pub fn mounts_in(spec: &Option<PodSpec>) -> impl Iterator<Item = &v1::VolumeMount> {
    main_container(spec).into_iter().flat_map(|container| container.volume_mounts.iter().flatten())
}

pub fn volumes_in(spec: &Option<PodSpec>) -> impl Iterator<Item = &v1::Volume> {
    spec.iter().flat_map(|spec| spec.volumes.iter().flatten())
}

pub fn host_ports(spec: &Option<PodSpec>) -> impl Iterator<Item = &ContainerPort> {
    let containers = spec.iter().flat_map(|spec| &spec.containers);
    containers.flat_map(|container| container.ports.iter().flatten()).filter(|port| port.host_port.is_some())
}

/// The claims of its own namespace that a workload mounts.
pub fn claims_of(workload: &Workload) -> impl Iterator<Item = &str> {
    volumes_in(&workload.template.spec)
        .filter_map(|volume| Some(&*volume.persistent_volume_claim.as_ref()?.claim_name))
}

pub fn mounts_claim(workload: &Workload, claim: &str) -> bool {
    claims_of(workload).any(|name| name == claim)
}
