//! The objects of the map, as a stream of JSON lines. Each is cut down to what the page shows: `web/cluster.js` has the type.

use std::io;
use std::time::Duration;

use api::value::Read as _;
use apimachinery::object::Encoded;
use application::image_version::versioned_name;
use bytes::Bytes;
use client::{ApiError, JsonApi, RemoteSource, Resource, Selection, SourceEvent, WatchSource as _};
use futures::{Stream, StreamExt as _, stream};
use serde_json::{Value, json};

use crate::objects::{Unread, amount, get, key};

/// Kind, group and resource, all in version v1.
const KINDS: [(&str, &str, &str); 11] = [
    ("Ingress", "networking.k8s.io", "ingresses"),
    ("HTTPRoute", "gateway.networking.k8s.io", "httproutes"),
    ("Service", "", "services"),
    ("Deployment", "apps", "deployments"),
    ("StatefulSet", "apps", "statefulsets"),
    ("DaemonSet", "apps", "daemonsets"),
    ("ReplicaSet", "apps", "replicasets"),
    ("CronJob", "batch", "cronjobs"),
    ("Job", "batch", "jobs"),
    ("Pod", "", "pods"),
    ("Node", "", "nodes"),
];

/// How often the API server is asked whether it is there. `web/cluster.js` allows for a few missed beats.
const BEAT_EVERY: Duration = Duration::from_secs(3);

/// The first line names the kinds that follow, and those that the user may not list. The line `{}` is a heartbeat. The
/// stream ends when the API server fails to answer, because the watches would hide that and try again.
pub async fn watch(
    cluster: &kube::Client,
    namespace: Option<&str>,
) -> Result<impl Stream<Item = io::Result<Bytes>> + Send + use<>, ApiError> {
    let source = RemoteSource::new(cluster.clone());
    let (mut kinds, mut forbidden, mut streams) = (Vec::new(), Vec::new(), Vec::new());
    for (kind, group, plural) in KINDS {
        let (resource, namespace) =
            (Resource::new(group, "v1", plural), namespace.filter(|_| kind != "Node"));
        match get(cluster, resource.path(namespace) + "?limit=1").await? {
            Err(Unread::Forbidden) if is_served(cluster, group).await? => forbidden.push(kind),
            Err(_) => {}
            Ok(_) => {
                let selection = namespace.map_or_else(Selection::all, Selection::namespace);
                kinds.push(kind);
                streams.push(
                    source.list_watch(&resource, &selection).map(move |event| line(kind, event)).boxed(),
                );
            }
        }
    }
    let first = stream::iter([Some(json!({"kinds": kinds, "forbidden": forbidden}))]);
    let objects = first.chain(stream::select_all(streams)).filter_map(std::future::ready);
    let lines = stream::select(objects.map(Ok), heartbeats(JsonApi::new(cluster.clone())));
    let lines = lines.take_while(|line| std::future::ready(line.is_ok()));
    Ok(lines.map(|line| line.map(|line| Bytes::from(format!("{line}\n")))))
}

/// Whether the cluster has this API group. A request is refused for a lack of rights even if it does not.
async fn is_served(cluster: &kube::Client, group: &str) -> Result<bool, ApiError> {
    if group.is_empty() {
        return Ok(true);
    }
    Ok(!matches!(get(cluster, format!("/apis/{group}/v1")).await?, Err(Unread::NotServed)))
}

/// An empty object for each answer of the API server, and an error for each failure to reach it.
fn heartbeats(api: JsonApi) -> impl Stream<Item = io::Result<Value>> {
    stream::unfold(api, |api| async move {
        tokio::time::sleep(BEAT_EVERY).await;
        let beat = match api.get("/version").await {
            // A server that refuses, as under load, is there.
            Ok(_) | Err(ApiError::Refused { code: 403 | 429, .. }) => Ok(json!({})),
            Err(error) => Err(io::Error::other(error)),
        };
        Some((beat, api))
    })
}

fn line(kind: &str, event: SourceEvent) -> Option<Value> {
    Some(match event {
        SourceEvent::Replace { items, .. } => {
            json!({"kind": kind, "all": items.iter().filter_map(|object| item(kind, object)).collect::<Vec<_>>()})
        }
        SourceEvent::Applied(object) => json!({"put": item(kind, &object)?}),
        SourceEvent::Deleted(object) => json!({"gone": key(kind, object.namespace(), object.name())}),
        SourceEvent::Bookmark(_) => return None,
    })
}

fn has_condition(object: &Value, condition: &str) -> bool {
    object.list("status.conditions").iter().any(|c| c["type"] == condition && c["status"] == "True")
}

/// `state` is `ok`, `waiting` or `idle`. What is broken, `why` decides.
fn item(kind: &str, encoded: &Encoded) -> Option<Value> {
    let (object, _) = encoded.to_value_and_managed_fields().ok()?;
    let (namespace, spec, status) = (encoded.namespace(), &object["spec"], &object["status"]);
    let replicas = |ready: i64, wanted: i64| {
        let state = if ready < wanted {
            "waiting"
        } else if wanted == 0 {
            "idle"
        } else {
            "ok"
        };
        json!({"detail": format!("{ready}/{wanted} ready"), "state": state, "labels": spec.at("template.metadata.labels")})
    };
    let route = |hosts: Vec<&str>, backends: Vec<String>| json!({"detail": if hosts.is_empty() { "any host".to_owned() } else { hosts.join(", ") }, "backends": backends});
    let mut item = match kind {
        "Ingress" => {
            let paths = spec.list("rules").iter().flat_map(|rule| rule.list("http.paths"));
            let backends = paths.map(|path| &path["backend"]).chain([&spec["defaultBackend"]]);
            let services = backends.filter_map(|backend| backend.at("service.name").as_str());
            let hosts = spec.list("rules").iter().filter_map(|rule| rule["host"].as_str());
            route(hosts.collect(), services.map(|name| key("Service", namespace, name)).collect())
        }
        "HTTPRoute" => {
            let backends = spec.list("rules").iter().flat_map(|rule| rule.list("backendRefs"));
            let services = backends.filter(|backend| matches!(backend.text("kind"), "" | "Service"));
            let name =
                |to: &Value| key("Service", to["namespace"].as_str().unwrap_or(namespace), to.text("name"));
            route(
                spec.list("hostnames").iter().filter_map(Value::as_str).collect(),
                services.map(name).collect(),
            )
        }
        "Service" => {
            let ports: Vec<String> = spec.list("ports").iter().map(port).collect();
            let kind = if spec["clusterIP"] == "None" { "Headless" } else { spec.text("type") };
            let ports = if ports.is_empty() { String::new() } else { format!(" · {}", ports.join(", ")) };
            json!({"detail": format!("{kind}{ports}"), "selector": spec["selector"]})
        }
        "DaemonSet" => replicas(status.int("numberReady"), status.int("desiredNumberScheduled")),
        "CronJob" if spec["suspend"] == true => json!({"detail": "suspended", "state": "idle"}),
        "CronJob" => json!({"detail": spec["schedule"]}),
        "Job" if has_condition(&object, "Complete") => json!({"detail": "complete", "state": "idle"}),
        "Job" if has_condition(&object, "Failed") => json!({"detail": "failed", "state": "waiting"}),
        "Job" => json!({"detail": format!("{} active", status.int("active"))}),
        "Pod" => pod(&object),
        "Node" => {
            let is_ready = has_condition(&object, "Ready");
            let cordoned = if spec["unschedulable"] == true { ", cordoned" } else { "" };
            json!({
                "detail": format!("{}{cordoned}", if is_ready { "Ready" } else { "Not ready" }),
                "state": if is_ready && cordoned.is_empty() { "ok" } else { "waiting" },
                "limits": [amount(status.at("allocatable.cpu")), amount(status.at("allocatable.memory"))],
            })
        }
        _ => replicas(status.int("readyReplicas"), spec.int("replicas")),
    };
    let pod_specs = [spec, spec.at("template.spec"), spec.at("jobTemplate.spec.template.spec")];
    if let Some(pod_spec) = pod_specs.into_iter().find(|spec| spec.has("containers")) {
        item["images"] = images(pod_spec, status);
        item["claims"] = claims(pod_spec, encoded.name());
    }

    item["key"] = key(kind, namespace, encoded.name()).into();
    if let Some(owner) = encoded.attributes.controller() {
        item["owner"] = key(&owner.kind, namespace, &owner.name).into();
    }
    if encoded.attributes.deleting {
        (item["detail"], item["state"]) = ("Terminating".into(), "waiting".into());
        item["isDeleting"] = true.into();
    }
    Some(item)
}

/// A Compose service that declares no port has a placeholder, and forwards them all.
fn port(port: &Value) -> String {
    let is_placeholder = port["appProtocol"] == "isopod.io/all-ports" && port["name"] == "all";
    if is_placeholder { "all ports".to_owned() } else { port["port"].to_string() }
}

/// When and why the latest of these containers was restarted, unless that was for a reboot or after a clean exit.
fn last_crash<'a>(statuses: impl Iterator<Item = &'a Value>) -> Option<Value> {
    let ends = statuses.map(|status| status.at("lastState.terminated"));
    let crashes = ends.filter(|end| end.int("exitCode") != 0 && end["reason"] != "Unknown");
    let last = crashes.max_by_key(|end| end.text("finishedAt"))?;

    let how = match last.text("reason") {
        "OOMKilled" => "ran out of memory".to_owned(),
        _ => format!("exited with code {}", last.int("exitCode")),
    };
    Some(json!({"time": last["finishedAt"], "how": how}))
}

/// The run of a container whose log the node serves, or `None` before the first one.
fn latest_run(status: &Value) -> Option<Value> {
    let states = ["state.running", "state.terminated", "lastState.terminated"];
    let started = states.into_iter().find_map(|state| status.at(state)["startedAt"].as_str())?;
    Some(
        json!({"started": started, "restarts": status.int("restartCount"), "isRunning": status.has("state.running")}),
    )
}

/// The image of each container and, for a pod, the digest that it runs.
fn images(spec: &Value, status: &Value) -> Value {
    let image = |container: &Value| {
        let mut statuses =
            status.list("containerStatuses").iter().chain(status.list("initContainerStatuses"));
        let running = statuses.find(|status| status.text("name") == container.text("name"));
        let digest = running.and_then(|status| status.text("imageID").rsplit_once("sha256:")?.1.get(..12));
        let name = container.text("image");
        json!({"name": name, "digest": digest, "hasVersion": versioned_name(name).is_some()})
    };
    spec.list("containers").iter().chain(spec.list("initContainers")).map(image).collect()
}

fn claims(spec: &Value, pod_name: &str) -> Value {
    let claim = |volume: &Value| match volume.has("ephemeral") {
        true => Some(format!("{pod_name}-{}", volume.text("name"))),
        false => volume.at("persistentVolumeClaim.claimName").as_str().map(str::to_owned),
    };
    spec.list("volumes").iter().filter_map(claim).collect()
}

fn pod(pod: &Value) -> Value {
    let (spec, status) = (&pod["spec"], &pod["status"]);
    let statuses = || status.list("initContainerStatuses").iter().chain(status.list("containerStatuses"));
    let waits_for = statuses().find_map(|container| container.at("state.waiting.reason").as_str());
    let (detail, state) = match status.text("phase") {
        "Succeeded" => ("Completed", "idle"),
        "Running" if has_condition(pod, "Ready") => ("Running", "ok"),
        "Running" => (waits_for.unwrap_or("Not ready"), "waiting"),
        phase => (status["reason"].as_str().or(waits_for).unwrap_or(phase), "waiting"),
    };
    // 0 unless every container has a limit.
    let limit = |resource: &str| {
        let limits = spec
            .list("containers")
            .iter()
            .map(|container| amount(&container["resources"]["limits"][resource]));
        limits.map(|limit| (limit > 0.0).then_some(limit)).sum::<Option<f64>>().unwrap_or(0.0)
    };
    let containers = spec.list("containers").iter().chain(spec.list("initContainers"));
    let containers = containers.map(|container| {
        let status = statuses().find(|status| status["name"] == container["name"]);
        json!({"name": container["name"], "run": status.and_then(latest_run)})
    });
    json!({
        "detail": detail,
        "state": state,
        "labels": pod.at("metadata.labels"),
        "node": spec["nodeName"],
        "containers": containers.collect::<Vec<_>>(),
        "restarts": statuses().map(|container| container.int("restartCount")).sum::<i64>(),
        "crash": last_crash(statuses()),
        "limits": [limit("cpu"), limit("memory")],
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;

    /// A cluster without the Gateway API, in which the user may list nothing.
    fn cluster(is_down: Arc<AtomicBool>) -> kube::Client {
        let answer = move |request: http::Request<kube::client::Body>| {
            let status = match request.uri().path() {
                "/apis/gateway.networking.k8s.io/v1" => 404,
                _ if request.uri().query().is_some() => 403,
                _ => 200,
            };
            let body = json!({"status": "Failure", "code": status}).to_string().into_bytes();
            let response = http::Response::builder().status(status).body(kube::client::Body::from(body));
            std::future::ready(match is_down.load(Ordering::Relaxed) {
                true => Err(io::Error::from(io::ErrorKind::ConnectionRefused)),
                false => Ok(response.unwrap()),
            })
        };
        kube::Client::new(tower::service_fn(answer), "default")
    }

    #[tokio::test]
    async fn a_kind_that_the_cluster_lacks_is_not_named_as_forbidden() {
        let mut lines = watch(&cluster(Arc::default()), None).await.unwrap().boxed();
        let first: Value = serde_json::from_slice(&lines.next().await.unwrap().unwrap()).unwrap();

        assert!(first.list("forbidden").contains(&json!("Ingress")), "{first}");
        assert!(!first.list("forbidden").contains(&json!("HTTPRoute")), "{first}");
    }

    #[tokio::test(start_paused = true)]
    async fn the_stream_has_heartbeats_and_ends_with_the_api_server() {
        let is_down = Arc::new(AtomicBool::new(false));
        let mut lines = watch(&cluster(is_down.clone()), None).await.unwrap().skip(1).boxed();
        assert_eq!(lines.next().await.unwrap().unwrap(), "{}\n");

        is_down.store(true, Ordering::Relaxed);
        assert!(lines.next().await.is_none());
    }
}
