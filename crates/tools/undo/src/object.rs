//! Reads and edits the fields that all objects have, in JSON.

use std::fmt;

use api::value::Read;
use jiff::Timestamp;
use serde_json::Value;

pub(crate) const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";
pub(crate) const HELM_NAMESPACE: &str = "meta.helm.sh/release-namespace";
pub(crate) const CLAIM: (&str, &str) = ("", "PersistentVolumeClaim");
pub(crate) const CONFIG_MAP: (&str, &str) = ("", "ConfigMap");
pub(crate) const DEFINITION: (&str, &str) = ("apiextensions.k8s.io", "CustomResourceDefinition");
pub(crate) const HELM_CHART: (&str, &str) = ("helm.cattle.io", "HelmChart");
pub(crate) const JOB: (&str, &str) = ("batch", "Job");
pub(crate) const NAMESPACE: (&str, &str) = ("", "Namespace");
pub(crate) const POD: (&str, &str) = ("", "Pod");
pub(crate) const SECRET: (&str, &str) = ("", "Secret");
pub(crate) const SERVICE: (&str, &str) = ("", "Service");
pub(crate) const STATEFUL_SET: (&str, &str) = ("apps", "StatefulSet");
pub(crate) const VOLUME: (&str, &str) = ("", "PersistentVolume");

/// Names an object, whatever its version and UID. It is displayed as `configmap/settings`.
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

/// Enough of an object of the core group to get it.
pub(crate) fn core(kind: &str, namespace: &str, name: &str) -> Value {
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

pub(crate) fn created(object: &Value) -> Timestamp {
    object.text("metadata.creationTimestamp").parse().unwrap_or(Timestamp::MIN)
}

pub(crate) fn annotation<'a>(object: &'a Value, key: &str) -> Option<&'a str> {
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

pub fn is_custom(object: &Value) -> bool {
    let (group, kind) = kind(object);
    let version = object.text("apiVersion").rsplit('/').next().unwrap_or_default();
    apimachinery::resources::find_kind(group, version, kind).is_none()
}

pub(crate) fn has_manager(object: &Value, manager: &str) -> bool {
    object.list("metadata.managedFields").iter().any(|entry| entry["manager"] == manager)
}

/// Whether somebody has written the object's status through the subresource.
pub(crate) fn has_reported_status(object: &Value) -> bool {
    object.list("metadata.managedFields").iter().any(|entry| entry["subresource"] == "status")
}

/// Removes `fields` from the map at the JSON pointer `parent`.
pub fn remove(object: &mut Value, parent: &str, fields: &[&str]) {
    if let Some(Value::Object(members)) = object.pointer_mut(parent) {
        members.retain(|name, _| !fields.contains(&name.as_str()));
    }
}

/// Makes `fields` of the map at the JSON pointer `parent` the same in `to` as in `from`, also by removing them.
pub(crate) fn copy(from: &Value, to: &mut Value, parent: &str, fields: &[&str]) {
    remove(to, parent, fields);
    for field in fields {
        if let Some(value) = from.pointer(parent).and_then(|members| members.get(field)) {
            let members = parent.split('/').skip(1).fold(&mut *to, |value, name| &mut value[name]);
            members[field] = value.clone();
        }
    }
}

#[cfg(test)]
pub(crate) mod testing {
    use serde_json::json;

    use super::*;

    /// An object from `APIVERSION KIND NAME`, in the namespace `shop` if its kind has one. Its UID is its name.
    pub fn object(head: &str, mut fields: Value) -> Value {
        let words: Vec<&str> = head.split(' ').collect();
        fields["apiVersion"] = words[0].into();
        fields["kind"] = words[1].into();
        fields["metadata"]["name"] = words[2].into();
        fields["metadata"]["uid"] = words[2].into();
        if !matches!(kind(&fields), NAMESPACE | VOLUME) {
            fields["metadata"]["namespace"] = "shop".into();
        }
        fields
    }

    pub fn typed<T: serde::de::DeserializeOwned>(object: Value) -> T {
        client::view(&object).unwrap()
    }

    pub fn owned_by(mut object: Value, owner: &Value) -> Value {
        object["metadata"]["ownerReferences"] = json!([{"apiVersion": owner["apiVersion"], "kind": owner["kind"],
            "name": name(owner), "uid": uid(owner), "controller": true}]);
        object
    }
}
