//! Typed views of objects that lose none of the objects' fields.
//!
//! A Rust type drops the fields that it does not know, such as the fields of a later Kubernetes. An object that is
//! stored and created again must keep them. So a [`Lossless`] also has the object's JSON, and sends and stores only the
//! JSON.

use std::ops::Deref;
use std::sync::LazyLock;

use client::{ApiError, Kind};
use k8s_openapi::Metadata;
use k8s_openapi::api::core::v1::{self, Container, ContainerStatus, ObjectReference, PodSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::{Value, json};

pub type Claim = Lossless<v1::PersistentVolumeClaim>;
pub type Job = Lossless<k8s_openapi::api::batch::v1::Job>;
pub type Namespace = Lossless<v1::Namespace>;
pub type Node = Lossless<v1::Node>;
pub type PersistentVolume = Lossless<v1::PersistentVolume>;
pub type Pod = Lossless<v1::Pod>;

/// The provisioner of volumes that are directories of a node.
pub const LOCAL_PATH: &str = "rancher.io/local-path";
/// The annotation of a PersistentVolume that names its provisioner.
pub const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";
/// The annotation of a `local-path` PersistentVolume that names its node.
pub const VOLUME_NODE: &str = "local.path.provisioner/selected-node";
/// The provisioner's finalizer on a PersistentVolume. The provisioner deletes a volume's directory only while the
/// volume has this finalizer.
pub const PROVISIONER_FINALIZER: &str = "external-provisioner.volume.kubernetes.io/finalizer";

/// An object of the type `K` together with its complete JSON, so that fields which `K` does not know are not lost. It
/// dereferences to `K`.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Lossless<K> {
    typed: Box<K>,
    json: Value,
}

pub fn annotation<'a>(metadata: &'a ObjectMeta, key: &str) -> Option<&'a str> {
    metadata.annotations.as_ref()?.get(key).map(String::as_str)
}

pub fn label<'a>(metadata: &'a ObjectMeta, key: &str) -> Option<&'a str> {
    metadata.labels.as_ref()?.get(key).map(String::as_str)
}

impl<K: Metadata<Ty = ObjectMeta> + Serialize + DeserializeOwned> Lossless<K> {
    pub fn new(json: Value) -> Result<Lossless<K>, ApiError> {
        Ok(Lossless { typed: Box::new(client::view(&json)?), json })
    }

    /// Decodes `object` as a `K`. `None` if the object is of another kind.
    pub fn of(object: &Value) -> Result<Option<Lossless<K>>, ApiError> {
        (crate::object::kind(object) == (K::GROUP, K::KIND))
            .then(|| Lossless::new(object.clone()))
            .transpose()
    }

    /// Decodes the `objects` that are of the kind `K`, and skips the others.
    pub fn among(objects: &[Value]) -> Result<Vec<Lossless<K>>, ApiError> {
        objects.iter().filter_map(|object| Lossless::of(object).transpose()).collect()
    }

    pub fn json(&self) -> &Value {
        &self.json
    }

    /// Applies `change` to the typed object, and carries the differences over to its JSON. The fields that the type
    /// does not know stay, except inside a list that has changed.
    pub fn edit(&mut self, change: impl FnOnce(&mut K)) {
        let before = json!(self.typed);
        change(&mut self.typed);
        apply_differences(&before, &json!(self.typed), &mut self.json);
    }

    pub fn name(&self) -> &str {
        self.typed.metadata().name.as_deref().unwrap_or_default()
    }

    pub fn namespace(&self) -> &str {
        self.typed.metadata().namespace.as_deref().unwrap_or_default()
    }

    /// The object's namespace and name.
    pub fn key(&self) -> (&str, &str) {
        (self.namespace(), self.name())
    }

    pub fn uid(&self) -> &str {
        self.typed.metadata().uid.as_deref().unwrap_or_default()
    }

    pub fn label(&self, key: &str) -> Option<&str> {
        label(self.typed.metadata(), key)
    }

    pub fn annotation(&self, key: &str) -> Option<&str> {
        annotation(self.typed.metadata(), key)
    }

    /// Sets the annotation `key`, or removes it if `value` is `None`.
    pub fn annotate(&mut self, key: &str, value: Option<&str>) {
        self.edit(|object| {
            let annotations = object.metadata_mut().annotations.get_or_insert_default();
            match value {
                Some(value) => annotations.insert(key.to_owned(), value.to_owned()),
                None => annotations.remove(key),
            };
        });
    }

    pub fn controller(&self) -> Option<&OwnerReference> {
        self.typed.metadata().owner_references.iter().flatten().find(|owner| owner.controller == Some(true))
    }

    /// Whether the object's controller, among its owner references, is of this kind.
    pub fn is_controlled_by(&self, kind: &str) -> bool {
        self.controller().is_some_and(|owner| owner.kind == kind)
    }

    pub fn is_terminating(&self) -> bool {
        self.typed.metadata().deletion_timestamp.is_some()
    }
}

/// Applies to `whole` the differences between `before` and `after`. `whole` is an object's complete JSON, and the other
/// two are its typed form around an edit. Fields that only `whole` has are kept, except inside a list that has changed.
fn apply_differences(before: &Value, after: &Value, whole: &mut Value) {
    match (before, after, whole) {
        _ if before == after => {}
        (Value::Object(before), Value::Object(after), Value::Object(whole)) => {
            whole.retain(|key, _| after.contains_key(key) || !before.contains_key(key));
            for (key, value) in after.iter().filter(|(key, value)| before.get(*key) != Some(*value)) {
                let field = whole.entry(key.as_str()).or_insert(Value::Null);
                apply_differences(before.get(key).unwrap_or(&Value::Null), value, field);
            }
        }
        (_, _, whole) => *whole = after.clone(),
    }
}

impl<K> Deref for Lossless<K> {
    type Target = K;

    fn deref(&self) -> &K {
        &self.typed
    }
}

impl<K: Serialize> From<K> for Lossless<K> {
    fn from(typed: K) -> Lossless<K> {
        Lossless { json: json!(typed), typed: Box::new(typed) }
    }
}

impl<K> From<Lossless<K>> for Value {
    fn from(whole: Lossless<K>) -> Value {
        whole.json
    }
}

impl<K> Serialize for Lossless<K> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.json.serialize(serializer)
    }
}

impl<'de, K: DeserializeOwned> Deserialize<'de> for Lossless<K> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Lossless<K>, D::Error> {
        let json = Value::deserialize(deserializer)?;
        Ok(Lossless {
            typed: Box::new(apimachinery::object::typed(&json).map_err(serde::de::Error::custom)?),
            json,
        })
    }
}

impl<K: Kind> Kind for Lossless<K> {
    fn resource() -> client::Resource {
        K::resource()
    }

    fn object_meta(&self) -> &ObjectMeta {
        self.typed.object_meta()
    }
}

impl Pod {
    pub fn spec(&self) -> &PodSpec {
        static EMPTY: LazyLock<PodSpec> = LazyLock::new(PodSpec::default);
        self.spec.as_ref().unwrap_or(&EMPTY)
    }

    pub fn node(&self) -> Option<&str> {
        self.spec().node_name.as_deref().filter(|node| !node.is_empty())
    }

    pub fn is_on(&self, node: &str) -> bool {
        self.node() == Some(node)
    }

    /// The pod's containers, including its init containers.
    pub fn containers(&self) -> impl Iterator<Item = &Container> {
        self.spec().containers.iter().chain(self.spec().init_containers.iter().flatten())
    }

    pub fn volumes(&self) -> &[v1::Volume] {
        self.spec().volumes.as_deref().unwrap_or_default()
    }

    /// The statuses of the pod's containers, including its init containers.
    pub fn statuses(&self) -> impl Iterator<Item = &ContainerStatus> {
        let lists = self
            .status
            .iter()
            .flat_map(|status| [&status.container_statuses, &status.init_container_statuses]);
        lists.flatten().flatten()
    }

    /// The statuses of the containers that run now.
    pub fn running_containers(&self) -> impl Iterator<Item = &ContainerStatus> {
        self.statuses().filter(|status| application::check::is_running(status))
    }

    pub fn phase(&self) -> &str {
        self.status.as_ref().and_then(|status| status.phase.as_deref()).unwrap_or_default()
    }

    /// Whether the pod is in the phase `Running` or has a running container, and so has mounted its volumes.
    pub fn is_running(&self) -> bool {
        self.phase() == "Running" || self.running_containers().next().is_some()
    }

    pub fn has_ended(&self) -> bool {
        matches!(self.phase(), "Succeeded" | "Failed")
    }

    pub fn is_ready(&self) -> bool {
        let mut conditions = self.status.iter().flat_map(|status| status.conditions.iter().flatten());
        conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True")
    }

    /// Whether this is a mirror pod, which a kubelet creates for a static pod.
    pub fn is_mirror(&self) -> bool {
        self.annotation("kubernetes.io/config.mirror").is_some()
    }

    /// Whether the pod belongs to a DaemonSet, so that each node has its own files in the pod's host paths.
    pub fn is_daemon(&self) -> bool {
        self.is_controlled_by("DaemonSet")
    }
}

impl Claim {
    /// The claim's `spec.volumeName`. Empty unless the claim is bound, or waits for a certain volume.
    pub fn volume_name(&self) -> &str {
        self.spec.as_ref().and_then(|spec| spec.volume_name.as_deref()).unwrap_or_default()
    }

    /// Sets the claim's `spec.volumeName`. An empty name clears the field, so that the claim takes any volume.
    pub fn set_volume_name(&mut self, name: &str) {
        let name = (!name.is_empty()).then(|| name.to_owned());
        self.edit(|claim| claim.spec.get_or_insert_default().volume_name = name);
    }

    /// The name of the claim's StorageClass. Empty if it has none.
    pub fn class(&self) -> &str {
        self.spec.as_ref().and_then(|spec| spec.storage_class_name.as_deref()).unwrap_or_default()
    }

    pub fn access_modes(&self) -> &[String] {
        self.spec.as_ref().and_then(|spec| spec.access_modes.as_deref()).unwrap_or_default()
    }

    pub fn phase(&self) -> &str {
        self.status.as_ref().and_then(|status| status.phase.as_deref()).unwrap_or_default()
    }
}

impl PersistentVolume {
    pub fn spec(&self) -> &v1::PersistentVolumeSpec {
        static EMPTY: LazyLock<v1::PersistentVolumeSpec> = LazyLock::new(Default::default);
        self.spec.as_ref().unwrap_or(&EMPTY)
    }

    /// The namespace and name of the volume's claim. Both are empty if the volume has no `claimRef`.
    pub fn claim(&self) -> (&str, &str) {
        let Some(claim) = &self.spec().claim_ref else { return ("", "") };
        (claim.namespace.as_deref().unwrap_or_default(), claim.name.as_deref().unwrap_or_default())
    }

    /// The UID in the volume's `claimRef`. Empty unless the volume has been bound.
    pub fn claim_uid(&self) -> &str {
        self.spec().claim_ref.as_ref().and_then(|claim| claim.uid.as_deref()).unwrap_or_default()
    }

    /// Reserves the volume for a claim, through a `claimRef` without a UID. The volume then binds the next claim of
    /// that name, and never counts as released.
    pub fn reserve_for(&mut self, (namespace, name): (&str, &str)) {
        let claim = ObjectReference {
            api_version: Some("v1".into()),
            kind: Some("PersistentVolumeClaim".into()),
            namespace: Some(namespace.into()),
            name: Some(name.into()),
            ..ObjectReference::default()
        };
        self.edit(|volume| volume.spec.get_or_insert_default().claim_ref = Some(claim));
    }

    pub fn reclaim_policy(&self) -> &str {
        self.spec().persistent_volume_reclaim_policy.as_deref().unwrap_or_default()
    }

    pub fn access_modes(&self) -> &[String] {
        self.spec().access_modes.as_deref().unwrap_or_default()
    }

    pub fn phase(&self) -> &str {
        self.status.as_ref().and_then(|status| status.phase.as_deref()).unwrap_or_default()
    }

    /// The node that has the volume's directory. `None` unless this is a `local-path` volume.
    pub fn local_path_node(&self) -> Option<&str> {
        let is_local_path = self.annotation(PROVISIONED_BY) == Some(LOCAL_PATH);
        self.annotation(VOLUME_NODE).filter(|node| is_local_path && !node.is_empty())
    }

    /// The path of a `local` or `hostPath` volume on its node. Empty for other volumes.
    pub fn path(&self) -> &str {
        let spec = self.spec();
        let host_path = spec.host_path.as_ref().map(|source| source.path.as_str());
        spec.local.as_ref().map(|source| source.path.as_str()).or(host_path).unwrap_or_default()
    }

    pub fn set_path(&mut self, path: &str) {
        self.edit(|volume| {
            let spec = volume.spec.get_or_insert_default();
            match &mut spec.local {
                Some(source) => source.path = path.to_owned(),
                None => spec.host_path.get_or_insert_default().path = path.to_owned(),
            }
        });
    }

    /// The last component of the volume's path, which is the name of its directory.
    pub fn directory(&self) -> &str {
        self.path().rsplit('/').next().unwrap_or_default()
    }
}

impl Node {
    pub fn is_ready(&self) -> bool {
        let mut conditions = self.status.iter().flat_map(|status| status.conditions.iter().flatten());
        conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True")
    }

    pub fn is_cordoned(&self) -> bool {
        self.spec.as_ref().is_some_and(|spec| spec.unschedulable == Some(true))
    }

    pub fn taints(&self) -> &[v1::Taint] {
        self.spec.as_ref().and_then(|spec| spec.taints.as_deref()).unwrap_or_default()
    }

    pub fn internal_addresses(&self) -> impl Iterator<Item = &str> {
        let addresses = self.status.iter().flat_map(|status| status.addresses.iter().flatten());
        addresses.filter(|address| address.type_ == "InternalIP").map(|address| address.address.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_fields_of_a_later_kubernetes_outlast_an_edit_and_being_stored() {
        let volume = |path: &str, claim: Value| json!({"novel": 1, "spec": {"novel": [2], "local": {"path": path, "novel": 3}, "claimRef": claim}});
        let mut whole = PersistentVolume::new(volume("/old", json!({"name": "db", "uid": "1"}))).unwrap();

        whole.set_path("/new");
        whole.reserve_for(("shop", "db"));
        let stored: PersistentVolume = apimachinery::object::typed(&json!(whole)).unwrap();

        let claim =
            json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "namespace": "shop", "name": "db"});
        assert_eq!((stored.json(), stored.path()), (&volume("/new", claim), "/new"));
    }

    #[test]
    fn an_object_that_does_not_fit_its_kind_is_an_error_but_another_kind_is_left_out() {
        let object = |kind: &str| json!({"apiVersion": "v1", "kind": kind, "spec": {"containers": 1}});

        assert!(Pod::among(&[object("Service")]).unwrap().is_empty());
        assert!(Pod::among(&[object("Pod")]).is_err());
    }
}
