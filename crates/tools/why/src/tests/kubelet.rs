//! Stands in for the kubelets: gives each pod the status and events, in the real one's words, that its image stands for.

use std::collections::HashMap;

use client::{Client, Delta};
use http::Method;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use serde_json::{Value, json};

use super::cluster::send;
use crate::json::{Json, Read};

pub async fn run(client: Client) {
    let (sender, mut pods) = tokio::sync::mpsc::unbounded_channel();
    let informer = client.informer::<Pod>();
    informer.subscribe(move |delta| {
        if !matches!(delta, Delta::Deleted(_)) {
            let _ = sender.send(delta.object().decode::<Value>().unwrap());
        }
    });
    let (client, mut seen) = (client.kube(), HashMap::new());
    while let Some(pod) = pods.recv().await {
        let state = (pod["spec"].clone(), pod.is_deleting());
        let is_new =
            pod.has("spec.nodeName") && seen.insert(pod.uid().to_owned(), state.clone()) != Some(state);
        if is_new {
            // The pod may be gone already.
            let _ = report(&client, &pod, seen.len()).await;
        }
    }
}

async fn report(client: &kube::Client, pod: &Value, number: usize) -> kube::Result<Value> {
    let (namespace, name, spec) = (pod.namespace(), pod.name(), &pod["spec"]["containers"][0]);
    let base = format!("/api/v1/namespaces/{namespace}");
    let path = format!("{base}/pods/{name}");
    let node =
        send(client, Method::GET, &format!("/api/v1/nodes/{}", pod.text("spec.nodeName")), &Value::Null)
            .await?;
    if node.condition("Ready", "Unknown").is_some() {
        return Ok(Value::Null);
    }
    if pod.is_deleting() {
        let options = json!({"gracePeriodSeconds": 0, "preconditions": {"uid": pod.uid()}});
        return send(client, Method::DELETE, &path, &options).await;
    }
    let (image, now) = (spec.text("image"), Timestamp::now().strftime("%FT%TZ").to_string());
    let waiting =
        |reason: &str, message: &str| json!({"state": {"waiting": {"reason": reason, "message": message}}});
    let pull = |error: &str| {
        let error = format!(
            "failed to pull and unpack image \"{image}\": failed to resolve reference \"{image}\": {error}"
        );
        waiting("ImagePullBackOff", &format!("Back-off pulling image \"{image}\": ErrImagePull: {error}"))
    };
    let end = |code: i64, reason: &str, message: &str| json!({"terminated": {"exitCode": code, "reason": reason, "message": message, "startedAt": now, "finishedAt": now}});
    let crash = |end: Value| match pod["spec"]["restartPolicy"] == "Never" {
        true => json!({"state": end}),
        false => {
            json!({"restartCount": 3, "lastState": end, "state": {"waiting": {"reason": "CrashLoopBackOff"}}})
        }
    };
    let running =
        |ready: bool| json!({"ready": ready, "started": true, "state": {"running": {"startedAt": now}}});
    let get = async |plural: &str, name: &str| {
        send(client, Method::GET, &format!("{base}/{plural}/{name}"), &Value::Null).await
    };
    let mut events: Vec<(&str, String)> = vec![];
    let mut container = match image.rsplit('/').next().unwrap_or_default() {
        "typo:1" => pull(&format!("{image}: not found")),
        "loaded:1" => waiting(
            "ErrImagePull",
            &format!("Failed to get the loaded image \"{image}\": no running node has it"),
        ),
        "private:1" => {
            for secret in pod.list("spec.imagePullSecrets").iter().map(|secret| secret.text("name")) {
                let text = format!(
                    "Unable to retrieve some image pull secrets ({secret}); attempting to pull the image may not succeed."
                );
                events.push(("FailedToRetrieveImagePullSecret", text));
            }
            pull("pull access denied, repository does not exist or may require authorization")
        }
        "offline:1" => pull("failed to do request: dial tcp: lookup registry.test: no such host"),
        "self-signed:1" => pull(
            "failed to do request: tls: failed to verify certificate: x509: certificate signed by unknown authority",
        ),
        "Upper:1" => waiting("InvalidImageName", "invalid reference format"),
        "local:1" => waiting("ErrImageNeverPull", "is not present with pull policy of Never"),
        "root:1" => {
            waiting("CreateContainerConfigError", "container has runAsNonRoot and image will run as root")
        }
        "crash:1" => crash(end(1, "Error", "")),
        "exit-127:1" => crash(end(127, "Error", "")),
        "hungry:1" => crash(end(137, "OOMKilled", "")),
        "cut-off:1" => crash(end(255, "Unknown", "")),
        "worker:1" => {
            let mut run = end(0, "Completed", "");
            run["terminated"]["startedAt"] =
                (Timestamp::now() - jiff::SignedDuration::from_mins(1)).strftime("%FT%TZ").to_string().into();
            crash(run)
        }
        "brief:1" => crash(end(0, "Completed", "")),
        "empty:1" => {
            crash(end(128, "StartError", "exec: \"serve\": executable file not found in $PATH: unknown"))
        }
        "hung:1" => {
            events
                .push(("Unhealthy", "Liveness probe failed: HTTP probe failed with statuscode: 500".into()));
            events.push(("Killing", "Container main failed liveness probe, will be restarted".into()));
            crash(end(137, "Error", ""))
        }
        "between-runs:1" => {
            events.push(("Unhealthy", "Startup probe failed: who are you".into()));
            events.push(("Killing", "Container main failed startup probe, will be restarted".into()));
            json!({"lastState": end(0, "Completed", ""), "state": {"waiting": {"reason": "ContainerCreating"}}})
        }
        "huge:1" => {
            events.push(("Pulling", format!("Pulling image {image:?}")));
            waiting("ContainerCreating", "")
        }
        "unready:1" => {
            events
                .push(("Unhealthy", "Readiness probe failed: HTTP probe failed with statuscode: 404".into()));
            running(false)
        }
        _ => running(true),
    };
    let (key, mut has_sandbox) = (spec["env"][0].at("valueFrom.secretKeyRef"), true);
    if !key.is_null() {
        let (secret, key) = (key.text("name"), key.text("key"));
        let error = match get("secrets", secret).await {
            Err(_) => Some(format!("secret \"{secret}\" not found")),
            Ok(found) => found["data"][key]
                .is_null()
                .then(|| format!("couldn't find key {key} in Secret {namespace}/{secret}")),
        };
        container = error.map_or(container, |error| waiting("CreateContainerConfigError", &error));
    }
    for volume in pod.list("spec.volumes").iter().filter(|volume| volume.has("configMap")) {
        let map = volume.text("configMap.name");
        if get("configmaps", map).await.is_err() {
            let text = format!(
                "MountVolume.SetUp failed for volume {:?} : configmap {map:?} not found",
                volume.text("name")
            );
            events.push(("FailedMount", text));
            (container, has_sandbox) = (waiting("ContainerCreating", ""), false);
        }
    }
    if image == "attached-elsewhere:1" {
        let text = "Waiting for detach for volume \"data\" Volume is already used by pod(s) old";
        events.push(("FailedAttachVolume", text.into()));
    }
    if matches!(image, "unmounted:1" | "attached-elsewhere:1") {
        (container, has_sandbox) = (waiting("ContainerCreating", ""), false);
    }
    for (reason, message) in events {
        let about = json!({"kind": "Pod", "namespace": namespace, "name": name, "uid": pod.uid(), "fieldPath": "spec.containers{main}"});
        let event = json!({"metadata": {"generateName": "e"}, "involvedObject": about, "reason": reason, "message": message, "lastTimestamp": now});
        send(client, Method::POST, &format!("{base}/events"), &event).await?;
    }
    let is_ready = container.flag("ready");
    let restarts = container.int("restartCount");
    for (field, value) in [
        ("name", json!("main")),
        ("image", json!(image)),
        ("imageID", json!("")),
        ("ready", json!(is_ready)),
        ("restartCount", json!(restarts)),
    ] {
        container[field] = value;
    }
    let condition = |kind: &str, is: bool| json!({"type": kind, "status": if is { "True" } else { "False" }, "lastTransitionTime": now});
    let phase = match &container["state"] {
        state if state.has("terminated") => "Failed",
        state if state.has("running") || restarts > 0 => "Running",
        _ => "Pending",
    };
    let address = pod["status"]["podIP"]
        .as_str()
        .map_or(format!("10.244.{}.{}", number / 250, 2 + number % 250), str::to_owned);
    let status = json!({"phase": phase, "podIP": address, "podIPs": [{"ip": address}], "startTime": now, "containerStatuses": [container],
        "conditions": [condition("Ready", is_ready), condition("ContainersReady", is_ready), condition("PodReadyToStartContainers", has_sandbox)]});
    send(
        client,
        Method::PATCH,
        &format!("{path}/status"),
        &json!({"metadata": {"uid": pod.uid()}, "status": status}),
    )
    .await
}
