//! Ends what a killed command has left, as far as that needs no decision, and so starts its pods again.

use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use application::holders::{self, Holder, Record};
use application::jobs::{self, Job};
use backoff::Backoff;
use client::{Client, JsonApi, Selection};
use k8s_openapi::api::core::v1::ConfigMap;
use recovery::connection::Connection;
use recovery::executor;
use recovery::journal::Journal;
use recovery::lock::Lock;
use recovery::rebind::{EARLIER_CONFIG_MAP, Rebinding};
use tokio::sync::Notify;

use crate::config::Config;

/// How often the server looks whether a command that has changed nothing yet is still running.
const POLL_INTERVAL: Duration = Duration::from_secs(3);
/// The delays between attempts to end work that stays, for example because its node is down.
const DELAYS: Backoff = Backoff::new(Duration::from_secs(10), Duration::from_secs(5 * 60));

/// Runs within each server until it is dropped. `command` calls [`complete`] in a process of its own, which may block.
pub async fn watch(client: &Client, command: impl Fn() -> Command) -> Result<()> {
    tokio::try_join!(complete_journals(client, command), recovery::mounts::delete_abandoned(client)).map(drop)
}

async fn complete_journals(client: &Client, command: impl Fn() -> Command) -> Result<()> {
    let changed = Arc::new(Notify::new());
    let [rebinding, journal] = [EARLIER_CONFIG_MAP, jobs::CONFIG_MAP].map(|name| {
        let selection = Selection::namespace("kube-system").with_fields(format!("metadata.name={name}"));
        let informer = client.informer_selected::<ConfigMap>(selection);
        let notify = changed.clone();
        informer.subscribe(move |_| notify.notify_one());
        informer
    });
    let find_work = || {
        let jobs: Vec<Job> = journal.list_typed(None).iter().flat_map(jobs::stored_in).collect();
        let journal = Journal::from(jobs);
        Work {
            has_rebinding: !rebinding.is_empty() || journal.jobs.iter().any(|job| job.rebinding.is_some()),
            endable: journal
                .jobs
                .iter()
                .filter(|job| journal.can_cancel(job) || journal.can_close(job))
                .cloned()
                .collect(),
        }
    };
    let api = JsonApi::new(client.kube());

    loop {
        changed.notified().await;

        let mut delays = DELAYS.delays();
        while !find_work().is_empty() {
            tokio::time::sleep(POLL_INTERVAL).await;
            let outcome = match find_work().is_abandoned(&api).await {
                Ok(false) => continue,
                Ok(true) => run(command()).await,
                Err(error) => Err(error),
            };
            if let Err(error) = outcome {
                tracing::warn!(
                    "failed to start the pods of an interrupted move or restore, and will retry: {error:#}"
                );
            }

            // Work that another command abandons must not wait for the whole delay.
            let _ = tokio::time::timeout(delays.next_delay(), changed.notified()).await;
        }
    }
}

/// The unfinished work that the server can end, once its command is gone.
struct Work {
    has_rebinding: bool,
    endable: Vec<Job>,
}

impl Work {
    fn is_empty(&self) -> bool {
        !self.has_rebinding && self.endable.is_empty()
    }

    /// Whether any of it has lost its command.
    async fn is_abandoned(&self, api: &JsonApi) -> Result<bool> {
        for job in &self.endable {
            if !jobs::is_running(api, job).await? {
                return Ok(true);
            }
        }
        Ok(self.has_rebinding && holders::find_running(api, holders::CHANGES, is_rebinding).await?.is_none())
    }
}

fn is_rebinding(holder: &Holder) -> bool {
    holder.extent.record == Some(Record::Rebinding)
}

async fn run(command: Command) -> Result<()> {
    let mut command = tokio::process::Command::from(command);
    let output = command.stdin(Stdio::null()).kill_on_drop(true).output().await.context("start isopod")?;

    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{}", errors.trim().trim_start_matches("isopod: "));
    Ok(())
}

/// Cleans up after the commands that no longer run. A move then ends on the old node, unless all files had
/// arrived, and a restore that has changed nothing is cancelled.
pub fn complete(config: &Config, api: &Connection) -> Result<()> {
    ensure!(!config.restore_marker().exists(), "the restore of this cluster is unfinished");
    let lock = Lock::reserve(api, config.server())?;
    let rebindings = Rebinding::load(api, &lock)?;

    // A restored snapshot can bring back an outdated rebinding, and only the nodes know where the files are by now.
    for volume in rebindings.iter().flat_map(|rebinding| &rebinding.volumes) {
        let connection = api.connect(volume.node()).with_context(|| format!("look for {volume}"))?;
        let is_there = volume_copy::client::exists(connection, Path::new(volume.path()))?;
        ensure!(
            is_there,
            "the files of {volume} are not on {}. Repeat the interrupted command",
            volume.node()
        );
    }
    executor::clean_up(api, &lock)
}
