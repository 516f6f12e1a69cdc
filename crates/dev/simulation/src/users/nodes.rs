//! Nodes are drained, cut off, and replaced. They are small, so that pods compete for them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use serde_json::json;
use tokio::sync::mpsc::UnboundedSender;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::manifests::path;
use crate::chance::{any, one_of, up_to, within_millis};
use crate::kubelet::{self, GRACE_PERIOD, Trouble};
use crate::network::Link;
use crate::object::Object;

pub struct Nodes {
    admin: Link,
    /// Of the machines that are on.
    kubelets: BTreeMap<String, UnboundedSender<Trouble>>,
    made: u32,
    /// Drains and removals, which go on while users do other things.
    under_way: JoinSet<()>,
}

/// Evicts all at once, so that they race for a budget.
pub async fn evict(admin: &Link, pods: &[Arc<Object>]) {
    let link = admin.named("eviction").unreliable();
    let mut evictions = Vec::new();
    for pod in pods {
        let (link, path) = (&link, format!("{}/eviction", path("Pod", pod.name())));
        let eviction =
            json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod.name()}});
        evictions.push(async move { link.post(&path, eviction).await });
    }
    join_all(evictions).await;
}

async fn cordon(admin: &Link, node: &str, unschedulable: bool) {
    admin.merge(&path("Node", node), json!({"spec": {"unschedulable": unschedulable}})).await;
}

async fn drain(admin: Link, node: String) {
    cordon(&admin, &node, true).await;
    for _ in 0..5 {
        let is_daemon = |pod: &Object| pod.controller().is_some_and(|owner| owner.kind == "DaemonSet");
        let must_go = |pod: &Object| pod.node() == node && pod.is_active() && !is_daemon(pod);
        let pods: Vec<_> = admin.world.state.lock().all("Pod").filter(|pod| must_go(pod)).cloned().collect();
        evict(&admin, &pods).await;
        sleep(within_millis([100, 10_000])).await;
    }
    cordon(&admin, &node, false).await;
}

impl Nodes {
    pub fn new(admin: Link) -> Nodes {
        let mut nodes = Nodes { admin, kubelets: BTreeMap::new(), made: 0, under_way: JoinSet::new() };
        for _ in 0..one_of([2, 3]) {
            nodes.add(one_of([1, 2, 3]));
        }
        nodes
    }

    fn add(&mut self, cpus: i64) {
        self.made += 1;
        let name = format!("node-{}", self.made);
        self.kubelets.insert(name.clone(), kubelet::start(&self.admin, &name, cpus));
    }

    pub fn trouble(&self, node: &str, trouble: Trouble) {
        if let Some(kubelet) = self.kubelets.get(node) {
            let _ = kubelet.send(trouble);
        }
    }

    pub fn act(&mut self) {
        let Some(node) = any(self.kubelets.keys().cloned()) else { return };
        let admin = self.admin.clone();
        match rand::random_range(0..4) {
            0..=1 => drop(self.under_way.spawn(drain(admin, node))),
            2 => {
                let time = up_to(3 * GRACE_PERIOD);
                self.trouble(&node, Trouble::Partition(time));
                self.under_way.spawn(sleep(time));
            }
            _ => {
                self.trouble(&node, Trouble::PowerOff);
                self.kubelets.remove(&node);
                self.add(one_of([1, 2, 3]));
                self.under_way.spawn(async move {
                    // By then the kubelet's last request has ended.
                    sleep(Duration::from_secs(15) + up_to(2 * GRACE_PERIOD)).await;
                    admin.delete(&path("Node", &node), json!({})).await;
                });
            }
        }
    }

    pub async fn finish(&mut self) {
        while self.under_way.join_next().await.is_some() {}
    }

    /// Repeats the requests that failed, and adds a node if a pod waits and all are full.
    pub async fn mend(&mut self) {
        let (nodes, lacks_room) = {
            let state = self.admin.world.state.lock();
            let waits =
                state.all("Pod").any(|pod| pod.is_active() && pod.node().is_empty() && pod.cpus() > 0);
            let nodes: Vec<_> = state.all("Node").cloned().collect();
            (nodes, waits && state.all("Node").all(|node| state.free_cpus(node) <= 0))
        };
        for node in nodes {
            if !self.kubelets.contains_key(node.name()) {
                self.admin.delete(&path("Node", node.name()), json!({})).await;
            } else if node.spec["unschedulable"] == true {
                cordon(&self.admin, node.name(), false).await;
            }
        }
        if lacks_room {
            self.add(8);
        }
    }
}
