//! Takes the cluster's keys off a server that was deleted, or that is purged while the cluster goes on.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use client::JsonApi;
use data_dir::{Marker, Stage};
use membership::{erasure, life, token};
use terminal::print_line;
use tokio::time::{Instant, sleep};

use super::snapshots_config::snapshots_config;
use crate::settings::{ServerFlags, configuration, saved};

/// How long a server that has just lost its membership waits for the others to revoke its certificate.
pub const REVOKED_WITHIN: Duration = Duration::from_secs(15);
const ASK_EVERY: Duration = Duration::from_millis(250);
/// The name of the snapshot that another server saves before a purge seals this server's.
const SUCCESSOR: &str = "server-purged";
const SAVED_WITHIN: Duration = Duration::from_secs(30);

const ERASED: &str = "this server was removed from its cluster, and has erased the cluster's keys and its store. To let it \
    join again, copy server-token from another server, and run isopod server rejoin --token-file FILE";

/// Erases the cluster's keys if `ending`, the error that has ended this server, comes from its deletion. Waits for the
/// proof for as long as `patience`. Returns the error to report.
pub async fn erase_if_deleted(
    flags: &ServerFlags,
    ending: anyhow::Error,
    patience: Duration,
) -> anyhow::Error {
    let data_dir = &flags.data_dir;
    let is_left_out = matches!(ending.downcast_ref(), Some(pki::keyring::Error::LeftOut));
    let has_left = match stage(data_dir) {
        Some(Stage::Removed) => true,
        None | Some(Stage::Member) => is_left_out,
        Some(_) => false,
    };
    if !has_left {
        return ending;
    }
    if !life::has_cluster(data_dir) {
        return anyhow::anyhow!(ERASED);
    }

    match erase_with_proof(flags, patience).await {
        Ok(true) => anyhow::anyhow!(ERASED),
        Ok(false) => ending,
        Err(error) => anyhow::anyhow!(
            "{ending:#}. It failed to erase the cluster's keys, and tries again at its next start: {error:#}"
        ),
    }
}

fn stage(data_dir: &Path) -> Option<Stage> {
    Marker::read(data_dir).ok()??.stage
}

/// Returns false, with nothing changed, unless the cluster proves that it has deleted this server.
async fn erase_with_proof(flags: &ServerFlags, patience: Duration) -> Result<bool> {
    let data_dir = &flags.data_dir;
    if !erasure::can_ask(data_dir) {
        return Ok(false);
    }

    let peers = erasure::peers(data_dir).await?;
    let began = Instant::now();
    while !erasure::is_refused(&peers).await {
        if began.elapsed() >= patience {
            return Ok(false);
        }
        sleep(ASK_EVERY).await;
    }

    life::removed(data_dir);
    // A rejoin may have begun meanwhile, and needs the token.
    if stage(data_dir) != Some(Stage::Removed) {
        return Ok(false);
    }

    // The stores first, which makes room for the sealing.
    erasure::erase_stores(data_dir)?;
    let snapshots = snapshots_config(flags)?;
    for path in snapshots::own_unsealed(&snapshots)? {
        snapshots::seal_in_place(&snapshots, &path)?;
    }

    forget_saved_token(data_dir)?;
    if host::witness::names(&flags.write_kubeconfig, data_dir)? {
        std::fs::remove_file(&flags.write_kubeconfig).context("delete the kubeconfig")?;
    }
    erasure::erase_keys(data_dir)?;
    Ok(true)
}

/// Takes this cluster's server token out of the flags that `isopod up` has saved for the systemd unit.
fn forget_saved_token(data_dir: &Path) -> Result<()> {
    let file = Path::new(host::unit::FLAGS);
    // A server without root may not read the file, which then is not its own.
    let settings = configuration::read(file, false).unwrap_or_default();
    let mut tokens =
        settings.iter().filter(|setting| setting.flag == "token").flat_map(|setting| &setting.values);

    if tokens.any(|text| token::check(data_dir, text).is_ok()) {
        saved::keep_flags_quietly(file, &[("token".to_owned(), Vec::new())].into())?;
    }
    Ok(())
}

/// Seals the snapshots that a purge would keep, if the cluster goes on without this server, which must have stopped.
pub async fn seal_before_purge(config: &snapshots::Config) -> Result<()> {
    let data_dir = &config.data_dir;
    let has_peers = Marker::read(data_dir).ok().flatten().is_some_and(|marker| !marker.peers.is_empty());
    if !has_peers || !erasure::can_ask(data_dir) {
        return Ok(());
    }

    let unsealed = snapshots::own_unsealed(config)?;
    if unsealed.is_empty() || !goes_on(&erasure::peers(data_dir).await?).await {
        return Ok(());
    }

    for path in &unsealed {
        snapshots::seal_in_place(config, path).context(
            "nothing was deleted, because a snapshot would keep the cluster's keys. Delete it, or make room",
        )?;
    }
    print_line!(
        "sealed {}, because the cluster goes on without this server. The other servers' server-token opens them",
        terminal::count(unsealed.len(), "snapshot")
    );
    Ok(())
}

/// Whether the other servers have deleted this one, or else have a quorum and a new snapshot. That snapshot has the
/// token, so nothing is lost if they are purged next.
async fn goes_on(peers: &[JsonApi]) -> bool {
    if erasure::is_refused(peers).await {
        return true;
    }

    for peer in peers {
        if peer.text("/readyz").await.is_err() {
            continue;
        }
        let request = serde_json::json!({"name": SUCCESSOR});
        let answer = peer.with_timeout(SAVED_WITHIN).post(snapshots::PATH, &request).await;
        let saved = answer.ok().and_then(|answer| serde_json::from_value::<snapshots::Saved>(answer).ok());
        if saved.is_some_and(|saved| !saved.without_quorum) {
            return true;
        }
    }
    false
}
