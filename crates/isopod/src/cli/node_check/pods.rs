//! Whether the node's own pods run. After a boot their status in the API is stale, so this asks the runtime.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use cri::api::ContainerState;
use cri::{Cri, POD_UID_LABEL};
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use kube::api::ListParams;

/// The wait ends when no further pod has started for this long.
const PATIENCE: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const NAMES_SHOWN: usize = 5;

/// Waits while the pods of these nodes are starting, and describes those that still have no running container. Each
/// node is a name and its runtime's endpoint.
pub async fn not_running(client: &kube::Client, nodes: &[(String, String)]) -> Option<String> {
    let waits = nodes.iter().map(|(node, endpoint)| wait_for(client, node, endpoint));
    match futures::future::try_join_all(waits).await {
        Ok(names) => describe(&names.concat()),
        Err(error) => {
            let text = format!("its pods could not be checked: {error:#}");
            Some(logging::shorten_api_errors(&text).into_owned())
        }
    }
}

async fn wait_for(client: &kube::Client, node: &str, endpoint: &str) -> Result<Vec<String>> {
    let api = kube::Api::<Pod>::all(client.clone());
    let of_node = ListParams::default().fields(&format!("spec.nodeName={node}"));
    let cri = Cri::new(endpoint);
    let mut fewest = usize::MAX;
    let mut progressed_at = Instant::now();

    loop {
        let pods = api.list(&of_node).await.context("list the node's pods")?.items;
        let containers = cri.list_containers(None).await.context("list the node's containers")?;
        let running = containers.iter().filter(|container| container.state() == ContainerState::Running);
        let running = running.filter_map(|container| container.labels.get(POD_UID_LABEL).cloned()).collect();

        let waiting = waiting(&pods, &running);
        if waiting.len() < fewest {
            fewest = waiting.len();
            progressed_at = Instant::now();
        }
        if waiting.is_empty() || progressed_at.elapsed() > PATIENCE {
            return Ok(waiting);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// The names of the pods that should run, but whose UIDs are not in `running`.
fn waiting(pods: &[Pod], running: &BTreeSet<String>) -> Vec<String> {
    let is_waiting = |pod: &&Pod| {
        let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
        let has_ended =
            matches!(phase, Some("Succeeded" | "Failed")) || pod.metadata.deletion_timestamp.is_some();
        // A static pod runs under another UID than its mirror has.
        let uid = pod.annotations().get("kubernetes.io/config.mirror").or(pod.metadata.uid.as_ref());
        !has_ended && !uid.is_some_and(|uid| running.contains(uid))
    };

    let name = |pod: &Pod| format!("{}/{}", pod.namespace().unwrap_or_default(), pod.name_any());
    pods.iter().filter(is_waiting).map(name).collect()
}

fn describe(names: &[String]) -> Option<String> {
    Some(match names.len() {
        0 => return None,
        1 => format!("the pod {} is not running", names[0]),
        count @ 2..=NAMES_SHOWN => format!("{count} pods are not running: {}", names.join(", ")),
        count => format!("{count} pods are not running, among them {}", names[..NAMES_SHOWN].join(", ")),
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_pod_counts_as_running_only_if_the_runtime_says_so() {
        let pod = |name: &str, phase: &str| json!({"metadata": {"namespace": "a", "name": name, "uid": name}, "status": {"phase": phase}});
        let mut mirror = pod("mirror", "Running");
        mirror["metadata"]["annotations"] = json!({"kubernetes.io/config.mirror": "static"});
        let pods = json!([
            pod("web", "Running"),
            pod("stale", "Running"),
            pod("new", "Pending"),
            pod("job", "Failed"),
            mirror
        ]);
        let pods: Vec<Pod> = apimachinery::object::typed(&pods).unwrap();

        let names = waiting(&pods, &["web".into(), "static".into()].into());

        assert_eq!(describe(&names).unwrap(), "2 pods are not running: a/stale, a/new");
    }
}
