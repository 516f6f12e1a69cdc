//! Starts the pods again that a move or a restore has stopped, if that command was interrupted.

use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use application::jobs::{self, Job};
use backoff::Backoff;
use client::{Client, Selection};
use k8s_openapi::api::core::v1::ConfigMap;
use recovery::connection::Connection;
use recovery::executor;
use recovery::lock::Lock;
use recovery::rebind::{EARLIER_CONFIG_MAP, Rebinding};
use tokio::sync::Notify;

use crate::config::Config;

/// Most commands have completed their journal before the first delay ends.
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
    let has_work = || {
        let can_cancel = |stored: &ConfigMap| jobs::stored_in(stored).iter().any(Job::can_be_cancelled);
        !rebinding.is_empty() || journal.list_typed(None).iter().any(can_cancel)
    };

    loop {
        changed.notified().await;

        let mut delays = DELAYS.delays();
        while has_work() {
            tokio::time::sleep(delays.next_delay()).await;
            if has_work()
                && let Err(error) = run(command()).await
            {
                tracing::warn!(
                    "failed to start the pods of an interrupted move or restore, and will retry: {error:#}"
                );
            }
        }
    }
}

async fn run(command: Command) -> Result<()> {
    let mut command = tokio::process::Command::from(command);
    let output = command.stdin(Stdio::null()).kill_on_drop(true).output().await.context("start isopod")?;

    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{}", errors.trim().trim_start_matches("isopod: "));
    Ok(())
}

/// Waits until no command holds the lock, and cleans up. A move then ends on the old node, unless all files had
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
