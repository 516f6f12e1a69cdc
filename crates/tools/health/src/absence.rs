//! Which nodes do not answer. This comes before the other checks, so that none of them waits for a dead machine.

use std::collections::BTreeSet;
use std::time::Duration;

use api::value::Read as _;
use application::items;
use client::{ApiError, JsonApi};
use futures::StreamExt as _;
use jiff::{SignedDuration, Timestamp};
use liveness::report::{LABEL, NAMESPACE, Report};
use why::{Absence, AbsentNodes, Turns};

use crate::node::Node;

/// The kubelets of this many nodes are asked in one check, and as many again of those that are silent or have had a
/// problem. That covers the largest cluster that has the default pod range. In a larger one, the nodes take turns.
pub const ASKED_MAX: usize = 256;
const NODES_AT_ONCE: usize = 64;
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a kubelet has to show that only its pod network is silent.
const SILENT_ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
/// A kubelet renews its Lease four times within its duration. A renewal may take this long.
const RENEWAL_TIME: SignedDuration = SignedDuration::from_secs(2);
const HEARTBEATS: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";

/// What asking the kubelets has shown.
#[derive(Default)]
pub struct RollCall {
    pub absent: AbsentNodes,
    /// The nodes that are not known to be down, but whose turn it was not.
    pub unasked: BTreeSet<String>,
}

/// The nodes whose kubelets do not answer, as far as the caller may find that out.
pub async fn absent_nodes(client: &kube::Client) -> AbsentNodes {
    let api = JsonApi::new(client.clone());
    let nodes = Node::list(&api).await.unwrap_or_default();
    call_roll(&api, &nodes, &mut Turns::default()).await.absent
}

/// The nodes that are known to be down, to which a command should send no request. Only the silent nodes are asked,
/// and only until their Leases are late.
pub async fn down_nodes(client: &kube::Client) -> BTreeSet<String> {
    let api = JsonApi::new(client.clone()).with_timeout(ANSWER_TIMEOUT);
    let nodes = Node::list(&api).await.unwrap_or_default();
    ask_kubelets(&api, &nodes, &mut Turns::default(), Whom::Silent).await.absent.into_keys().collect()
}

/// Asks the kubelets whose turn it is, except on the nodes that are known to be down.
pub async fn call_roll(api: &JsonApi, nodes: &[Node], turns: &mut Turns) -> RollCall {
    ask_kubelets(api, nodes, turns, Whom::All).await
}

#[derive(Clone, Copy, PartialEq)]
enum Whom {
    All,
    Silent,
}

async fn ask_kubelets(api: &JsonApi, nodes: &[Node], turns: &mut Turns, whom: Whom) -> RollCall {
    if nodes.is_empty() {
        return RollCall::default();
    }

    let api = &api.with_timeout(ANSWER_TIMEOUT);
    // The check of nodes reports a list that cannot be read.
    let reports = silence_reports(api).await.unwrap_or_default();
    let is_silent = |node: &Node| reports.iter().any(|report| report.silent.contains(node.name()));
    let late = without_heartbeat(api, &reports).await;

    let (down, others): (Vec<_>, Vec<_>) =
        nodes.iter().partition(|node| node.has_readiness("Unknown") || late.contains(node.name()));
    let mut absent: AbsentNodes = down.iter().map(|node| (node.name().to_owned(), Absence::Down)).collect();

    turns.suspect(others.iter().filter(|node| is_silent(node)).map(|node| node.id()));
    let callable =
        others.into_iter().filter(|node| node.has_kubelet() && (whom == Whom::All || is_silent(node)));
    let callable = callable.map(|node| (node.id(), node));
    let (due, unasked) = turns.take(callable.collect(), ASKED_MAX);

    // The silent nodes are asked all at once, so they take no other node's place and delay the check only once.
    let (mut of_silent, mut of_others) = (Vec::new(), Vec::new());
    for node in due {
        let calls = if is_silent(node) { &mut of_silent } else { &mut of_others };
        calls.push(async move { Some((node.name().to_owned(), call(api, node.name()).await?)) });
    }
    let of_others = futures::stream::iter(of_others).buffer_unordered(NODES_AT_ONCE).collect::<Vec<_>>();
    let (of_silent, of_others) = tokio::join!(futures::future::join_all(of_silent), of_others);
    absent.extend(of_silent.into_iter().chain(of_others).flatten());

    RollCall { absent, unasked: unasked.into_iter().map(|node| node.name).collect() }
}

/// The silent nodes whose Lease a server has found late, and that have not renewed it since.
async fn without_heartbeat(api: &JsonApi, reports: &[Report]) -> BTreeSet<String> {
    let mut late = BTreeSet::new();
    if reports.iter().all(|report| report.late.is_empty()) {
        return late;
    }

    // The nodes whose Leases cannot be read are asked.
    let _ = items::each(api, HEARTBEATS, &mut |item| {
        let (name, version) = (&*item.summary.metadata.name, &*item.summary.metadata.resource_version);
        if reports.iter().any(|report| report.late.get(name).is_some_and(|seen| seen == version)) {
            late.insert(name.to_owned());
        }
        Ok(())
    })
    .await;
    late
}

/// What the servers have published about the nodes that do not answer their probes.
pub async fn silence_reports(api: &JsonApi) -> Result<Vec<Report>, ApiError> {
    let path = format!("/apis/coordination.k8s.io/v1/namespaces/{NAMESPACE}/leases?labelSelector={LABEL}");
    let leases = api.list(&path).await?;
    Ok(leases.iter().filter_map(|lease| Report::of(&apimachinery::object::typed(lease).ok()?)).collect())
}

/// A machine is down if its kubelet does not answer, and its pod network or its heartbeat has stopped too.
async fn call(api: &JsonApi, name: &str) -> Option<Absence> {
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
        ApiError::Refused { code: 401 | 503, message } => Some(message),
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
    let path = format!("{HEARTBEATS}/{node}");
    let lease = api.get(&path).await.unwrap_or_default();
    let renewed = lease.text("spec.renewTime").parse();
    let interval = SignedDuration::from_secs(lease.int("spec.leaseDurationSeconds").max(40) / 4);
    renewed.is_ok_and(|renewed| Timestamp::now().duration_since(renewed) > interval + RENEWAL_TIME)
}
