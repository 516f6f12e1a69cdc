//! Which nodes do not answer. This comes before the other checks, so that none of them waits for a dead machine.

use std::time::Duration;

use api::value::Read as _;
use client::{ApiError, JsonApi};
use futures::StreamExt as _;
use jiff::{SignedDuration, Timestamp};
use liveness::report::{LABEL, NAMESPACE, Report};
use serde_json::Value;
use why::{Absence, AbsentNodes};

const NODES_AT_ONCE: usize = 64;
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a kubelet has to show that only its pod network is silent.
const SILENT_ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
/// A kubelet renews its Lease four times within its duration. A renewal may take this long.
const RENEWAL_TIME: SignedDuration = SignedDuration::from_secs(2);

/// The nodes whose kubelets do not answer, as far as the caller may find that out.
pub async fn absent_nodes(client: &kube::Client) -> AbsentNodes {
    let api = JsonApi::new(client.clone()).with_timeout(ANSWER_TIMEOUT);
    // The check of nodes reports a list that cannot be read.
    let nodes = api.list("/api/v1/nodes").await.unwrap_or_default();

    let mut calls = Vec::new();
    for node in &nodes {
        let api = &api;
        calls.push(async move { Some((node.text("metadata.name").to_owned(), call(api, node).await?)) });
    }
    let answers: Vec<_> = futures::stream::iter(calls).buffer_unordered(NODES_AT_ONCE).collect().await;
    answers.into_iter().flatten().collect()
}

/// Whether the node's condition `Ready` has this status.
pub fn has_readiness(node: &Value, status: &str) -> bool {
    node.list("status.conditions").iter().any(|found| found["type"] == "Ready" && found["status"] == status)
}

/// What the servers have published about the nodes that do not answer their probes.
pub async fn silence_reports(api: &JsonApi) -> Result<Vec<Report>, ApiError> {
    let path = format!("/apis/coordination.k8s.io/v1/namespaces/{NAMESPACE}/leases?labelSelector={LABEL}");
    let leases = api.list(&path).await?;
    Ok(leases.iter().filter_map(|lease| Report::of(&apimachinery::object::typed(lease).ok()?)).collect())
}

/// A machine is down if its kubelet does not answer, and its pod network or its heartbeat has stopped too.
async fn call(api: &JsonApi, node: &Value) -> Option<Absence> {
    let name = node.text("metadata.name");
    if has_readiness(node, "Unknown") {
        return Some(Absence::Down);
    }
    if node.int("status.daemonEndpoints.kubeletEndpoint.Port") == 0 {
        return None;
    }

    let failure = tokio::select! {
        failure = failure_to_reach(api, name) => failure?,
        () = until_silent(api, name) => return Some(Absence::Down),
    };
    let is_down = is_silent(api, name).await || is_heartbeat_late(api, name).await;
    Some(if is_down { Absence::Down } else { Absence::Unreachable(failure) })
}

async fn failure_to_reach(api: &JsonApi, node: &str) -> Option<String> {
    let path = format!("/api/v1/nodes/{}/proxy/healthz", client::path::segment(node).ok()?);
    match api.text(&path).await.err()? {
        ApiError::TimedOut(_) => Some("It did not answer in time.".to_owned()),
        ApiError::Refused { code: 503, message } => Some(message),
        _ => None,
    }
}

async fn until_silent(api: &JsonApi, node: &str) {
    loop {
        tokio::time::sleep(SILENT_ANSWER_TIMEOUT).await;
        if is_silent(api, node).await {
            return;
        }
    }
}

async fn is_silent(api: &JsonApi, node: &str) -> bool {
    let reports = silence_reports(api).await.unwrap_or_default();
    reports.iter().any(|report| report.silent.contains(node))
}

/// This compares two machines' clocks, which is good enough to name a problem that is reported in any case.
async fn is_heartbeat_late(api: &JsonApi, node: &str) -> bool {
    let path = format!("/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases/{node}");
    let lease = api.get(&path).await.unwrap_or_default();
    let renewed = lease.text("spec.renewTime").parse();
    let interval = SignedDuration::from_secs(lease.int("spec.leaseDurationSeconds").max(40) / 4);
    renewed.is_ok_and(|renewed| Timestamp::now().duration_since(renewed) > interval + RENEWAL_TIME)
}
