//! A cluster of up to upstream's largest supported size: fills it with pods, scrapes its metrics, and kills its server.
//!
//! Each simulated node has its own connection, identity, watches and Lease. The server must know the static tokens of
//! [`tokens`]. The benchmark works on any Kubernetes.

mod applications;
mod link;
mod node;
mod reflector;
mod tally;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use futures::{StreamExt, TryStreamExt, stream};
use serde_json::{Value, json};
use tokio::task::JoinSet;

use crate::load::process::{self, Usage, anonymous_memory};
use crate::load::{Target, TargetFlags};
use crate::workload::objects;
use applications::Application;
use link::{Link, persistently};
use node::Node;
use reflector::Reflector;
use tally::Tally;

const IN_FLIGHT: usize = 8;
const WAITING_PODS_MAX: usize = 1000;
/// The benchmark fails if something that it waits for takes longer.
const PATIENCE: Duration = Duration::from_secs(600);
const POLL: Duration = Duration::from_millis(100);
const PROXY_USER: &str = "system:kube-proxy";
/// The object that the administrator reads and writes.
const NOTES: &str = "/api/v1/namespaces/load-0/configmaps/notes";

#[derive(Debug, clap::Args)]
#[group(skip)]
pub struct Flags {
    #[command(flatten)]
    target: TargetFlags,
    /// Further servers of the same cluster, such as https://127.0.0.1:6444
    #[arg(long, value_name = "URL", value_delimiter = ',')]
    other_servers: Vec<http::Uri>,
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=15_000))]
    nodes: u16,
    /// What `testkit node-tokens` was given
    #[arg(long, env = "NODE_SECRET")]
    secret: String,
    /// A file with the ids of the control plane's processes, which is read again after a restart
    #[arg(long, value_name = "FILE")]
    server_pids: PathBuf,
    /// A shell command that kills a server, which something else starts again
    #[arg(long, value_name = "COMMAND")]
    kill: Option<String>,
    /// How long the idle cluster and the scrape's effects are measured; a restart's effects, twice as long
    #[arg(long, default_value_t = 60)]
    seconds: u64,
}

/// The lines of a `--token-auth-file` for the nodes and their proxies.
pub fn tokens(nodes: u16, secret: &str) -> String {
    let of_nodes = (0..nodes).map(|n| format!("{secret}-{n},system:node:node-{n},node-{n},system:nodes\n"));
    of_nodes.chain([format!("{secret}-proxy,{PROXY_USER},proxy\n")]).collect()
}

pub async fn run(flags: Flags) -> Result<()> {
    process::raise_file_limit()?;

    let servers = |first: Target| -> Result<Vec<Target>> {
        let others = flags.other_servers.iter().map(|url| first.at(url));
        [Ok(first.clone())].into_iter().chain(others).collect()
    };
    let admin = Link::new(servers(flags.target.resolve()?)?, 0);
    let anonymous = servers(flags.target.resolve_without_credentials()?)?;
    let cluster = Cluster { flags, admin, anonymous, tally: Arc::default() };

    let mut nodes = cluster.start_nodes().await?;
    tokio::select! {
        result = cluster.measure() => result,
        Some(ended) = nodes.join_next() => ended?.context("a simulated node"),
    }
}

struct Cluster {
    flags: Flags,
    admin: Arc<Link>,
    /// The servers, without credentials.
    anonymous: Vec<Target>,
    tally: Arc<Tally>,
}

impl Cluster {
    fn link(&self, user: &str, number: u16) -> Result<Arc<Link>> {
        let token = format!("{}-{user}", self.flags.secret);
        let servers: Result<_> = self.anonymous.iter().map(|server| server.with_token(&token)).collect();
        Ok(Link::new(servers?, number.into()))
    }

    fn pids(&self) -> Result<Vec<u32>> {
        let file = &self.flags.server_pids;
        let text = std::fs::read_to_string(file).with_context(|| format!("read {}", file.display()))?;
        Ok(text.split_whitespace().map(str::parse).collect::<Result<_, _>>()?)
    }

    fn megabytes(&self) -> Result<u64> {
        Ok(anonymous_memory(&self.pids()?)? / 1_000_000)
    }

    fn cpu_since(&self, before: &Usage) -> Result<f64> {
        Ok(Usage::of(&self.pids()?)?.since(before).cpu.as_secs_f64())
    }

    async fn start_nodes(&self) -> Result<JoinSet<Result<()>>> {
        let mut tasks = JoinSet::new();
        let register = |number: u16| async move {
            Node::register(self.link(&number.to_string(), number)?, self.tally.clone(), number).await
        };
        let mut registered = stream::iter(0..self.flags.nodes).map(register).buffer_unordered(IN_FLIGHT);
        while let Some(node) = registered.try_next().await? {
            tasks.spawn(node.run());
        }

        // Every node also has a proxy.
        for number in 0..self.flags.nodes {
            let link = self.link("proxy", number)?;
            for path in ["/api/v1/services", "/apis/discovery.k8s.io/v1/endpointslices"] {
                let (link, tally) = (link.clone(), self.tally.clone());
                let collection = format!("{path}?labelSelector=!service.kubernetes.io/headless");
                tasks.spawn(async move {
                    match (Reflector { link: &link, tally: &tally, collection }).run(|_| {}).await {}
                });
            }
        }
        Ok(tasks)
    }

    async fn measure(&self) -> Result<()> {
        let plan = applications::plan(self.flags.nodes);
        let pods: usize = plan.iter().map(|application| usize::from(application.replicas)).sum();
        println!("{} nodes with their proxies; {pods} pods in {} Deployments", self.flags.nodes, plan.len());

        self.prepare().await?;
        self.tally.forget_requests();
        self.with_administrator(self.fill(&plan, pods)).await?;
        self.tally.report();
        self.check_available().await?;

        let idle_cpu = self.idle().await?;
        self.scrape(idle_cpu).await?;
        if let Some(kill) = &self.flags.kill {
            self.restart(kill).await?;
        }
        Ok(())
    }

    /// Creates the namespaces, and waits until the node controller has seen that all nodes are ready.
    async fn prepare(&self) -> Result<()> {
        for namespace in 0..applications::namespaces(self.flags.nodes) {
            self.admin
                .create("/api/v1/namespaces", &json!({"metadata": {"name": format!("load-{namespace}")}}))
                .await?;
        }
        self.admin
            .create("/api/v1/namespaces/load-0/configmaps", &json!({"metadata": {"name": "notes"}}))
            .await?;

        until("the nodes' taints are removed", Duration::from_secs(2), async || {
            let nodes = self.admin.get("/api/v1/nodes").await?;
            Ok(memchr::memmem::find(&nodes, br#""taints":["#).is_none())
        })
        .await
    }

    /// Runs `work` while an administrator reads, writes or lists 500 pods, ten times a second.
    async fn with_administrator(&self, work: impl Future<Output = Result<()>>) -> Result<()> {
        let administer = async {
            let mut requests = JoinSet::new();
            for turn in 0..u64::MAX {
                tokio::time::sleep(Duration::from_millis(100)).await;
                while requests.try_join_next().is_some() {}

                let (admin, tally) = (self.admin.clone(), self.tally.clone());
                requests.spawn(async move {
                    let patch = json!({"data": {"turn": turn.to_string()}});
                    match turn % 3 {
                        0 => tally.timed("read", admin.get(NOTES)).await.map(drop),
                        1 => tally.timed("write", admin.patch(NOTES, &patch)).await,
                        _ => tally.timed("list", admin.get("/api/v1/pods?limit=500")).await.map(drop),
                    }
                });
            }
        };

        tokio::select! {
            result = work => result,
            () = administer => Ok(()),
        }
    }

    async fn fill(&self, plan: &[Application], pods: usize) -> Result<()> {
        let (before, began) = (Usage::of(&self.pids()?)?, Instant::now());
        let started = || self.tally.started_pods.load(Ordering::Relaxed);

        let mut wanted = 0;
        let deployments = plan.iter().map(|application| {
            wanted += usize::from(application.replicas);
            let wanted = wanted;
            async move {
                until("waiting pods start", POLL, async || Ok(wanted <= started() + WAITING_PODS_MAX))
                    .await?;
                self.deploy(application).await
            }
        });
        stream::iter(deployments).buffer_unordered(IN_FLIGHT).try_collect::<()>().await?;
        until("the last pods start", POLL, async || Ok(started() >= pods)).await?;
        let seconds = began.elapsed().as_secs();

        // The controllers still write statuses, endpoints and events for the last pods.
        tokio::time::sleep(Duration::from_secs(5)).await;
        let each = self.cpu_since(&before)? * 1000.0 / pods as f64;
        println!(
            "fill: {each:.1} ms of CPU for each pod, {seconds} s, {} MB of anonymous memory",
            self.megabytes()?
        );
        Ok(())
    }

    async fn deploy(&self, application: &Application) -> Result<()> {
        let &Application { namespace, number, replicas } = application;
        let core = format!("/api/v1/namespaces/load-{namespace}");

        let mut wanted = vec![(format!("{core}/configmaps"), objects::config_map(number))];
        if application.has_service() {
            wanted.push((format!("{core}/services"), objects::service(number)));
        }
        wanted.push((deployments_of(namespace), objects::deployment(number, replicas)));

        for (path, object) in &wanted {
            persistently(|| self.admin.create(path, object)).await?;
        }
        Ok(())
    }

    async fn check_available(&self) -> Result<()> {
        for namespace in 0..applications::namespaces(self.flags.nodes) {
            until("all Deployments are available", Duration::from_secs(2), async || {
                let list: Value = serde_json::from_slice(&self.admin.get(&deployments_of(namespace)).await?)?;
                let mut deployments = list["items"].as_array().into_iter().flatten();
                Ok(deployments.all(|it| it["status"]["availableReplicas"] == it["spec"]["replicas"]))
            })
            .await?;
        }
        Ok(())
    }

    /// Returns the CPU seconds that the idle cluster takes in the time of a measurement.
    async fn idle(&self) -> Result<f64> {
        let before = Usage::of(&self.pids()?)?;
        tokio::time::sleep(Duration::from_secs(self.flags.seconds)).await;

        let cpu = self.cpu_since(&before)?;
        let per_minute = cpu * 60.0 / self.flags.seconds as f64;
        println!("idle: {per_minute:.1} s of CPU a minute, {} MB of anonymous memory", self.megabytes()?);
        Ok(cpu)
    }

    /// Measures what one scrape adds, including any work that it starts in the background.
    async fn scrape(&self, idle_cpu: f64) -> Result<()> {
        let (before, megabytes, began) = (Usage::of(&self.pids()?)?, self.megabytes()?, Instant::now());
        let scraping = async {
            self.admin.get("/metrics").await?;
            Ok(began.elapsed().as_secs_f64())
        };
        let sampling = async {
            let mut peak = megabytes;
            while began.elapsed().as_secs() < self.flags.seconds {
                peak = peak.max(self.megabytes()?);
                tokio::time::sleep(POLL).await;
            }
            anyhow::Ok(peak)
        };
        let (seconds, peak) = tokio::try_join!(scraping, sampling)?;

        // Both CPU times are printed, because a cheap scrape costs less than the idle time varies.
        let (cpu, more) = (self.cpu_since(&before)?, peak - megabytes);
        println!(
            "scrape of /metrics: answered in {seconds:.1} s; {cpu:.1} s of CPU instead of {idle_cpu:.1} s, and at most \
             {more} MB more than idle"
        );
        Ok(())
    }

    async fn restart(&self, kill: &str) -> Result<()> {
        let status = tokio::process::Command::new("sh").args(["-c", kill]).status().await?;
        ensure!(status.success(), "--kill: {status}");
        let killed = Instant::now();

        // A write also needs the store's quorum, which /readyz of a surviving server may still assume.
        until("the server is ready again", POLL, async || {
            let asking = async {
                self.admin.get("/readyz").await?;
                self.admin.patch(NOTES, &json!({"data": {"turn": "restart"}})).await
            };
            Ok(matches!(tokio::time::timeout(Duration::from_secs(1), asking).await, Ok(Ok(()))))
        })
        .await?;
        println!("restart: ready {:.1} s after the kill", killed.elapsed().as_secs_f64());

        self.tally.forget_requests();
        self.with_administrator(async {
            tokio::time::sleep(Duration::from_secs(2 * self.flags.seconds)).await;

            // Some watch has always just timed out, and is being opened again.
            let nearly_none = usize::from(self.flags.nodes) / 100;
            let missing = || self.tally.missing_watches.load(Ordering::Relaxed);
            until("the nodes watch again", POLL, async || Ok(missing() <= nearly_none)).await
        })
        .await?;

        let (cpu, seconds) = (self.cpu_since(&Usage::default())?, killed.elapsed().as_secs());
        println!(
            "  after {seconds} s all nodes watch again; {} MB; {cpu:.0} s of CPU since the start",
            self.megabytes()?
        );
        self.tally.report();
        Ok(())
    }
}

fn deployments_of(namespace: usize) -> String {
    format!("/apis/apps/v1/namespaces/load-{namespace}/deployments")
}

async fn until(what: &str, pause: Duration, holds: impl AsyncFn() -> Result<bool>) -> Result<()> {
    let began = Instant::now();
    while !holds().await? {
        ensure!(began.elapsed() < PATIENCE, "gave up waiting until {what}");
        tokio::time::sleep(pause).await;
    }
    Ok(())
}
