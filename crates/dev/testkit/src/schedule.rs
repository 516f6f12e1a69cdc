//! Measures how fast pods are bound, on a control plane with fake nodes.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use futures::{StreamExt, TryStreamExt, stream};
use k8s_openapi::api::core::v1::{Event, Node, Pod};
use kube::Api;
use kube::api::ListParams;
use serde_json::json;

use crate::load::connection::Connection;
use crate::load::process::{Usage, anonymous_memory};
use crate::load::{Request, Target};

const TIMEOUT: Duration = Duration::from_secs(300);
const IN_FLIGHT: usize = 64;
const CONNECTIONS: usize = 2;
const SAMPLES: usize = 100;

#[derive(Debug, clap::Args)]
pub struct Flags {
    /// Kubeconfig for connecting to the API server
    #[arg(long)]
    kubeconfig: PathBuf,
    #[arg(long, default_value_t = 5000)]
    nodes: usize,
    #[arg(long, default_value_t = 5000)]
    pods: usize,
    #[arg(long, value_enum, default_value_t)]
    kind: Kind,
    /// Also make the lease that each node's kubelet has
    #[arg(long)]
    leases: bool,
    /// Also wait for the scheduler's events, which it writes after its decisions; at most 10,000 pods
    #[arg(long)]
    events: bool,
    /// Processes whose CPU time is reported
    #[arg(long, value_name = "PID")]
    server_pid: Vec<u32>,
}

/// The scheduling constraints of the generated pods.
#[derive(Clone, Copy, Debug, Default, PartialEq, clap::ValueEnum)]
enum Kind {
    /// No constraints
    #[default]
    Plain,
    /// Anti-affinity: at most one pod per node
    Apart,
    /// Topology spread over three zones
    Spread,
    /// Requests that exceed every node's capacity
    TooLarge,
}

pub async fn run(flags: Flags) -> Result<()> {
    let client = crate::pods::connect(&flags.kubeconfig).await?;
    let nodes: Api<Node> = Api::all(client.clone());
    let events: Api<Event> = Api::default_namespaced(client.clone());
    let pods: Api<Pod> = Api::default_namespaced(client);
    let target = Target::from_kubeconfig(&flags.kubeconfig)?;
    let mut connections = Vec::new();
    for _ in 0..CONNECTIONS {
        connections.push(Connection::open(&target).await?);
    }
    let before = Used::now(&flags)?;
    create(&connections, "/api/v1/nodes", (0..flags.nodes).map(node)).await?;
    // A new node is tainted until the node controller has seen that it is Ready. Nodes are untainted in order, so checking a sample is enough.
    for i in (0..flags.nodes).step_by(flags.nodes.div_ceil(SAMPLES).max(1)).chain(flags.nodes.checked_sub(1))
    {
        let tainted = || async {
            let node = nodes.get(&format!("node-{i}")).await?;
            anyhow::Ok(usize::from(node.spec.is_some_and(|s| s.taints.is_some())))
        };
        none_left("nodes are tainted", tainted).await?;
    }
    report(&flags, &before, "node", flags.nodes)?;
    if flags.leases {
        let before = Used::now(&flags)?;
        let path = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";
        create(&connections, path, (0..flags.nodes).map(lease)).await?;
        report(&flags, &before, "lease", flags.nodes)?;
    }
    let before = Used::now(&flags)?;
    let began = Instant::now();
    create(&connections, "/api/v1/namespaces/default/pods", (0..flags.pods).map(pods_of(flags.kind))).await?;
    let created = began.elapsed();
    let unbound = || async {
        let some = ListParams::default().fields("spec.nodeName=").limit(1);
        let found = pods.list_metadata(&some).await?;
        anyhow::Ok(found.items.len() + found.metadata.remaining_item_count.unwrap_or(0) as usize)
    };
    // Pods are scheduled in creation order.
    let undecided = || async {
        let last = pods.get(&format!("pod-{}", flags.pods.saturating_sub(1))).await?;
        anyhow::Ok(usize::from(last.status.is_none_or(|s| s.conditions.is_none_or(|c| c.is_empty()))))
    };
    match flags.kind {
        Kind::TooLarge => none_left("pods are undecided", undecided).await?,
        _ => none_left("pods have no node", unbound).await?,
    }
    let took = began.elapsed().as_secs_f64();
    println!(
        "{} pods ({:?}) on {} nodes, create to decision: {took:.2} s, {:.0} pods/s (created within {:.2} s)",
        flags.pods,
        flags.kind,
        flags.nodes,
        flags.pods as f64 / took,
        created.as_secs_f64()
    );
    report(&flags, &before, "pod", flags.pods)?;
    if flags.events {
        let missing = || async {
            let last = format!("involvedObject.name=pod-{}", flags.pods.saturating_sub(1));
            let found = events.list_metadata(&ListParams::default().fields(&last)).await?;
            anyhow::Ok(usize::from(found.items.is_empty()))
        };
        none_left("event is missing", missing).await?;
        report(&flags, &before, "pod with its event", flags.pods)?;
    }
    Ok(())
}

/// CPU time and memory of the server up to now.
struct Used {
    cpu: Usage,
    memory: u64,
}

impl Used {
    fn now(flags: &Flags) -> Result<Used> {
        Ok(Used { cpu: Usage::of(&flags.server_pid)?, memory: anonymous_memory(&flags.server_pid)? })
    }
}

fn report(flags: &Flags, before: &Used, what: &str, count: usize) -> Result<()> {
    if flags.server_pid.is_empty() || count == 0 {
        return Ok(());
    }
    let now = Used::now(flags)?;
    let cpu = (now.cpu.since(&before.cpu).cpu / count as u32).as_micros();
    let memory = now.memory.saturating_sub(before.memory) / count as u64;
    println!(
        "the server for each {what}: {cpu}µs of CPU, {memory} B more memory; {} MB in all",
        now.memory / 1_000_000
    );
    Ok(())
}

/// Polls until nothing is left.
async fn none_left<F: Future<Output = Result<usize>>>(what: &str, mut left: impl FnMut() -> F) -> Result<()> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let left = left().await?;
        if left == 0 {
            return Ok(());
        }
        if Instant::now() > deadline {
            bail!("{left} {what} after {TIMEOUT:?}");
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Creates objects, [`IN_FLIGHT`] at a time, at little cost for this process: it shares the machine with the server.
async fn create(connections: &[Connection], path: &str, objects: impl Iterator<Item = String>) -> Result<()> {
    let requests = objects.enumerate().map(|(i, object)| {
        let connection = &connections[i % connections.len()];
        async move {
            let (code, body) = connection.send(Request::create_from_json(path.to_owned(), object)).await?;
            ensure!(code.is_success(), "create at {path}: {code} {}", String::from_utf8_lossy(&body));
            Ok(())
        }
    });
    stream::iter(requests).buffer_unordered(IN_FLIGHT).try_collect().await
}

pub(crate) fn node(i: usize) -> String {
    let now = k8s_openapi::jiff::Timestamp::now();
    let resources = json!({"cpu": "32", "memory": "256Gi", "pods": "110"});
    json!({
        "apiVersion": "v1", "kind": "Node",
        "metadata": {"name": format!("node-{i}"), "labels": {"kubernetes.io/hostname": format!("node-{i}"),
            "topology.kubernetes.io/zone": format!("zone-{}", i % 3)}},
        "status": {"capacity": resources, "allocatable": resources, "conditions": [{"type": "Ready", "status": "True",
            "reason": "KubeletReady", "message": "", "lastHeartbeatTime": now, "lastTransitionTime": now}]},
    }).to_string()
}

pub(crate) fn lease(i: usize) -> String {
    let name = format!("node-{i}");
    let now = format!("{:.6}", k8s_openapi::jiff::Timestamp::now());
    json!({
        "apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": {"name": name},
        "spec": {"holderIdentity": name, "leaseDurationSeconds": 40, "renewTime": now},
    })
    .to_string()
}

/// Returns the JSON of a pod by its number. The pod is built once: this process takes its CPU time from the server.
fn pods_of(kind: Kind) -> impl Fn(usize) -> String {
    let mut pod = json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": "pod-NUMBER", "labels": {"app": "scheduled"}},
        "spec": {"containers": [{"name": "c", "image": "pause",
            "resources": {"requests": {"cpu": "100m", "memory": "100Mi"}}}]},
    });
    let own = json!({"matchLabels": {"app": "scheduled"}});
    match kind {
        Kind::Plain => {}
        Kind::Apart => {
            pod["spec"]["affinity"] = json!({"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution":
                [{"labelSelector": own, "topologyKey": "kubernetes.io/hostname"}]}});
        }
        Kind::Spread => {
            pod["spec"]["topologySpreadConstraints"] = json!([{"maxSkew": 5, "labelSelector": own,
                "topologyKey": "topology.kubernetes.io/zone", "whenUnsatisfiable": "DoNotSchedule"}]);
        }
        Kind::TooLarge => pod["spec"]["containers"][0]["resources"]["requests"]["cpu"] = "64".into(),
    }
    let template = pod.to_string();
    move |i| template.replace("NUMBER", &i.to_string())
}
