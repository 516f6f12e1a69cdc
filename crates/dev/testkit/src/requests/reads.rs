//! Lists, watches and gets. A size is the number of objects, unless the work's name has another unit.

use anyhow::Result;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde_json::{Value, json};

use super::client::{Client, STRATEGIC_PATCH, TABLE};
use super::objects::{self, many, named};
use super::sizes;
use super::stopwatch::Stopwatch;
use crate::load::connection::{JSON, MERGE_PATCH, PROTOBUF};
use crate::workload::nodes::status;

const METADATA_LIST: &str =
    "application/vnd.kubernetes.protobuf;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1";
const METADATA_LIST_IN_JSON: &str = "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1";
const METADATA: &str = "application/vnd.kubernetes.protobuf;as=PartialObjectMetadata;g=meta.k8s.io;v=v1";

pub async fn run(client: &Client, stopwatch: &Stopwatch) -> Result<()> {
    objects::define_networks(client).await?;

    for size in sizes(100) {
        let namespace = client.namespace(&format!("reads-{size}")).await?;
        pods(client, stopwatch, &namespace, size).await?;
        deployments_and_events(client, stopwatch, &namespace, size).await?;
        custom_resources(client, stopwatch, &namespace, 5 * size).await?;
        releases(client, stopwatch, &namespace, size / 10 * 5).await?;
    }
    Ok(())
}

/// Times the ways in which a collection is read. `whole` is the encoding that a controller asks for.
async fn collection(
    client: &Client,
    stopwatch: &Stopwatch,
    what: &str,
    path: &str,
    size: usize,
    whole: &'static str,
) -> Result<()> {
    for (name, accept) in [("kubectl get", TABLE), ("kubectl get -o json", JSON)] {
        stopwatch.each(&format!("{name}: {what}"), size, async |_| client.pages(path, accept).await).await?;
    }

    let cached = &format!("{path}?limit=500&resourceVersion=0");
    for (name, accept) in
        [("list", whole), ("list metadata", METADATA_LIST), ("list metadata in JSON", METADATA_LIST_IN_JSON)]
    {
        stopwatch.each(&format!("{name}: {what}"), size, async |_| client.get(cached, accept).await).await?;
    }

    for (name, accept) in [("start an informer", whole), ("start an informer of metadata", METADATA)] {
        stopwatch.each(&format!("{name}: {what}"), size, async |_| client.stream(path, accept).await).await?;
    }
    Ok(())
}

async fn pods(client: &Client, stopwatch: &Stopwatch, namespace: &str, size: usize) -> Result<()> {
    let path = &format!("/api/v1/{namespace}/pods");
    let pod = |number| named(format!("pod-{number}"), objects::pod(number));
    client.create_all(path, (0..size).map(pod)).await?;
    for number in 0..size {
        let running =
            status(&pod(number), "Running", json!({"running": {"startedAt": "2026-01-01T00:00:00Z"}}), true);
        client
            .patch(&format!("{path}/pod-{number}/status"), STRATEGIC_PATCH, &json!({"status": running}))
            .await?;
    }

    collection(client, stopwatch, "pods", path, size, PROTOBUF).await?;
    for (name, rest) in [
        ("kubectl get -l: pods", "?labelSelector=app%3Dapp-7"),
        ("kubectl get --field-selector: pods", "?fieldSelector=status.phase%3DFailed"),
        ("kubectl get --sort-by: pods", "?includeObject=Object"),
        ("kubectl get: one of the pods", "/pod-7"),
    ] {
        stopwatch.each(name, size, async |_| client.pages(&format!("{path}{rest}"), TABLE).await).await?;
    }
    Ok(())
}

async fn deployments_and_events(
    client: &Client,
    stopwatch: &Stopwatch,
    namespace: &str,
    size: usize,
) -> Result<()> {
    let deployments = &format!("/apis/apps/v1/{namespace}/deployments");
    client
        .create_all(deployments, (0..size / 2).map(|number| objects::pending_deployment(number, 0)))
        .await?;
    stopwatch
        .each("kubectl get: Deployments", size / 2, async |_| client.pages(deployments, TABLE).await)
        .await?;

    let events = &format!("/api/v1/{namespace}/events");
    let event = |number| {
        let pod = json!({"kind": "Pod", "namespace": namespace.rsplit('/').next(), "name": format!("pod-{number}")});
        let event = json!({"involvedObject": pod, "reason": "Pulled", "type": "Normal", "count": 1,
            "message": "The container image is already present", "lastTimestamp": "2026-01-01T00:00:00Z"});
        named(format!("event-{number}"), event)
    };
    client.create_all(events, (0..size).map(event)).await?;

    let of_one = format!("{events}?fieldSelector=involvedObject.name%3Dpod-7");
    let converted = format!("/apis/events.k8s.io/v1/{namespace}/events");
    for (name, path, accept) in [
        ("kubectl get: events", events, TABLE),
        ("kubectl describe: one pod's events", &of_one, JSON),
        ("kubectl get -o json: events.k8s.io", &converted, JSON),
    ] {
        stopwatch.each(name, size, async |_| client.pages(path, accept).await).await?;
    }
    Ok(())
}

async fn custom_resources(
    client: &Client,
    stopwatch: &Stopwatch,
    namespace: &str,
    size: usize,
) -> Result<()> {
    let path = &format!("/apis/example.test/v1/{namespace}/networks");
    let network = |number| {
        named(format!("network-{number}"), objects::network(json!({"hosts": many(5, objects::host)})))
    };
    client.create_all(path, (0..size).map(network)).await?;
    let ready =
        json!({"status": {"conditions": [{"type": "Ready", "status": "True", "reason": "Reconciled"}]}});
    for number in (0..size).step_by(10) {
        client.patch(&format!("{path}/network-{number}/status"), MERGE_PATCH, &ready).await?;
    }

    collection(client, stopwatch, "custom resources", path, size, JSON).await?;
    let older = &path.replace("/v1/", "/v1beta1/");
    for (name, accept) in [("kubectl get", TABLE), ("kubectl get -o json", JSON)] {
        let name = format!("{name}: custom resources in another version");
        stopwatch.each(&name, size, async |_| client.pages(older, accept).await).await?;
    }
    Ok(())
}

/// Helm keeps each release in a Secret: compressed, and so with Base64 twice.
async fn releases(client: &Client, stopwatch: &Stopwatch, namespace: &str, kilobytes: usize) -> Result<()> {
    let path = &format!("/api/v1/{namespace}/secrets");
    let release = |number| -> Value {
        let compressed: Vec<u8> = (0..kilobytes * 1000).map(|_| rand::random()).collect();
        json!({"metadata": {"name": format!("release-{number}"), "labels": {"owner": "helm"}},
            "type": "helm.sh/release.v1", "data": {"release": BASE64_STANDARD.encode(BASE64_STANDARD.encode(compressed))}})
    };
    client.create_all(path, (0..16).map(release)).await?;

    for (name, rest, accept) in [
        ("kubectl get: 16 Secrets, KB", "?limit=500", TABLE),
        ("list metadata: 16 Secrets, KB", "?resourceVersion=0", METADATA_LIST),
        ("helm list: 16 Secrets, KB", "?labelSelector=owner%3Dhelm", PROTOBUF),
        ("kubectl get -o json: a Secret, KB", "/release-7", JSON),
    ] {
        stopwatch.each(name, kilobytes, async |_| client.get(&format!("{path}{rest}"), accept).await).await?;
    }
    Ok(())
}
