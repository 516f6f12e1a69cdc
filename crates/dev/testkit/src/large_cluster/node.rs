//! A simulated node, with its own connection and identity. It asks of the API what a kubelet asks.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::Result;
use futures::FutureExt;
use k8s_openapi::jiff::Timestamp;
use memchr::memmem;
use serde_json::{Value, json};
use tokio::sync::{Notify, mpsc};
use tokio::task::JoinSet;

use super::link::{Delays, Link, persistently};
use super::reflector::{Reflector, Seen};
use super::tally::Tally;
use crate::workload::nodes::{LEASES, RENEWAL, pod_address, status};

/// How often a kubelet reports a status that has not changed.
const STATUS_PERIOD: Duration = Duration::from_secs(300);

pub struct Node {
    link: Arc<Link>,
    tally: Arc<Tally>,
    number: u16,
    name: String,
}

impl Node {
    pub async fn register(link: Arc<Link>, tally: Arc<Tally>, number: u16) -> Result<Arc<Node>> {
        let node = serde_json::from_str(&crate::schedule::node(number.into()))?;
        persistently(|| link.create("/api/v1/nodes", &node)).await?;
        let lease = serde_json::from_str(&crate::schedule::lease(number.into()))?;
        persistently(|| link.create(LEASES, &lease)).await?;
        Ok(Arc::new(Node { link, tally, number, name: format!("node-{number}") }))
    }

    /// Returns only if a write fails for good.
    pub async fn run(self: Arc<Node>) -> Result<()> {
        tokio::select! {
            () = self.renew_lease() => Ok(()),
            result = self.report_status() => result,
            result = self.run_pods() => result,
        }
    }

    fn reflector(&self, path: &str, field: &str, value: &str) -> Reflector<'_> {
        let collection = format!("{path}?fieldSelector={field}%3D{value}");
        Reflector { link: &self.link, tally: &self.tally, collection }
    }

    async fn renew_lease(&self) {
        let path = format!("{LEASES}/{}", self.name);
        tokio::time::sleep(RENEWAL.mul_f64(rand::random())).await;

        loop {
            let mut delays = Delays::of_write();
            loop {
                let patch = json!({"spec": {"renewTime": format!("{:.6}", Timestamp::now())}});
                let renewal = async { tokio::time::timeout(RENEWAL, self.link.patch(&path, &patch)).await? };
                if self.tally.timed("Lease", renewal).await.is_ok() {
                    break;
                }
                delays.wait().await;
            }
            tokio::time::sleep(RENEWAL).await;
        }
    }

    /// Reports that the node is ready: periodically, and when the control plane has doubted it.
    async fn report_status(&self) -> Result<()> {
        let doubted = Notify::new();
        let watching = self.reflector("/api/v1/nodes", "metadata.name", &self.name).run(|seen| {
            let (Seen::List(json) | Seen::Event(json)) = seen;
            if memmem::find(json, br#""type":"Ready""#).is_some() && !is_ready(json) {
                self.tally.not_ready.lock().insert(self.number);
                doubted.notify_one();
            }
        });

        let reporting = async {
            let path = format!("/api/v1/nodes/{}/status", self.name);
            let mut pause = STATUS_PERIOD.mul_f64(rand::random());
            loop {
                let _ = tokio::time::timeout(pause, doubted.notified()).await;
                let ready = json!({"type": "Ready", "status": "True", "reason": "KubeletReady",
                    "lastHeartbeatTime": Timestamp::now()});
                let patch = json!({"status": {"conditions": [ready]}});
                persistently(|| self.link.patch(&path, &patch)).await?;
                pause = STATUS_PERIOD;
            }
        };

        tokio::select! {
            never = watching => match never {},
            result = reporting => result,
        }
    }

    async fn run_pods(self: &Arc<Node>) -> Result<()> {
        let (arrive, mut arrivals) = mpsc::unbounded_channel();
        let watching = self.reflector("/api/v1/pods", "spec.nodeName", &self.name).run(|seen| {
            for pod in pending_pods(&seen) {
                let _ = arrive.send(pod);
            }
        });
        tokio::pin!(watching);

        let (mut pods, mut config_maps) = (HashSet::new(), HashSet::new());
        let mut tasks = JoinSet::new();
        loop {
            let pod: Value = tokio::select! {
                never = &mut watching => match never {},
                Some(pod) = arrivals.recv() => pod,
                Some(ended) = tasks.join_next() => {
                    ended??;
                    continue;
                }
            };
            if !pods.insert(text(&pod, "/metadata/uid").to_owned()) {
                continue;
            }

            let namespace = text(&pod, "/metadata/namespace").to_owned();
            let config_map = text(&pod, "/spec/volumes/0/configMap/name").to_owned();
            if config_maps.insert((namespace.clone(), config_map.clone())) {
                tasks.spawn(self.clone().watch_config_map(namespace, config_map).boxed());
            }
            tasks.spawn(self.clone().start(pod, (pods.len() % 250) as u8 + 1).boxed());
        }
    }

    async fn watch_config_map(self: Arc<Node>, namespace: String, name: String) -> Result<()> {
        let path = format!("/api/v1/namespaces/{namespace}/configmaps");
        match self.reflector(&path, "metadata.name", &name).run(|_| {}).await {}
    }

    /// Requests the pod's token, and writes two events and two statuses.
    async fn start(self: Arc<Node>, pod: Value, host: u8) -> Result<()> {
        let (name, uid) = (text(&pod, "/metadata/name"), text(&pod, "/metadata/uid"));
        let namespace = text(&pod, "/metadata/namespace");
        let root = format!("/api/v1/namespaces/{namespace}");

        let bound = json!({"apiVersion": "v1", "kind": "Pod", "name": name, "uid": uid});
        let request = json!({"spec": {"expirationSeconds": 3607, "boundObjectRef": bound}});
        let path = format!("{root}/serviceaccounts/default/token");
        persistently(|| self.link.create(&path, &request)).await?;

        let creating = status(&pod, "Pending", json!({"waiting": {"reason": "ContainerCreating"}}), false);
        let mut running = status(&pod, "Running", json!({"running": {"startedAt": Timestamp::now()}}), true);
        let address = pod_address(self.number, host);
        running["podIP"] = json!(address);
        running["podIPs"] = json!([{"ip": address}]);

        for (reason, status) in [("Created", creating), ("Started", running)] {
            let now = Timestamp::now();
            let event = json!({
                "metadata": {"name": format!("{name}.{:x}", now.as_nanosecond())},
                "involvedObject": {"apiVersion": "v1", "kind": "Pod", "namespace": namespace, "name": name, "uid": uid,
                    "fieldPath": "spec.containers{app}"},
                "reason": reason, "message": format!("{reason} container app"), "type": "Normal", "count": 1,
                "source": {"component": "kubelet", "host": self.name}, "firstTimestamp": now, "lastTimestamp": now,
            });
            let path = format!("{root}/events");
            persistently(|| self.link.create(&path, &event)).await?;

            let (path, patch) = (format!("{root}/pods/{name}/status"), json!({"status": status}));
            persistently(|| self.link.patch(&path, &patch)).await?;
        }

        self.tally.started_pods.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }
}

fn text<'a>(object: &'a Value, pointer: &str) -> &'a str {
    object.pointer(pointer).and_then(Value::as_str).unwrap_or_default()
}

/// Whether the Node in a list or an event is ready.
fn is_ready(json: &[u8]) -> bool {
    let value: Value = serde_json::from_slice(json).unwrap_or_default();
    let node = value.get("object").unwrap_or(&value["items"][0]);
    let mut conditions = node["status"]["conditions"].as_array().into_iter().flatten();
    conditions.any(|condition| condition["type"] == "Ready" && condition["status"] == "True")
}

/// The pods of a list, or of an event that adds one, unless all of them run already.
fn pending_pods(seen: &Seen<'_>) -> Vec<Value> {
    let decode = |json| serde_json::from_slice::<Value>(json).unwrap_or_default();
    match *seen {
        Seen::Event(json) if json.starts_with(br#"{"type":"ADDED""#) => vec![decode(json)["object"].take()],
        Seen::List(json) if memmem::find(json, br#""phase":"Pending""#).is_some() => {
            serde_json::from_value(decode(json)["items"].take()).unwrap_or_default()
        }
        _ => Vec::new(),
    }
}
