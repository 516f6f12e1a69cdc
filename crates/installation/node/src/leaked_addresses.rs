//! Gives flannel the runtime's list of sandboxes, so that it can free leaked pod addresses: at the start, and after
//! attempts to add a pod.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use backoff::Backoff;
use component::inotify::Watcher;
use cri::Cri;
use flannel::cni::leaks::Reservations;
use nix::sys::inotify::AddWatchFlags;
use tokio::task::spawn_blocking;
use tokio_util::sync::CancellationToken;

/// Pods start in bursts, for which one search is enough.
const DEBOUNCE: Duration = Duration::from_secs(5);
const RETRY_MAX: Duration = Duration::from_secs(120);
/// The first failures are usual: the runtime or a pod is starting.
const FAILURES_BEFORE_WARNING: u32 = 6;

pub async fn run(state_dir: PathBuf, endpoint: String, shutdown: CancellationToken) -> Result<()> {
    let watcher = Watcher::new().context("watch the pods' addresses")?;
    for directory in Reservations::directories(&state_dir) {
        std::fs::create_dir_all(&directory)
            .and_then(|()| watcher.add(&directory, AddWatchFlags::IN_CREATE))
            .with_context(|| format!("watch {}", directory.display()))?;
    }

    let searches = async {
        loop {
            free_with_retries(&state_dir, &endpoint).await;
            watcher.changed().await;
            tokio::time::sleep(DEBOUNCE).await;
        }
    };
    shutdown.run_until_cancelled(searches).await.unwrap_or(Ok(()))
}

async fn free_with_retries(state_dir: &Path, endpoint: &str) {
    let mut delays = Backoff::new(DEBOUNCE, RETRY_MAX).delays();
    let mut failures = 0;
    while let Err(error) = free(state_dir.to_owned(), endpoint).await {
        failures += 1;
        if failures == FAILURES_BEFORE_WARNING {
            tracing::warn!(
                error = format!("{error:#}"),
                "failed to release the IP addresses of removed pods; trying again"
            );
        }
        tokio::time::sleep(delays.next_delay()).await;
    }
}

async fn free(state_dir: PathBuf, endpoint: &str) -> Result<()> {
    let reservations = spawn_blocking(move || Reservations::read(&state_dir)).await??;
    if reservations.is_empty() {
        return Ok(());
    }

    let sandboxes = Cri::new(endpoint).list_sandboxes(None).await?;
    let ids = sandboxes.into_iter().map(|sandbox| sandbox.id).collect();
    let addresses = spawn_blocking(move || reservations.free_leaked(&ids)).await??;
    if !addresses.is_empty() {
        tracing::info!(?addresses, "freed the addresses of pods that no longer exist");
    }
    Ok(())
}
