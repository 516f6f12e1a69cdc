//! Writes of one object. A size is the number of items in its longest list or map.

use anyhow::{Context, Result};
use serde_json::{Value, json};

use super::client::{APPLY, Client, STRATEGIC_PATCH};
use super::objects::{self, many, map, named};
use super::sizes;
use super::stopwatch::Stopwatch;
use crate::load::connection::MERGE_PATCH;

const JSON_PATCH: &str = "application/json-patch+json";

/// A kind of object that can be long.
struct Long {
    name: &'static str,
    resource: &'static str,
    small: usize,
    object: fn(usize) -> Value,
}

const LONG: [Long; 9] = [
    Long { name: "a set", resource: "networks", small: 1000, object: with_set },
    Long { name: "a keyed list with a rule", resource: "networks", small: 500, object: with_keyed_list },
    Long { name: "a custom map", resource: "networks", small: 500, object: with_map },
    Long { name: "a Deployment's variables", resource: "deployments", small: 100, object: deployment },
    Long { name: "a ConfigMap's keys", resource: "configmaps", small: 500, object: config_map },
    Long { name: "a Service's ports", resource: "services", small: 10, object: service },
    Long { name: "an EndpointSlice", resource: "endpointslices", small: 100, object: endpoint_slice },
    Long { name: "a Role's rules", resource: "roles", small: 100, object: role },
    Long { name: "an Ingress' paths", resource: "ingresses", small: 100, object: ingress },
];

fn with_set(size: usize) -> Value {
    objects::network(json!({"ranges": many(size, |i| format!("10.{}.{}.0/24", i / 250, i % 250).into())}))
}

fn with_keyed_list(size: usize) -> Value {
    objects::network(json!({"hosts": many(size, objects::host)}))
}

fn with_map(size: usize) -> Value {
    objects::network(json!({"options": map(size, "on".into())}))
}

fn of_kind(api_version: &str, kind: &str, mut object: Value) -> Value {
    object["apiVersion"] = api_version.into();
    object["kind"] = kind.into();
    object
}

fn deployment(size: usize) -> Value {
    let mut deployment = objects::pending_deployment(size, 0);
    deployment["spec"]["paused"] = true.into();
    deployment["spec"]["template"]["spec"]["containers"][0]["env"] =
        many(size, |i| json!({"name": format!("SETTING_{i}"), "value": "on"}));
    of_kind("apps/v1", "Deployment", deployment)
}

fn config_map(size: usize) -> Value {
    of_kind("v1", "ConfigMap", json!({"data": map(size, "some text of a file\n".into())}))
}

fn service(size: usize) -> Value {
    let ports = many(size, |i| json!({"name": format!("port-{i}"), "port": 1000 + i, "protocol": "TCP"}));
    of_kind("v1", "Service", json!({"spec": {"ports": ports}}))
}

fn endpoint_slice(size: usize) -> Value {
    let endpoint = |i| json!({"addresses": [format!("10.1.{}.{}", i / 250, i % 250 + 1)], "conditions": {"ready": true}});
    of_kind(
        "discovery.k8s.io/v1",
        "EndpointSlice",
        json!({"addressType": "IPv4", "endpoints": many(size, endpoint)}),
    )
}

fn role(size: usize) -> Value {
    let rule = |i| json!({"apiGroups": [format!("g{i}.test")], "resources": ["a", "b"], "verbs": ["get", "list", "watch"]});
    of_kind("rbac.authorization.k8s.io/v1", "Role", json!({"rules": many(size, rule)}))
}

fn ingress(size: usize) -> Value {
    let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
    let paths =
        many(size, |i| json!({"path": format!("/page/{i}"), "pathType": "Prefix", "backend": backend}));
    let spec =
        json!({"ingressClassName": "other", "rules": [{"host": "shop.test", "http": {"paths": paths}}]});
    of_kind("networking.k8s.io/v1", "Ingress", json!({"spec": spec}))
}

pub async fn run(client: &Client, stopwatch: &Stopwatch) -> Result<()> {
    objects::define_networks(client).await?;
    let namespace = &client.namespace("writes").await?;

    for (number, long) in LONG.iter().enumerate() {
        for size in sizes(long.small) {
            let object = named(format!("long-{number}-{size}"), (long.object)(size));
            let root = if object["apiVersion"] == "v1" { "api" } else { "apis" };
            let collection =
                format!("/{root}/{}/{namespace}/{}", text(&object["apiVersion"])?, long.resource);
            every_write(client, stopwatch, long.name, size, &collection, &object).await?;
        }
    }

    for size in sizes(100) {
        reordering(client, stopwatch, namespace, size).await?;
    }
    Ok(())
}

fn text(value: &Value) -> Result<&str> {
    value.as_str().context("the object lacks a name or a version")
}

async fn every_write(
    client: &Client,
    stopwatch: &Stopwatch,
    what: &str,
    size: usize,
    collection: &str,
    object: &Value,
) -> Result<()> {
    let path = &format!("{collection}/{}", text(&object["metadata"]["name"])?);
    let applied = &format!("{path}?fieldManager=helm&fieldValidation=Strict");
    let label = |name: &str| format!("{name}: {what}");
    let annotated = |mut object: Value, key: &str, turn: usize| {
        object["metadata"]["annotations"][key] = turn.to_string().into();
        object
    };

    let create_and_delete = async |_| {
        client
            .create(&format!("{collection}?fieldManager=kubectl-create&fieldValidation=Strict"), object)
            .await?;
        client.delete(path).await
    };
    stopwatch.each(&label("create and delete"), size, create_and_delete).await?;

    stopwatch
        .each(&label("apply unchanged"), size, async |_| client.patch(applied, APPLY, object).await)
        .await?;
    let apply = async |turn| client.patch(applied, APPLY, &annotated(object.clone(), "applied", turn)).await;
    stopwatch.each(&label("apply"), size, apply).await?;

    let annotate = async |turn| client.patch(path, MERGE_PATCH, &annotated(json!({}), "merged", turn)).await;
    stopwatch.each(&label("kubectl annotate"), size, annotate).await?;
    let operation = |turn: usize| json!([{"op": "add", "path": "/metadata/annotations/patched", "value": turn.to_string()}]);
    stopwatch
        .each(&label("JSON patch"), size, async |turn| client.patch(path, JSON_PATCH, &operation(turn)).await)
        .await?;

    let get_and_update = async |turn| {
        let mut live = client.object(path).await?.context("the object is gone")?;
        // A controller may write the status meanwhile.
        if live["kind"] == "Deployment" {
            live["metadata"]["resourceVersion"].take();
        }
        client.replace(path, &annotated(live, "updated", turn)).await
    };
    stopwatch.each(&label("get and update"), size, get_and_update).await?;
    client.delete(path).await
}

/// `kubectl apply` names the order of the whole list in which it changes one item.
async fn reordering(client: &Client, stopwatch: &Stopwatch, namespace: &str, size: usize) -> Result<()> {
    let collection = format!("/apis/apps/v1/{namespace}/deployments");
    client.create(&collection, &named(format!("patched-{size}"), deployment(size))).await?;

    let order = many(size, |i| json!({"name": format!("SETTING_{i}")}));
    let apply = async |turn: usize| {
        let container = json!({"name": "app", "$setElementOrder/env": order,
            "env": [{"name": "SETTING_7", "value": turn.to_string()}]});
        let patch = json!({"spec": {"template": {"spec": {"containers": [container]}}}});
        client.patch(&format!("{collection}/patched-{size}"), STRATEGIC_PATCH, &patch).await
    };
    stopwatch.each("kubectl apply: a Deployment's variables", size, apply).await
}
