//! The objects that several parts use.

use anyhow::Result;
use serde_json::{Value, json};

use super::client::Client;
use crate::workload::objects::deployment;

pub const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";

pub fn many(count: usize, item: impl Fn(usize) -> Value) -> Value {
    (0..count).map(item).collect()
}

/// A map with so many members of this value.
pub fn map(count: usize, value: Value) -> Value {
    (0..count).map(|number| (format!("key-{number}"), value.clone())).collect()
}

/// The template of an application's pods, which no scheduler takes.
pub fn pod(number: usize) -> Value {
    let mut template = deployment(number as u16, 1)["spec"]["template"].take();
    template["spec"]["schedulerName"] = "none".into();
    template
}

/// A Deployment whose pods stay pending.
pub fn pending_deployment(number: usize, replicas: usize) -> Value {
    let mut deployment = deployment(number as u16, replicas as u16);
    deployment["spec"]["template"] = pod(number);
    deployment
}

/// The CRD of the kind `Network` in `group`, in two versions, with defaults, rules, columns and `further` settings.
pub fn definition(group: &str, further: usize) -> Value {
    let text = json!({"type": "string", "maxLength": 64});
    let host = json!({"type": "object", "required": ["name"],
        "properties": {"name": text, "port": {"type": "integer", "default": 80}},
        "x-kubernetes-validations": [{"rule": "self.port >= oldSelf.port"}]});
    let setting = json!({"type": "object", "description": "One of many settings. ".repeat(10),
        "properties": {"enabled": {"type": "boolean"}, "value": text}});

    let mut properties = map(further, setting);
    properties["class"] = json!({"type": "string", "default": "standard"});
    properties["options"] = json!({"type": "object", "additionalProperties": text});
    properties["ranges"] = json!({"type": "array", "x-kubernetes-list-type": "set", "items": text});
    properties["hosts"] = json!({"type": "array", "maxItems": 10_000, "items": host,
        "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["name"]});

    let schema = json!({"type": "object", "properties": {"spec": {"type": "object", "properties": properties},
        "status": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}}});
    let columns = json!([
        {"name": "Class", "type": "string", "jsonPath": ".spec.class"},
        {"name": "Ready", "type": "string", "jsonPath": ".status.conditions[?(@.type==\"Ready\")].status"},
        {"name": "Age", "type": "date", "jsonPath": ".metadata.creationTimestamp"},
    ]);
    let version = |name: &str| {
        json!({"name": name, "served": true, "storage": name == "v1", "schema": {"openAPIV3Schema": schema},
            "subresources": {"status": {}}, "additionalPrinterColumns": columns})
    };
    json!({"metadata": {"name": format!("networks.{group}")}, "spec": {"group": group, "scope": "Namespaced",
        "names": {"plural": "networks", "kind": "Network"}, "versions": [version("v1"), version("v1beta1")]}})
}

pub fn network(spec: Value) -> Value {
    json!({"apiVersion": "example.test/v1", "kind": "Network", "metadata": {}, "spec": spec})
}

pub fn host(number: usize) -> Value {
    json!({"name": format!("host-{number}"), "port": 8080})
}

/// Has the server serve [`network`].
pub async fn define_networks(client: &Client) -> Result<()> {
    client.create(DEFINITIONS, &definition("example.test", 0)).await?;
    client.until("/apis/example.test/v1/networks", |list| list.is_some()).await
}

pub fn named(name: impl std::fmt::Display, mut object: Value) -> Value {
    object["metadata"]["name"] = name.to_string().into();
    object
}
