//! Simulated nodes. Like a kubelet, each has a connection, renews its lease, watches its pods and reports their status.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::Result;
use k8s_openapi::jiff::Timestamp;
use serde_json::{Value, json};

use super::api::Api;
use crate::load::Target;

pub const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";
pub const RENEWAL: Duration = Duration::from_secs(10);

pub struct Node {
    api: Api,
    number: u16,
    name: String,
    /// The pods of all nodes.
    pods: Arc<AtomicUsize>,
}

impl Node {
    pub async fn register(target: &Target, number: u16, pods: Arc<AtomicUsize>) -> Result<Node> {
        let node = Node { api: Api::connect(target).await?, number, name: format!("node-{number}"), pods };
        let object = serde_json::from_str(&crate::schedule::node(number.into()))?;
        node.api.create("/api/v1/nodes", &object).await?;
        node.api.create(LEASES, &serde_json::from_str(&crate::schedule::lease(number.into()))?).await?;
        Ok(node)
    }

    pub async fn run(self) -> Result<()> {
        tokio::try_join!(self.renew_lease(), self.run_pods()).map(drop)
    }

    async fn renew_lease(&self) -> Result<()> {
        loop {
            tokio::time::sleep(RENEWAL).await;
            let patch = json!({"spec": {"renewTime": format!("{:.6}", Timestamp::now())}});
            self.api.patch(&format!("{LEASES}/{}", self.name), &patch).await?;
        }
    }

    async fn run_pods(&self) -> Result<()> {
        // By path, whether the pod was stopped.
        let mut known: HashMap<String, bool> = HashMap::new();
        let mut started = 0u8;
        let mut watch = self.api.watch("/api/v1/pods", &format!("spec.nodeName%3D{}", self.name));
        loop {
            let (kind, pod) = watch.next().await?;
            let name = pod["metadata"]["name"].as_str().unwrap_or_default();
            let namespace = pod["metadata"]["namespace"].as_str().unwrap_or_default();
            let path = format!("/api/v1/namespaces/{namespace}/pods/{name}");
            if kind == "DELETED" {
                self.pods.fetch_sub(usize::from(known.remove(&path).is_some()), Ordering::Relaxed);
                continue;
            }
            if !known.contains_key(&path) {
                known.insert(path.clone(), false);
                self.pods.fetch_add(1, Ordering::Relaxed);
                started = started % 250 + 1;
                self.start(&path, &pod, started).await?;
                if pod["spec"]["restartPolicy"] == "Never" {
                    self.finish(&path, &pod).await?;
                }
            }
            if !pod["metadata"]["deletionTimestamp"].is_null()
                && known.insert(path.clone(), true) == Some(false)
            {
                self.finish(&path, &pod).await?;
                self.api.delete(&format!("{path}?gracePeriodSeconds=0")).await?;
            }
        }
    }

    /// The container is created, runs, and passes its probe.
    async fn start(&self, path: &str, pod: &Value, host: u8) -> Result<()> {
        let creating = json!({"waiting": {"reason": "ContainerCreating"}});
        self.report(path, status(pod, "Pending", creating, false)).await?;
        let address = pod_address(self.number, host);
        let running = json!({"running": {"startedAt": Timestamp::now()}});
        for ready in [false, true] {
            let mut status = status(pod, "Running", running.clone(), ready);
            status["podIP"] = json!(address);
            status["podIPs"] = json!([{"ip": address}]);
            self.report(path, status).await?;
        }
        Ok(())
    }

    async fn finish(&self, path: &str, pod: &Value) -> Result<()> {
        let state =
            json!({"terminated": {"exitCode": 0, "reason": "Completed", "finishedAt": Timestamp::now()}});
        self.report(path, status(pod, "Succeeded", state, false)).await
    }

    async fn report(&self, path: &str, status: Value) -> Result<()> {
        self.api.patch(&format!("{path}/status"), &json!({"status": status})).await
    }
}

pub fn pod_address(node: u16, host: u8) -> String {
    let [high, low] = node.to_be_bytes();
    format!("10.{}.{low}.{host}", high | 128)
}

pub fn status(pod: &Value, phase: &str, state: Value, ready: bool) -> Value {
    let condition = |kind: &str, holds: bool| json!({"type": kind, "status": if holds { "True" } else { "False" }, "lastTransitionTime": Timestamp::now()});
    let image = &pod["spec"]["containers"][0]["image"];
    json!({
        "phase": phase,
        "startTime": pod["metadata"]["creationTimestamp"],
        "conditions": [condition("Initialized", true), condition("ContainersReady", ready), condition("Ready", ready)],
        "containerStatuses": [{"name": "app", "image": image, "imageID": image, "ready": ready, "restartCount": 0,
            "started": phase == "Running", "state": state}],
    })
}
