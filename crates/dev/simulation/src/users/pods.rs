//! What happens to single pods: users delete, evict and relabel them, they fail, and strangers come among them.

use std::sync::Arc;

use futures::future::join_all;
use serde_json::json;

use super::manifests::{path, pod_template};
use super::nodes::{Nodes, evict};
use super::workloads::Workload;
use crate::chance::{any, within_millis};
use crate::kubelet::Trouble;
use crate::network::Link;
use crate::object::{Object, items, text};

pub async fn act(admin: &Link, nodes: &Nodes, workload: Workload) {
    let app = workload.name();
    let is_own = |pod: &&Arc<Object>| pod.label("app") == app && pod.is_active();
    let pods: Vec<Arc<Object>> = admin.world.state.lock().all("Pod").filter(is_own).cloned().collect();
    let Some(pod) = any(&pods) else { return };
    let uid = pod.uid().to_owned();
    match rand::random_range(0..10) {
        0..=2 => evict(admin, &pods).await,
        3..=4 => nodes.trouble(pod.node(), Trouble::Unready(uid, within_millis([50, 1_000, 10_000]))),
        5 => nodes.trouble(pod.node(), Trouble::Killed(uid)),
        6..=7 if workload == Workload::Deployment => {
            admin.merge(&path("Pod", pod.name()), json!({"metadata": {"labels": {"app": "debug"}}})).await;
        }
        6..=7 if workload == Workload::StatefulSet => {
            let mut stranger = pod_template(app, 0, "Always");
            stranger["metadata"]["name"] = format!("{app}-backup").into();
            admin.post(&path("Pod", ""), stranger).await;
        }
        // A forced deletion gives up the promise that an ordinal or an index runs only once.
        8 if matches!(workload, Workload::Deployment | Workload::DaemonSet) => {
            admin.unreliable().delete(&path("Pod", pod.name()), json!({"gracePeriodSeconds": 0})).await;
        }
        _ => {
            admin.delete(&path("Pod", pod.name()), json!({})).await;
        }
    }
}

/// Deletes the pods that wait for a claim which no controller will make for them.
pub async fn mend(admin: &Link) {
    let stuck: Vec<String> = {
        let state = admin.world.state.lock();
        let lacks_claim = |pod: &Object| {
            let mut claims =
                items(&pod.spec["volumes"]).iter().map(|v| text(&v["persistentVolumeClaim"]["claimName"]));
            claims.any(|name| state.named("PersistentVolumeClaim", name).is_none())
        };
        let orphans = state.all("Pod").filter(|pod| pod.controller().is_none() && pod.node().is_empty());
        orphans.filter(|pod| lacks_claim(pod)).map(|pod| path("Pod", pod.name())).collect()
    };
    join_all(stuck.iter().map(|path| admin.delete(path, json!({})))).await;
}
