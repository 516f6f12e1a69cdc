//! One run of the command: its lock, its ways to the machines, and the removal of all that it has made.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use client::JsonApi;
use futures::future::join_all;
use image_transfer::Cluster;
use k8s_openapi::api::authorization::v1::{
    ResourceAttributes, SelfSubjectAccessReview, SelfSubjectAccessReviewSpec,
};
use membership::members::{self, Server};
use parking_lot::Mutex;
use terminal::note;
use tokio::task::JoinSet;

use crate::config::Config;
use crate::image;
use crate::lock::Lock;
use crate::pods::{self, Place, Task};
use crate::remote::Remote;
use crate::waiting::{Setback, until};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

pub struct Session {
    pub api: JsonApi,
    /// How long one step on one machine may take.
    pub timeout: Duration,
    config: Config,
    streams: kube::Client,
    lock: Lock,
    /// Distinguishes this run's objects from those of others.
    run: String,
    /// Numbers the Jobs.
    jobs: AtomicUsize,
    remotes: Mutex<Vec<Arc<Remote>>>,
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

    /// The members of the replicated store. A single server has none.
    pub async fn members(&self) -> Result<Vec<Server>, client::ApiError> {
        self.api.get_as(members::PATH).await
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
    pub fn add_remote(&self, place: Place, idle_limit: Duration) -> Arc<Remote> {
        let helper = Task::helper(&self.run, self.jobs.fetch_add(1, Ordering::Relaxed), &place, idle_limit);
        let remote =
            Remote::new(place, helper, self.api.clone(), self.streams.clone(), self.lock.lost.clone());
        let remote = Arc::new(remote);

        self.remotes.lock().push(remote.clone());
        self.keeping.lock().spawn(remote.clone().keep());
        remote
    }

    pub fn remote(&self, node: &str) -> Result<Arc<Remote>> {
        let remote = self.remotes.lock().iter().find(|remote| remote.name() == node).cloned();
        remote.with_context(|| format!("there is no way to {node}"))
    }

    /// A pod that has not been started yet.
    pub fn new_probe(&self, place: &Place) -> Task {
        Task::probe(&self.run, self.jobs.fetch_add(1, Ordering::Relaxed), place, self.timeout * 2)
    }

    /// Succeeds if the probe runs, and then deletes it.
    pub async fn check_probe(&self, probe: &Task) -> Result<(), Setback> {
        probe.running_pod(&self.api).await?;
        // The end of the session tries again.
        let _ = probe.delete(&self.api).await;
        Ok(())
    }

    /// Runs `work` while the helpers' Jobs do not exist. The machines keep their files, and obey the same command.
    pub async fn without_helpers(&self, work: impl Future<Output = Result<()>>) -> Result<()> {
        let remotes = self.remotes.lock().clone();
        self.keeping.lock().abort_all();
        if let Err(error) = pods::delete_own(&self.api, &self.run, &[]).await {
            tracing::debug!(%error, "cannot end the helpers");
        }
        let outcome = work.await;

        // All start now, as a release on trial may be unable to start them.
        let starts = remotes.iter().map(async |remote| {
            let started = until(self.timeout, async || remote.ask("status", &[]).await).await;
            self.keeping.lock().spawn(remote.clone().keep());
            started.with_context(|| format!("nothing was changed, as {} does not answer", remote.name()))
        });
        let started: Result<Vec<_>> = join_all(starts).await.into_iter().collect();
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
        let mut remotes = self.remotes.lock().clone();
        let is_overtaken = self.lock.lost.is_cancelled();
        remotes.retain(|remote| remote.is_claimed.load(Ordering::Relaxed) && !is_overtaken);

        // A helper that stays removes its machine's files later.
        let answers = join_all(remotes.iter().map(|remote| remote.ask("clean", &[]))).await;
        let uncleaned = remotes.iter().zip(answers).filter(|(_, answer)| answer.is_err());
        let kept = Vec::from_iter(uncleaned.map(|(remote, _)| remote.helper.name.as_str()));
        let deleted = pods::delete_own(&self.api, &self.run, &kept).await;

        if !is_overtaken && kept.is_empty() {
            self.images().await?.delete_temporary(image::NAME).await?;
        }
        deleted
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
