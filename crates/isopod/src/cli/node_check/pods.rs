//! Whether the node's own pods run. After a boot their status in the API is stale, so this asks the runtime.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use cri::api::ContainerState;
use cri::{Cri, POD_UID_LABEL};
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use kube::api::ListParams;

/// The wait ends when no further pod has started for this long.
const PATIENCE: Duration = Duration::from_secs(10);
/// The wait for Ready pods ends when no further pod has become Ready for this long.
const PATIENCE_FOR_READY: Duration = Duration::from_secs(180);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const READY_POLL_INTERVAL: Duration = Duration::from_millis(200);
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

/// The pods that should run and are not Ready: each one's name, by its UID.
pub async fn unready(client: &kube::Client) -> Result<BTreeMap<String, String>> {
    let pods =
        kube::Api::<Pod>::all(client.clone()).list(&ListParams::default()).await.context("list the pods")?;
    let unready = pods.iter().filter(|pod| !has_ended(pod) && !is_ready(pod));
    Ok(unready.map(|pod| (pod.uid().unwrap_or_default(), name(pod))).collect())
}

/// Waits until all pods are Ready with containers that run now, except those whose UIDs are `exempt`. Each of the
/// `nodes` is a name and its runtime's endpoint.
pub async fn await_ready(client: &kube::Client, nodes: &[(String, String)], exempt: &[String]) -> Result<()> {
    let api = kube::Api::<Pod>::all(client.clone());
    let runtimes: Vec<Cri> = nodes.iter().map(|(_, endpoint)| Cri::new(endpoint)).collect();
    let mut fewest = usize::MAX;
    let mut progressed_at = Instant::now();

    loop {
        let pods = api.list(&ListParams::default()).await.context("its pods could not be listed")?.items;
        let mut running = BTreeSet::new();
        for runtime in &runtimes {
            let containers =
                runtime.list_containers(None).await.context("its containers could not be listed")?;
            let containers =
                containers.into_iter().filter(|container| container.state() == ContainerState::Running);
            running.extend(containers.map(|container| container.id));
        }

        let waiting = not_ready_yet(&pods, &running, exempt);
        if waiting.is_empty() {
            return Ok(());
        }
        if waiting.len() < fewest {
            fewest = waiting.len();
            progressed_at = Instant::now();
        }
        ensure!(
            progressed_at.elapsed() < PATIENCE_FOR_READY,
            "these pods are not Ready: {}",
            terminal::names(&waiting)
        );
        tokio::time::sleep(READY_POLL_INTERVAL).await;
    }
}

/// The names of the pods that are not Ready, or only by a status from before the `running` containers.
fn not_ready_yet(pods: &[Pod], running: &BTreeSet<String>, exempt: &[String]) -> Vec<String> {
    let is_current = |pod: &Pod| {
        let mut containers = pod.status.iter().flat_map(|status| status.container_statuses.iter().flatten());
        containers.all(|container| {
            let id = container.container_id.as_deref().and_then(|id| id.split_once("://"));
            id.is_some_and(|(_, id)| running.contains(id))
        })
    };

    // A Job's pod may never be Ready, and ends by itself.
    let is_awaited = |pod: &&Pod| {
        let is_exempt = pod.uid().is_some_and(|uid| exempt.contains(&uid));
        !has_ended(pod) && !is_exempt && pod.owner_references().iter().all(|owner| owner.kind != "Job")
    };
    pods.iter().filter(is_awaited).filter(|pod| !is_ready(pod) || !is_current(pod)).map(name).collect()
}

fn is_ready(pod: &Pod) -> bool {
    let mut conditions = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True")
}

fn has_ended(pod: &Pod) -> bool {
    let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
    matches!(phase, Some("Succeeded" | "Failed")) || pod.metadata.deletion_timestamp.is_some()
}

fn name(pod: &Pod) -> String {
    format!("{}/{}", pod.namespace().unwrap_or_default(), pod.name_any())
}

/// The names of the pods that should run, but whose UIDs are not in `running`.
fn waiting(pods: &[Pod], running: &BTreeSet<String>) -> Vec<String> {
    let is_waiting = |pod: &&Pod| {
        // A static pod runs under another UID than its mirror has.
        let uid = pod.annotations().get("kubernetes.io/config.mirror").or(pod.metadata.uid.as_ref());
        !has_ended(pod) && !uid.is_some_and(|uid| running.contains(uid))
    };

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
    fn a_pod_is_ready_only_with_the_containers_that_run_now() {
        let pod = |name: &str, ready: &str| {
            let container = json!({"name": "c", "containerID": format!("containerd://{name}"), "image": "", "imageID": "",
                "ready": true, "restartCount": 0});
            let status =
                json!({"conditions": [{"type": "Ready", "status": ready}], "containerStatuses": [container]});
            json!({"metadata": {"namespace": "a", "name": name, "uid": name}, "status": status})
        };
        let pods = json!([
            pod("web", "True"),
            pod("stale", "True"),
            pod("starting", "False"),
            pod("broken", "False")
        ]);
        let pods: Vec<Pod> = apimachinery::object::typed(&pods).unwrap();

        let names = not_ready_yet(&pods, &["web".into(), "starting".into()].into(), &["broken".into()]);

        assert_eq!(names, ["a/stale", "a/starting"]);
    }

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
