//! What use leaves behind in a server. Applications come and go on a simulated node, each with a namespace and a CRD of its
//! own, and then the cluster is idle.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::api::Api;
use super::nodes::Node;
use super::objects;
use crate::load::TargetFlags;
use crate::load::process::{anonymous_memory, cpu_of};

const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const MINUTE: Duration = Duration::from_secs(60);
/// How long a new server takes to return the memory of its start.
const STARTUP: Duration = Duration::from_secs(20);
const STEP_TIMEOUT: Duration = Duration::from_secs(600);
const REPLICAS: u16 = 2;

#[derive(Debug, clap::Args)]
#[group(skip)]
pub struct Flags {
    #[command(flatten)]
    target: TargetFlags,
    #[arg(long, default_value_t = 110)]
    churn_minutes: u32,
    #[arg(long, default_value_t = 10)]
    idle_minutes: u32,
    /// Seconds from one application to the next
    #[arg(long, default_value_t = 10)]
    interval: u64,
    #[arg(long, value_name = "PID")]
    server_pid: u32,
    /// The directory of the store's files
    #[arg(long)]
    store: PathBuf,
}

pub async fn run(flags: Flags) -> Result<()> {
    let target = flags.target.resolve()?;
    let node = Node::register(&target, 0, Arc::default()).await?;
    let soak = Soak { api: Api::connect(&target).await?, flags };
    tokio::select! {
        result = soak.measure() => result,
        ended = node.run() => ended.context("the simulated node"),
    }
}

struct Soak {
    api: Api,
    flags: Flags,
}

impl Soak {
    async fn measure(&self) -> Result<()> {
        sleep(STARTUP).await;
        println!("phase  minute  anonymous MB  series  store MB  CPU seconds");
        let fresh = self.report("fresh", 0).await?;

        let (apps, _) = tokio::try_join!(self.churn(), self.follow("churn", self.flags.churn_minutes))?;
        self.follow("idle", self.flags.idle_minutes).await?;

        let used = self.report("used", self.flags.idle_minutes).await?;
        println!("after {apps} applications: {:.2} times a fresh server's memory", used / fresh);
        Ok(())
    }

    /// Reports each minute, and returns at the end of the last one.
    async fn follow(&self, phase: &str, minutes: u32) -> Result<()> {
        let began = Instant::now();
        for minute in 0..minutes {
            self.report(phase, minute).await?;
            sleep_until(began + MINUTE * (minute + 1)).await;
        }
        Ok(())
    }

    /// Prints a row, and returns the megabytes of memory.
    async fn report(&self, phase: &str, minute: u32) -> Result<f64> {
        let memory = anonymous_memory(&[self.flags.server_pid])? as f64 / 1e6;
        let cpu = cpu_of(self.flags.server_pid)?.as_secs_f64();
        let metrics = self.api.get_bytes("/metrics").await?;
        let series = std::str::from_utf8(&metrics)?.lines().filter(|line| !line.starts_with('#')).count();
        // The store may remove a file meanwhile.
        let files = std::fs::read_dir(&self.flags.store)?.filter_map(|file| file.ok()?.metadata().ok());
        let store = files.map(|file| file.len()).sum::<u64>() as f64 / 1e6;

        println!("{phase:5}  {minute:6}  {memory:12.1}  {series:6}  {store:8.1}  {cpu:11.1}");
        Ok(memory)
    }

    /// Returns the number of applications.
    async fn churn(&self) -> Result<u16> {
        let end = Instant::now() + MINUTE * self.flags.churn_minutes;
        let mut app = 0;
        while Instant::now() < end && app < u16::MAX {
            let next = Instant::now() + Duration::from_secs(self.flags.interval);
            let name = objects::name(app);
            let group = format!("{name}.example.test");
            self.api.create("/api/v1/namespaces", &json!({"metadata": {"name": name}})).await?;
            self.define(&name, &group).await?;
            self.deploy_and_roll(app).await?;

            sleep_until(next).await;
            self.api.delete(&format!("{DEFINITIONS}/widgets.{group}")).await?;
            self.api.delete(&format!("/api/v1/namespaces/{name}")).await?;
            app += 1;
        }
        Ok(app)
    }

    async fn define(&self, namespace: &str, group: &str) -> Result<()> {
        self.api.create(DEFINITIONS, &objects::definition(group)).await?;
        self.until(DEFINITIONS, &format!("widgets.{group}"), |status| {
            let mut conditions = status["conditions"].as_array().into_iter().flatten();
            conditions.any(|condition| condition["type"] == "Established" && condition["status"] == "True")
        })
        .await?;

        let widgets = format!("/apis/{group}/v1/namespaces/{namespace}/widgets");
        self.api.create(&widgets, &objects::widget(group)).await?;
        self.api.get(&widgets).await?;
        // kubectl reads this document when it applies an object.
        self.api.get_bytes(&format!("/openapi/v3/apis/{group}/v1")).await.map(drop)
    }

    async fn deploy_and_roll(&self, app: u16) -> Result<()> {
        let name = objects::name(app);
        let core = format!("/api/v1/namespaces/{name}");
        let deployments = format!("/apis/apps/v1/namespaces/{name}/deployments");
        let jobs = format!("/apis/batch/v1/namespaces/{name}/jobs");
        let is_rolled_out = |status: &Value, generation: u64| {
            let counts = ["replicas", "updatedReplicas", "availableReplicas"];
            status["observedGeneration"] == generation && counts.iter().all(|count| status[count] == REPLICAS)
        };

        self.api.create(&format!("{core}/configmaps"), &objects::config_map(app)).await?;
        self.api.create(&format!("{core}/services"), &objects::service(app)).await?;
        self.api.create(&deployments, &objects::deployment(app, REPLICAS)).await?;
        self.until(&deployments, &name, |status| is_rolled_out(status, 1)).await?;

        self.api.create(&jobs, &objects::job(app)).await?;
        self.until(&jobs, &name, |status| status["succeeded"] == 1).await?;

        self.api.patch(&format!("{deployments}/{name}"), &objects::new_image(app)).await?;
        self.until(&deployments, &name, |status| is_rolled_out(status, 2)).await
    }

    /// Waits until `is_done` accepts the status of an object.
    async fn until(&self, collection: &str, name: &str, is_done: impl Fn(&Value) -> bool) -> Result<()> {
        let mut watch = self.api.watch(collection, &format!("metadata.name%3D{name}"));
        loop {
            let event = timeout(STEP_TIMEOUT, watch.next()).await;
            let (_, object) = event.with_context(|| format!("{collection}/{name} makes no progress"))??;
            if is_done(&object["status"]) {
                return Ok(());
            }
        }
    }
}
