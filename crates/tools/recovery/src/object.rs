//! Reads and edits the fields that all objects have, in JSON.

use std::fmt;

use api::value::Read;
use jiff::Timestamp;
use serde_json::Value;

pub const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";
pub const HELM_NAMESPACE: &str = "meta.helm.sh/release-namespace";
pub const CLAIM: (&str, &str) = ("", "PersistentVolumeClaim");
pub const CONFIG_MAP: (&str, &str) = ("", "ConfigMap");
pub const DEFINITION: (&str, &str) = ("apiextensions.k8s.io", "CustomResourceDefinition");
pub const HELM_CHART: (&str, &str) = ("helm.cattle.io", "HelmChart");
pub const JOB: (&str, &str) = ("batch", "Job");
pub const NAMESPACE: (&str, &str) = ("", "Namespace");
pub const POD: (&str, &str) = ("", "Pod");
pub const SECRET: (&str, &str) = ("", "Secret");
pub const SERVICE: (&str, &str) = ("", "Service");
pub const STATEFUL_SET: (&str, &str) = ("apps", "StatefulSet");
pub const VOLUME: (&str, &str) = ("", "PersistentVolume");

/// The identity of an object, independent of its API version and UID. It is displayed as `configmap/settings`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Id {
    pub group: String,
    pub kind: String,
    pub namespace: String,
    pub name: String,
}

impl Id {
    pub fn new((group, kind): (&str, &str), namespace: &str, name: &str) -> Id {
        Id { group: group.into(), kind: kind.into(), namespace: namespace.into(), name: name.into() }
    }

    pub fn of(object: &Value) -> Id {
        Id::new(kind(object), namespace(object), name(object))
    }
}

impl fmt::Display for Id {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.kind.to_lowercase(), self.name)
    }
}

/// Makes a stub of an object in the core API group, with just enough fields to fetch the real object.
pub fn core(kind: &str, namespace: &str, name: &str) -> Value {
    serde_json::json!({"apiVersion": "v1", "kind": kind, "metadata": {"namespace": namespace, "name": name}})
}

/// The group and kind of an object or an owner reference.
pub fn kind(object: &Value) -> (&str, &str) {
    let group = object.text("apiVersion").split_once('/').map_or("", |(group, _)| group);
    (group, object.text("kind"))
}

pub fn name(object: &Value) -> &str {
    object.text("metadata.name")
}

pub fn namespace(object: &Value) -> &str {
    object.text("metadata.namespace")
}

pub fn uid(object: &Value) -> &str {
    object.text("metadata.uid")
}

pub fn created(object: &Value) -> Timestamp {
    object.text("metadata.creationTimestamp").parse().unwrap_or(Timestamp::MIN)
}

pub fn annotation<'a>(object: &'a Value, key: &str) -> Option<&'a str> {
    object["metadata"]["annotations"][key].as_str()
}

pub fn owners(object: &Value) -> &[Value] {
    object.list("metadata.ownerReferences")
}

pub fn controller(object: &Value) -> Option<&Value> {
    owners(object).iter().find(|owner| owner["controller"] == true)
}

pub fn is_terminating(object: &Value) -> bool {
    !object["metadata"]["deletionTimestamp"].is_null()
}

/// Whether the object is a custom resource, that is, not of a built-in kind.
pub fn is_custom(object: &Value) -> bool {
    let (group, kind) = kind(object);
    let version = object.text("apiVersion").rsplit('/').next().unwrap_or_default();
    apimachinery::resources::find_kind(group, version, kind).is_none()
}

pub fn has_manager(object: &Value, manager: &str) -> bool {
    object.list("metadata.managedFields").iter().any(|entry| entry["manager"] == manager)
}

/// Whether somebody has written the object's status through the subresource.
pub fn has_reported_status(object: &Value) -> bool {
    object.list("metadata.managedFields").iter().any(|entry| entry["subresource"] == "status")
}

/// Removes `fields` from the map at the JSON pointer `parent`.
pub fn remove(object: &mut Value, parent: &str, fields: &[&str]) {
    if let Some(Value::Object(members)) = object.pointer_mut(parent) {
        members.retain(|name, _| !fields.contains(&name.as_str()));
    }
}

/// Makes `fields` of the map at the JSON pointer `parent` the same in `to` as in `from`, also by removing them.
pub fn copy(from: &Value, to: &mut Value, parent: &str, fields: &[&str]) {
    remove(to, parent, fields);
    for field in fields {
        if let Some(value) = from.pointer(parent).and_then(|members| members.get(field)) {
            let members = parent.split('/').skip(1).fold(&mut *to, |value, name| &mut value[name]);
            members[field] = value.clone();
        }
    }
}
