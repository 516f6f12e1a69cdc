//! One run of the command: its lock, its ways to the machines, and the removal of all that it has made.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use client::{ApiError, JsonApi};
use image_transfer::Cluster;
use k8s_openapi::api::authorization::v1::{
    ResourceAttributes, SelfSubjectAccessReview, SelfSubjectAccessReviewSpec,
};
use k8s_openapi::api::core::v1::Node;
use membership::members::{self, Server};
use parking_lot::Mutex;
use terminal::note;
use tokio::task::JoinSet;
use why::Overview;

use crate::batches::is_ready;
use crate::config::Config;
use crate::fleet::Fleet;
use crate::image;
use crate::lock::Lock;
use crate::pods::{self, TargetNode, Task};
use crate::remote::{Answer, Remote};
use crate::waiting::{Setback, for_each, until};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

pub struct Session {
    pub api: JsonApi,
    timeout: Duration,
    config: Config,
    streams: kube::Client,
    lock: Lock,
    /// Distinguishes this run's objects from those of others.
    run: String,
    /// Numbers the Jobs.
    jobs: AtomicUsize,
    /// By the names of their machines.
    remotes: Mutex<BTreeMap<String, Arc<Remote>>>,
    keeping: Mutex<JoinSet<()>>,
}

impl Session {
    /// Fails unless the user is an administrator, and no other upgrade runs.
    pub async fn begin(config: &Config, timeout: Duration) -> Result<Session> {
        let mut config = config.clone();
        config.kube.default_retry = false;
        let api = JsonApi::new(client::connect(config.kube.clone())?).with_timeout(REQUEST_TIMEOUT);
        let streams = client::connect_for_uploads(config.kube.clone())?;
        check_administrator(&api).await?;

        let run = format!("{:06x}", rand::random_range(0..1_u32 << 24));
        let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
        let lock = Lock::take(&api, format!("process {} on {}", std::process::id(), host.trim())).await?;

        let (jobs, remotes, keeping) = Default::default();
        Ok(Session { api, timeout, config, streams, lock, run, jobs, remotes, keeping })
    }

    /// Loads the pods' image, and ends the pods of earlier runs. Returns whether there were any.
    pub async fn prepare(&self) -> Result<bool> {
        self.images()
            .await?
            .add_temporary(&image::archive()?)
            .await
            .context("load the image of the helper pods")?;
        pods::delete_earlier(&self.api, &self.run).await.context("delete the Jobs of an earlier upgrade")
    }

    async fn images(&self) -> Result<Cluster> {
        Cluster::through_api(self.config.cluster.clone(), self.config.kube.clone(), None).await
    }

    /// Makes a way to a machine. Its helper starts with the first call.
    pub fn add_remote(
        &self,
        place: TargetNode,
        idle_limit: Duration,
        keep_interval: Duration,
    ) -> Arc<Remote> {
        let helper = Task::helper(&self.run, self.jobs.fetch_add(1, Ordering::Relaxed), &place, idle_limit);
        let (api, streams, lost_lock) = (self.api.clone(), self.streams.clone(), self.lock.lost.clone());
        let remote = Arc::new(Remote::new(place, helper, api, streams, lost_lock, keep_interval));

        self.remotes.lock().insert(remote.name().to_owned(), remote.clone());
        self.keeping.lock().spawn(remote.clone().keep());
        remote
    }

    pub fn remote(&self, node: &str) -> Result<Arc<Remote>, Setback> {
        let remote = self.remotes.lock().get(node).cloned();
        remote.ok_or_else(|| Setback::Failed(format!("there is no way to {node}")))
    }

    fn all_remotes(&self) -> Vec<Arc<Remote>> {
        self.remotes.lock().values().cloned().collect()
    }

    /// Runs `work` while the helpers' Jobs do not exist. The machines keep their files, and obey the same command.
    pub async fn without_helpers(&self, work: impl Future<Output = Result<()>>) -> Result<()> {
        let remotes = self.all_remotes();
        self.keeping.lock().abort_all();
        if let Err(error) = pods::delete_own(&self.api, &self.run, &BTreeSet::new()).await {
            tracing::debug!(%error, "cannot end the helpers");
        }
        let outcome = work.await;

        // All start now, as a release on trial may be unable to start them.
        let starts = remotes.iter().map(async |remote| {
            remote.forget_pod();
            let started = until(self.timeout, async || remote.ask("status", &[]).await).await;
            self.keeping.lock().spawn(remote.clone().keep());
            started.with_context(|| format!("nothing was changed, as {} does not answer", remote.name()))
        });
        let started: Result<Vec<_>> = for_each(starts).await.into_iter().collect();
        outcome.and(started.map(drop))
    }

    /// Removes the files, pods and image, and releases the lock.
    pub async fn end(self) {
        self.keeping.lock().abort_all();
        if let Err(error) = self.clean_up().await {
            note!("warning: cannot clean up: {error:#}. The pods and their files go away by themselves");
        }
        self.lock.release().await;
    }

    async fn clean_up(&self) -> Result<()> {
        // Without the API, every machine would be called in vain.
        self.api.get("/version").await?;

        let mut remotes = self.all_remotes();
        let is_overtaken = self.lock.lost.is_cancelled();
        remotes.retain(|remote| remote.is_claimed.load(Ordering::Relaxed) && !is_overtaken);

        // A helper that stays removes its machine's files later.
        let answers = for_each(remotes.iter().map(|remote| remote.ask("clean", &[]))).await;
        let uncleaned = remotes.iter().zip(answers).filter(|(_, answer)| answer.is_err());
        let kept: BTreeSet<&str> = uncleaned.map(|(remote, _)| remote.helper.name.as_str()).collect();
        let deleted = pods::delete_own(&self.api, &self.run, &kept).await;

        if !is_overtaken && kept.is_empty() {
            self.images().await?.delete_temporary(image::NAME).await?;
        }
        deleted
    }
}

impl Fleet for Session {
    type Probe = Task;

    fn timeout(&self) -> Duration {
        self.timeout
    }

    async fn members(&self) -> Result<Vec<Server>, ApiError> {
        self.api.get_as(members::PATH).await
    }

    async fn unready_nodes(&self) -> Result<BTreeSet<String>, ApiError> {
        let nodes: Vec<Node> = self.api.list_all().await?;
        Ok(nodes.into_iter().filter(|node| !is_ready(node)).filter_map(|node| node.metadata.name).collect())
    }

    async fn problems(&self) -> Overview {
        Box::pin(health::report(self.api.kube())).await.overview
    }

    async fn ask(&self, machine: &str, verb: &str, arguments: &[String]) -> Result<Answer, Setback> {
        self.remote(machine)?.ask(verb, arguments).await
    }

    async fn inspect(&self, machine: &str) -> Result<Answer, Setback> {
        self.remote(machine)?.run("inspect", &[], None).await
    }

    fn new_probe(&self, machine: &str) -> Result<Task, Setback> {
        let number = self.jobs.fetch_add(1, Ordering::Relaxed);
        Ok(Task::probe(&self.run, number, &self.remote(machine)?.place, self.timeout * 2))
    }

    async fn check_probe(&self, probe: &Task) -> Result<(), Setback> {
        probe.running_pod(&self.api).await?;
        // The end of the session tries again.
        let _ = probe.delete(&self.api).await;
        Ok(())
    }

    fn set_kept(&self, machine: &str, is_kept: bool) {
        if let Ok(remote) = self.remote(machine) {
            remote.is_kept.store(is_kept, Ordering::Relaxed);
            *remote.last_status.lock() = None;
        }
    }

    fn last_status(&self, machine: &str) -> Option<Answer> {
        self.remote(machine).ok()?.last_status.lock().clone()
    }
}

async fn check_administrator(api: &JsonApi) -> Result<()> {
    let any = || Some("*".to_owned());
    let everything = ResourceAttributes { verb: any(), group: any(), resource: any(), ..Default::default() };
    let review = SelfSubjectAccessReview {
        spec: SelfSubjectAccessReviewSpec { resource_attributes: Some(everything), ..Default::default() },
        ..Default::default()
    };

    let status = api.create_object(&review).await?.status;
    ensure!(
        status.is_some_and(|status| status.allowed),
        "only a cluster administrator can upgrade. Use an administrator's kubeconfig, or sudo on a server"
    );
    Ok(())
}
