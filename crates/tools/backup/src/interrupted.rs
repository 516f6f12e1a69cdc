//! Ends what a killed command has left, as far as that needs no decision, and so starts its pods again.

use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use backoff::Backoff;
use client::{Client, JsonApi, Selection};
use journal::lock::{self, Lock, Record};
use journal::{CONFIG_MAP, Journal, Step};
use k8s_openapi::api::core::v1::ConfigMap;
use recovery::connection::Connection;
use recovery::executor;
use recovery::rebind::Rebinding;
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
    let selection = Selection::namespace("kube-system").with_fields(format!("metadata.name={CONFIG_MAP}"));
    let informer = client.informer_selected::<ConfigMap>(selection);
    let notify = changed.clone();
    informer.subscribe(move |_| notify.notify_one());

    let find_work =
        || Endable::in_journal(&Journal::stored_in(&informer.list_typed(None).pop().unwrap_or_default()));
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
struct Endable {
    has_rebinding: bool,
    /// The IDs of the entries that can be closed, or have a step that can be cancelled.
    entries: Vec<String>,
}

impl Endable {
    fn in_journal(journal: &Journal) -> Endable {
        let entries = journal
            .entries()
            .filter(|entry| entry.can_be_closed() || entry.steps().any(Step::can_be_cancelled));
        Endable {
            has_rebinding: journal.rebinding().is_some(),
            entries: entries.map(|entry| entry.id.clone()).collect(),
        }
    }

    fn is_empty(&self) -> bool {
        !self.has_rebinding && self.entries.is_empty()
    }

    /// Whether any of it has lost its command.
    async fn is_abandoned(&self, api: &JsonApi) -> Result<bool> {
        for id in &self.entries {
            if !lock::is_running(api, id).await? {
                return Ok(true);
            }
        }
        Ok(self.has_rebinding
            && !lock::is_locked(api, |extent| extent.record == Some(Record::Rebinding)).await?)
    }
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
    let lock = Lock::reserve(api, config.prepared_data_dir()?)?;
    let rebinding = Rebinding::load(api, &lock)?;

    // A restored snapshot can bring back an outdated rebinding, and only the nodes know where the files are by now.
    for volume in &rebinding.volumes {
        let connection = api.connect(volume.node()).with_context(|| format!("look for {volume}"))?;
        let is_there = volume_copy::client::exists(connection, Path::new(volume.path()))?;
        ensure!(
            is_there,
            "the files of {volume} are not on {}. Repeat the interrupted command",
            volume.node()
        );
    }

    // The objects that complete a rebinding belong to the change of the command that planned it.
    if let Some(entry) = Journal::load(api)?.entry_of_rebinding() {
        recovery::stamp::set_id(&entry.id);
    }
    executor::clean_up(api, &lock)
}
