//! The main benchmark: a cluster's life. Deployments with their Services and ConfigMaps are deployed on simulated nodes, rolled to a
//! new image and deleted. Webhooks mutate and validate every pod, and a policy and a further webhook match other resources. It reports
//! the CPU time of the whole control plane, events included, and works on any Kubernetes.

pub(crate) mod api;
pub(crate) mod nodes;
pub(crate) mod objects;
pub mod simulate;
pub mod soak;
mod webhook;

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use futures::{StreamExt, TryStreamExt, stream};
use serde_json::{Value, json};
use tokio::task::JoinSet;

use crate::load::process::{Usage, anonymous_memory, raise_file_limit};
use crate::load::{Target, TargetFlags};
use api::Api;

const CORE: &str = "/api/v1/namespaces/shop";
const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/shop/deployments";
const IN_FLIGHT: usize = 8;
const PHASE_TIMEOUT: Duration = Duration::from_secs(1800);

#[derive(Debug, clap::Args)]
#[group(skip)]
pub struct Flags {
    #[command(flatten)]
    target: TargetFlags,
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u16).range(1..))]
    nodes: u16,
    /// As many as nodes, unless given
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..))]
    deployments: Option<u16>,
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u16).range(1..))]
    replicas: u16,
    /// Leave out the webhooks that see pods
    #[arg(long)]
    no_pod_webhooks: bool,
    /// The processes of the control plane
    #[arg(long, value_name = "PID", value_delimiter = ',', required = true)]
    server_pid: Vec<u32>,
}

pub async fn run(flags: Flags) -> Result<()> {
    raise_file_limit()?;

    let target = flags.target.resolve()?;
    let pods = Arc::new(AtomicUsize::new(0));
    let mut tasks = JoinSet::new();
    let api = prepare(&target).await?;
    if !flags.no_pod_webhooks {
        tasks.spawn(webhook::Webhook::register(&api).await?.run());
    }
    for number in 0..flags.nodes {
        tasks.spawn(nodes::Node::register(&target, number, pods.clone()).await?.run());
    }
    let workload = Workload { api, pods, deployments: flags.deployments.unwrap_or(flags.nodes), flags };
    tokio::select! {
        result = workload.measure() => result,
        Some(ended) = tasks.join_next() => ended?.context("a simulated node or the webhook"),
    }
}

async fn prepare(target: &Target) -> Result<Api> {
    let api = Api::connect(target).await?;
    api.create("/api/v1/namespaces", &json!({"metadata": {"name": "shop"}})).await?;
    for (resource, object) in objects::admission() {
        api.create(&format!("/apis/admissionregistration.k8s.io/v1/{resource}"), &object).await?;
    }
    Ok(api)
}

struct Workload {
    api: Api,
    flags: Flags,
    deployments: u16,
    /// How many pods the nodes have.
    pods: Arc<AtomicUsize>,
}

impl Workload {
    async fn measure(&self) -> Result<()> {
        let Flags { nodes, replicas, .. } = self.flags;
        println!("{nodes} nodes, {} Deployments of {replicas} replicas", self.deployments);
        self.until_untainted().await?;
        let mut sum = self.phase("deploy", self.deploy()).await?;
        self.check_admission().await?;
        sum += self.phase("roll", self.roll()).await?;
        let memory = anonymous_memory(&self.flags.server_pid)? / 1_000_000;
        sum += self.phase("delete", self.delete()).await?;
        println!(
            "sum     {sum:6.1} ms of CPU for each pod; {memory} MB of anonymous memory after the rollout"
        );
        Ok(())
    }

    /// Returns the milliseconds of CPU time for each pod.
    async fn phase(&self, name: &str, work: impl Future<Output = Result<()>>) -> Result<f64> {
        let (before, began) = (Usage::of(&self.flags.server_pid)?, Instant::now());
        tokio::time::timeout(PHASE_TIMEOUT, work).await.with_context(|| format!("{name} does not end"))??;
        let took = began.elapsed().as_secs_f64();
        self.until_events_are_written().await?;
        let cpu = Usage::of(&self.flags.server_pid)?.since(&before).cpu;
        let each = cpu.as_secs_f64() * 1000.0 / self.replicas() as f64;
        println!("{name:7} {each:6.1} ms of CPU for each pod, {took:.1} s");
        Ok(each)
    }

    async fn check_admission(&self) -> Result<()> {
        let missed = self.api.get(&format!("{CORE}/pods?limit=1&labelSelector=!{}", webhook::LABEL)).await?;
        ensure!(self.flags.no_pod_webhooks || missed["items"][0].is_null(), "the webhook has missed a pod");
        Ok(())
    }

    fn replicas(&self) -> usize {
        usize::from(self.deployments) * usize::from(self.flags.replicas)
    }

    async fn deploy(&self) -> Result<()> {
        self.for_each(|app| async move {
            self.api.create(&format!("{CORE}/configmaps"), &objects::config_map(app)).await?;
            self.api.create(&format!("{CORE}/services"), &objects::service(app)).await?;
            self.api.create(DEPLOYMENTS, &objects::deployment(app, self.flags.replicas)).await
        })
        .await?;
        self.until_rolled_out().await
    }

    async fn roll(&self) -> Result<()> {
        self.for_each(|app| async move {
            self.api.patch(&format!("{DEPLOYMENTS}/{}", objects::name(app)), &objects::new_image(app)).await
        })
        .await?;
        self.until_rolled_out().await
    }

    async fn delete(&self) -> Result<()> {
        self.for_each(|app| async move {
            for collection in [DEPLOYMENTS, &format!("{CORE}/services"), &format!("{CORE}/configmaps")] {
                self.api.delete(&format!("{collection}/{}", objects::name(app))).await?;
            }
            Ok(())
        })
        .await?;
        self.until_pods_are(0).await;
        Ok(())
    }

    async fn for_each<F: Future<Output = Result<()>>>(&self, work: impl Fn(u16) -> F) -> Result<()> {
        stream::iter(0..self.deployments).map(work).buffer_unordered(IN_FLIGHT).try_collect().await
    }

    async fn until_rolled_out(&self) -> Result<()> {
        let mut done = HashSet::new();
        let mut watch = self.api.watch(DEPLOYMENTS, "");
        while done.len() < usize::from(self.deployments) {
            let (_, deployment) = watch.next().await?;
            let (metadata, status) = (&deployment["metadata"], &deployment["status"]);
            let counts = ["replicas", "updatedReplicas", "availableReplicas"];
            if status["observedGeneration"] == metadata["generation"]
                && counts.iter().all(|count| status[count] == self.flags.replicas)
            {
                done.insert(metadata["name"].to_string());
            }
        }
        self.until_pods_are(self.replicas()).await;
        Ok(())
    }

    async fn until_pods_are(&self, count: usize) {
        while self.pods.load(Ordering::Relaxed) != count {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// A new node has a taint until the node controller has seen that it is Ready.
    async fn until_untainted(&self) -> Result<()> {
        let mut untainted = HashSet::new();
        let mut watch = self.api.watch("/api/v1/nodes", "");
        while untainted.len() < usize::from(self.flags.nodes) {
            let (_, node) = tokio::time::timeout(PHASE_TIMEOUT, watch.next()).await??;
            if node["spec"]["taints"].is_null() {
                untainted.insert(node["metadata"]["name"].to_string());
            }
        }
        Ok(())
    }

    /// Components queue their events, and write them after their work.
    async fn until_events_are_written(&self) -> Result<()> {
        let (mut before, deadline) = (Value::Null, Instant::now() + PHASE_TIMEOUT);
        loop {
            let list = self.api.get(&format!("{CORE}/events?limit=1")).await?;
            let count = json!([list["metadata"]["remainingItemCount"]]);
            if count == before {
                return Ok(());
            }
            ensure!(Instant::now() < deadline, "events keep coming");
            before = count;
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    }
}
