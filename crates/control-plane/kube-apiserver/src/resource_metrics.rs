//! metrics.k8s.io: resource usage of nodes and pods, from the metrics of their kubelets, for `kubectl top` and autoscalers.
//!
//! Kubelets are scraped only on demand. A request compares each kubelet's counters with those of an earlier one; where
//! there are none yet, it takes two samples a second apart.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use apimachinery::object::Encoded;
use apimachinery::selector::{FieldSelector, LabelSelector};
use apimachinery::status::Status;
use apimachinery::version::Minor;
use erased::Sort;
use futures::StreamExt;
use http::{Request, Response, StatusCode};
use jiff::{SignedDuration, Timestamp};
use serde_json::{Value, json};

use crate::http::Body;
use crate::http::call::Call;
use crate::http::respond;
use crate::interfaces::Objects;
use crate::proxy::Kubelets;
use crate::registry::Registry;
use crate::registry::access::Access;

pub const GROUP: &str = "metrics.k8s.io";
/// The versions, which have the same fields, each with the version of Kubernetes that brought it.
const VERSIONS: [(&str, Minor); 2] = [("v1", Minor(37)), ("v1beta1", Minor(8))];
/// Metrics newer than this are served from the cache.
const FRESH: SignedDuration = SignedDuration::from_secs(10);
/// Counters older than this say too little about current usage.
const STALE: SignedDuration = SignedDuration::from_secs(120);
const FIRST_WINDOW: Duration = Duration::from_secs(1);
const KUBELET_TIMEOUT: Duration = Duration::from_secs(10);
const KUBELETS_AT_ONCE: usize = 16;
const SUMMARY_BYTES_MAX: usize = 16 << 20;

/// Cumulative CPU time and memory usage at one instant.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Reading {
    at: Timestamp,
    cpu_nanos: u64,
    memory_bytes: u64,
}

/// One scrape of a kubelet.
#[derive(Clone, Debug, PartialEq)]
struct Sample {
    at: Timestamp,
    node: Option<Reading>,
    /// By namespace, pod and container.
    containers: BTreeMap<(String, String, String), Reading>,
}

/// Usage between two readings.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Usage {
    at: Timestamp,
    window: SignedDuration,
    nano_cores: u64,
    memory_bytes: u64,
}

/// The usage of a node and its pods.
#[derive(Clone, Debug, Default)]
struct Measured {
    node: Option<Usage>,
    /// By namespace and pod.
    pods: BTreeMap<(String, String), Vec<(String, Usage)>>,
}

#[derive(Default)]
struct Node {
    last: Option<Sample>,
    measured: Arc<Measured>,
}

/// The measurements so far, by node.
#[derive(Default)]
pub struct ResourceMetrics {
    nodes: tokio::sync::Mutex<HashMap<String, Node>>,
}

fn reading(usage: &Value) -> Option<Reading> {
    let at = usage["cpu"]["time"].as_str().or_else(|| usage["memory"]["time"].as_str())?;
    Some(Reading {
        at: at.parse().ok()?,
        cpu_nanos: usage["cpu"]["usageCoreNanoSeconds"].as_u64()?,
        memory_bytes: usage["memory"]["workingSetBytes"].as_u64()?,
    })
}

fn sample(summary: &Value, now: Timestamp) -> Sample {
    let mut containers = BTreeMap::new();
    for pod in summary["pods"].as_array().into_iter().flatten() {
        let text = |field: &str| pod["podRef"][field].as_str().unwrap_or_default().to_owned();
        for container in pod["containers"].as_array().into_iter().flatten() {
            if let (Some(name), Some(reading)) = (container["name"].as_str(), reading(container)) {
                containers.insert((text("namespace"), text("name"), name.to_owned()), reading);
            }
        }
    }
    Sample { at: now, node: reading(&summary["node"]), containers }
}

fn usage(before: &Reading, now: &Reading) -> Option<Usage> {
    let window = now.at.duration_since(before.at);
    let nanos = u64::try_from(window.as_nanos()).ok().filter(|n| *n > 0)?;
    // A counter that decreased was reset.
    let used = now.cpu_nanos.checked_sub(before.cpu_nanos)?;
    let nano_cores = u64::try_from(u128::from(used) * 1_000_000_000 / u128::from(nanos)).ok()?;
    Some(Usage { at: now.at, window, nano_cores, memory_bytes: now.memory_bytes })
}

/// The usage between two samples. A pod is included only if all its containers are in both.
fn measure(before: &Sample, now: &Sample) -> Measured {
    let node = before.node.as_ref().zip(now.node.as_ref()).and_then(|(b, n)| usage(b, n));
    let mut pods: BTreeMap<(String, String), Option<Vec<(String, Usage)>>> = BTreeMap::new();
    for (key, reading) in &now.containers {
        let (namespace, pod, container) = key;
        let used = before.containers.get(key).and_then(|b| usage(b, reading));
        let all = pods.entry((namespace.clone(), pod.clone())).or_insert_with(|| Some(Vec::new()));
        match (all.as_mut(), used) {
            (Some(all), Some(used)) => all.push((container.clone(), used)),
            _ => *all = None,
        }
    }
    Measured { node, pods: pods.into_iter().filter_map(|(k, v)| Some((k, v?))).collect() }
}

async fn scrape(registry: &Registry, kubelets: &Kubelets, node: &str) -> Result<Sample, Status> {
    let requested = async {
        let mut request = Request::new(Body::Empty);
        *request.uri_mut() = http::Uri::from_static("/stats/summary?only_cpu_and_memory=true");
        let answer = kubelets.ask(registry, node, request).await?;
        let status = answer.status();
        let body = Body::Incoming(answer.into_body()).collect(SUMMARY_BYTES_MAX).await?;
        if !status.is_success() {
            return Err(Status::service_unavailable(format!("the kubelet of {node} answered {status}")));
        }
        serde_json::from_slice::<Value>(&body).map_err(Status::internal)
    };
    match tokio::time::timeout(KUBELET_TIMEOUT, requested).await {
        Ok(summary) => Ok(sample(&summary?, registry.clock.now())),
        Err(_) => Err(Status::service_unavailable(format!("the kubelet of {node} did not answer in time"))),
    }
}

async fn scrape_all(registry: &Registry, kubelets: &Kubelets, nodes: Vec<String>) -> Vec<(String, Sample)> {
    let scrapes = futures::stream::iter(nodes).map(|node| async move {
        match scrape(registry, kubelets, &node).await {
            Ok(sample) => Some((node, sample)),
            Err(status) => {
                tracing::debug!(node, %status, "no metrics from a kubelet");
                None
            }
        }
    });
    scrapes.buffer_unordered(KUBELETS_AT_ONCE).filter_map(|found| async { found }).collect().await
}

/// Whether the node controller has found that a node no longer reports. Its kubelet would be awaited in vain, while
/// all other requests wait for their turn.
fn is_down(node: &Value) -> bool {
    let mut conditions = node["status"]["conditions"].as_array().into_iter().flatten();
    conditions.any(|condition| condition["type"] == "Ready" && condition["status"] == "Unknown")
}

impl ResourceMetrics {
    /// The current usage of these nodes, except those that are down.
    async fn measured(
        &self,
        registry: &Arc<Registry>,
        kubelets: &Kubelets,
        wanted: &[String],
    ) -> HashMap<String, Arc<Measured>> {
        let objects = Access(registry.clone()).list("", "nodes", None);
        let known: HashMap<&str, &Encoded> = objects.iter().map(|node| (node.name(), &**node)).collect();
        let mut wanted = wanted.to_vec();
        wanted.retain(|name| {
            known.get(name.as_str()).is_some_and(|node| !is_down(&node.to_value().unwrap_or_default()))
        });

        // Serialized, so that waiting requests reuse the fresh metrics.
        let mut nodes = self.nodes.lock().await;
        nodes.retain(|name, _| known.contains_key(name.as_str()));
        let now = registry.clock.now();
        let age = |node: Option<&Node>| node.and_then(|n| n.last.as_ref()).map(|s| now.duration_since(s.at));
        let old = |node: Option<&Node>, limit| age(node).is_none_or(|a| a > limit);
        let first: Vec<String> = wanted.iter().filter(|n| old(nodes.get(*n), STALE)).cloned().collect();
        if !first.is_empty() {
            for (name, sample) in scrape_all(registry, kubelets, first).await {
                nodes.insert(name, Node { last: Some(sample), measured: Arc::default() });
            }
            tokio::time::sleep(FIRST_WINDOW).await;
        }
        let due = |node: Option<&Node>| node.is_none_or(|n| n.measured.node.is_none()) || old(node, FRESH);
        let due: Vec<String> =
            wanted.iter().filter(|n| nodes.contains_key(*n) && due(nodes.get(*n))).cloned().collect();
        for (name, sample) in scrape_all(registry, kubelets, due).await {
            let node = nodes.entry(name).or_default();
            if let Some(before) = &node.last {
                node.measured = Arc::new(measure(before, &sample));
            }
            node.last = Some(sample);
        }
        wanted.iter().filter_map(|n| Some((n.clone(), nodes.get(n)?.measured.clone()))).collect()
    }
}

fn quantities(nano_cores: u64, memory_bytes: u64) -> Value {
    json!({"cpu": format!("{nano_cores}n"), "memory": format!("{}Ki", memory_bytes / 1024)})
}

fn seconds(window: SignedDuration) -> String {
    let millis = i64::try_from(window.as_millis()).unwrap_or(i64::MAX);
    apimachinery::duration::format_nanos(millis.saturating_mul(1_000_000))
}

fn metadata(object: &Encoded, now: &str) -> Value {
    let mut metadata = json!({"name": object.name(), "creationTimestamp": now});
    if !object.namespace().is_empty() {
        metadata["namespace"] = object.namespace().into();
    }
    if let Ok(value) = object.to_value()
        && value["metadata"]["labels"].is_object()
    {
        metadata["labels"] = value["metadata"]["labels"].clone();
    }
    metadata
}

fn node_metrics(node: &Encoded, measured: &Measured, now: &str) -> Option<Value> {
    let usage = measured.node?;
    Some(json!({
        "kind": "NodeMetrics", "metadata": metadata(node, now),
        "timestamp": whole_seconds(usage.at), "window": seconds(usage.window),
        "usage": quantities(usage.nano_cores, usage.memory_bytes),
    }))
}

fn pod_metrics(pod: &Encoded, measured: &Measured, now: &str) -> Option<Value> {
    let key = (pod.namespace().to_owned(), pod.name().to_owned());
    let containers = measured.pods.get(&key).filter(|c| !c.is_empty())?;
    let latest = containers.iter().map(|(_, u)| u).max_by_key(|u| u.at)?;
    let containers: Vec<Value> = containers
        .iter()
        .map(|(name, u)| json!({"name": name, "usage": quantities(u.nano_cores, u.memory_bytes)}))
        .collect();
    Some(json!({
        "kind": "PodMetrics", "metadata": metadata(pod, now),
        "timestamp": whole_seconds(latest.at), "window": seconds(latest.window), "containers": containers,
    }))
}

fn whole_seconds(at: Timestamp) -> String {
    Timestamp::from_second(at.as_second()).unwrap_or(at).to_string()
}

/// The rows of the group's APIResourceList.
pub fn resources() -> Vec<Value> {
    let row = |name: &str, kind: &str, namespaced: bool| json!({"name": name, "singularName": "", "namespaced": namespaced, "kind": kind, "verbs": ["get", "list"]});
    vec![row("nodes", "NodeMetrics", false), row("pods", "PodMetrics", true)]
}

/// The versions of the group that a version of Kubernetes has.
pub fn versions(emulated: Minor) -> impl Iterator<Item = &'static str> {
    VERSIONS.into_iter().filter(move |(_, since)| *since <= emulated).map(|(version, _)| version)
}

impl ResourceMetrics {
    /// Serves an already authorized request below `/apis/metrics.k8s.io/VERSION`.
    pub async fn serve(
        &self,
        registry: &Arc<Registry>,
        kubelets: &Kubelets,
        version: &str,
        call: &mut Call,
    ) -> Result<Response<Body>, Status> {
        let api_version = format!("{GROUP}/{version}");
        let accept = call.accept(false)?;
        let answer = |value: &Value| Ok(respond::value(StatusCode::OK, value, accept));
        if !call.info.is_resource {
            return answer(
                &json!({"kind": "APIResourceList", "apiVersion": "v1", "groupVersion": api_version,
                "resources": resources()}),
            );
        }
        let info = call.info.clone();
        let kind = match info.resource.as_str() {
            "nodes" if !info.route.below_namespace => "NodeMetrics",
            "pods" => "PodMetrics",
            _ => return Err(Status::no_such_resource()),
        };
        if !matches!(info.verb.as_str(), "get" | "list") || !info.subresource.is_empty() {
            return Err(Status::method_not_allowed(&info.resource, GROUP, &info.verb));
        }
        let selector = |text: Option<&str>| match text.filter(|t| !t.is_empty()) {
            None => Ok(LabelSelector::everything()),
            Some(text) => LabelSelector::parse(text).map_err(|e| Status::bad_request(e.to_string())),
        };
        let labels = selector(info.label_selector.as_deref())?;
        let fields = match info.field_selector.as_deref() {
            None => FieldSelector::everything(),
            Some(text) => FieldSelector::parse(text).map_err(|e| Status::bad_request(e.to_string()))?,
        };
        let objects = Access(registry.clone());
        let namespace =
            (info.resource == "pods" && !info.namespace.is_empty()).then_some(info.namespace.as_str());
        let mut selected = objects.list("", &info.resource, namespace);
        selected.retain(|o| {
            (info.name.is_empty() || o.name() == info.name)
                && labels.matches(&o.attributes)
                && fields.matches(&o.attributes)
        });
        selected.order_by(|a, b| (a.namespace(), a.name()).cmp(&(b.namespace(), b.name())));
        // The node of each object.
        let of_node = |object: &Encoded| -> String {
            if info.resource == "nodes" {
                return object.name().to_owned();
            }
            let value = object.to_value().unwrap_or_default();
            value["spec"]["nodeName"].as_str().unwrap_or_default().to_owned()
        };
        let placed: Vec<(String, Arc<Encoded>)> =
            selected.into_iter().map(|o| (of_node(&o), o)).filter(|(node, _)| !node.is_empty()).collect();
        let mut nodes: Vec<String> = placed.iter().map(|(node, _)| node.clone()).collect();
        nodes.sort();
        nodes.dedup();
        let measured = self.measured(registry, kubelets, &nodes).await;
        let now = registry.clock.now_rfc3339();
        let mut items = placed.iter().filter_map(|(node, object)| {
            let measured = measured.get(node)?;
            let metrics = if info.resource == "nodes" { node_metrics } else { pod_metrics };
            let mut item = metrics(object, measured, &now)?;
            item["apiVersion"] = api_version.as_str().into();
            Some(item)
        });
        if info.verb == "get" {
            let missing = || Status::not_found(&format!("{}metrics", info.resource), GROUP, &info.name);
            return answer(&items.next().ok_or_else(missing)?);
        }
        let items: Vec<Value> = items.collect();
        answer(
            &json!({"kind": format!("{kind}List"), "apiVersion": api_version, "metadata": {}, "items": items}),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn summary(at: &str, node: u64, containers: &[(&str, &str, u64)]) -> Sample {
        let cpu = |n: u64| json!({"time": at, "usageCoreNanoSeconds": n});
        let memory = json!({"time": at, "workingSetBytes": 2048});
        let pods: Vec<Value> = containers
            .iter()
            .map(|(pod, container, n)| {
                json!({"podRef": {"name": pod, "namespace": "a"},
                    "containers": [{"name": container, "cpu": cpu(*n), "memory": memory}]})
            })
            .collect();
        sample(&json!({"node": {"cpu": cpu(node), "memory": memory}, "pods": pods}), at.parse().unwrap())
    }

    #[test]
    fn only_a_node_that_has_stopped_reporting_is_left_out() {
        for (conditions, want) in [
            (json!([{"type": "Ready", "status": "Unknown"}]), true),
            (json!([{"type": "Ready", "status": "False"}]), false),
            (
                json!([{"type": "DiskPressure", "status": "Unknown"}, {"type": "Ready", "status": "True"}]),
                false,
            ),
            (json!(null), false),
        ] {
            assert_eq!(is_down(&json!({"status": {"conditions": conditions}})), want, "{conditions}");
        }
    }

    #[test]
    fn measures_between_two_samples() {
        let before = summary("2026-01-01T00:00:00Z", 1_000_000_000, &[("p", "c", 500), ("back", "c", 900)]);
        let now = summary(
            "2026-01-01T00:00:10Z",
            6_000_000_000,
            &[("p", "c", 1_000_000_500), ("back", "c", 100), ("new", "c", 100)],
        );
        let measured = measure(&before, &now);
        let node = measured.node.unwrap();
        assert_eq!(
            (node.nano_cores, node.memory_bytes, seconds(node.window)),
            (500_000_000, 2048, "10s".to_owned())
        );
        let pods: Vec<(&str, u64)> =
            measured.pods.iter().map(|((_, p), c)| (p.as_str(), c[0].1.nano_cores)).collect();
        assert_eq!(pods, [("p", 100_000_000)]);
        assert!(measure(&now, &now).node.is_none());
    }
}
