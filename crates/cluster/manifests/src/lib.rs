//! Applies the files in `<data-dir>/manifests` to the cluster, at startup and whenever they change. An object that is
//! removed from the files is pruned (deleted), unless that would destroy data or another server's files still have it.
//!
//! [`run`] watches the `directory`, and makes one pass (`sync`) after each change. A pass calls `apply` and `prune` for
//! single objects, and notes the applied objects in the `record`. If the servers have different copies of an object,
//! `editions` decides which copy is the latest.

#![forbid(unsafe_code)]

mod apply;
mod derived;
mod directory;
mod editions;
mod prune;
mod record;
mod refusal;
mod sync;
#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use backoff::Backoff;
use client::Client;
use membership::claims::Claims;
use membership::tasks::Reporter;
use serde_json::Value;
use tokio_util::sync::CancellationToken;

use crate::directory::{Wanted, read, read_manifest, watch};
use crate::record::{Applied, RECORD, read_record};
use crate::sync::{apply_all, claim};

/// The delays before a failed pass (one application of all manifest files) is repeated, and between attempts to read
/// unreadable files.
const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));
/// The delay between a change in the manifests directory and reading it: editors save in several steps, and files
/// arrive in batches.
const SETTLE: Duration = Duration::from_millis(500);

/// Syncs the cluster with the files in `<data_dir>/manifests` until `shutdown`. Through `claims`, the servers tell each
/// other which objects their files have. Each pass over the files reports its failures to `task`. `has_helm_controller`
/// is false if helm-controller is disabled; a HelmChart in a file then causes a warning.
pub async fn run(
    data_dir: PathBuf,
    admin: Client,
    claims: Claims,
    has_helm_controller: bool,
    task: Reporter,
    shutdown: CancellationToken,
) -> Result<()> {
    let directory = data_dir.join("manifests");
    let record = data_dir.join(RECORD);
    // A directory that disappeared may mean a missing disk, so do not prune everything.
    if !record.exists() || directory.exists() {
        // Manifests may hold secrets.
        atomic_file::make_private(&directory).with_context(|| format!("create {}", directory.display()))?;
    }

    let may_enable_charts = may_enable_charts(&read_record(&record)?);
    let mut delays = RETRY.delays();
    while !shutdown.is_cancelled() {
        let watcher = watch(&directory)?;
        let mut failures = Vec::new();
        let wanted = read(&directory);
        let errors = read_errors(&wanted);
        let complete = match wanted {
            Ok(wanted) => {
                for warning in &wanted.warnings {
                    tracing::warn!("in the manifest {warning}");
                }
                for error in &errors {
                    tracing::warn!(
                        "failed to read the manifest {error}. It is not applied, and objects removed from manifests \
                         are not deleted until it is fixed"
                    );
                    failures.push(error.clone());
                }

                let prepare = prepare_charts(&admin, &wanted, has_helm_controller, may_enable_charts);
                if shutdown.run_until_cancelled(prepare).await.is_none() {
                    break;
                }
                apply_all(&admin, &claims, &directory, &record, wanted, &mut failures).await?
            }
            Err(error) => {
                tracing::warn!(
                    directory = %directory.display(), "failed to read the manifests directory: {error:#}; the objects of its manifests are left unchanged"
                );
                let recorded = read_record(&record)?;
                failures.extend((!recorded.is_empty()).then(|| format!("{error:#}")));
                claim(&claims, &recorded, &[]).await
            }
        };

        if !complete && failures.is_empty() {
            failures
                .push("the datastore's record of the servers' manifests cannot be read or written".into());
        }
        task.report(failures);

        let pause = (!complete).then(|| delays.next_delay());
        let again = async {
            match pause {
                Some(pause) => tokio::time::sleep(pause).await,
                None if errors.is_empty() => std::future::pending().await,
                None => until_errors_change(&directory, &errors).await,
            }
        };
        tokio::select! {
            () = shutdown.cancelled() => {}
            () = again => {}
            () = watcher.changed() => {
                delays.reset();
                tokio::time::sleep(SETTLE).await;
            }
        }
    }
    Ok(())
}

fn read_errors(wanted: &Result<Wanted>) -> Vec<String> {
    match wanted {
        Ok(wanted) => wanted.unreadable.clone(),
        Err(error) => vec![format!("{error:#}")],
    }
}

/// Waits until reading `directory` gives other errors than `errors`. It polls, because the watch does not report that a
/// disk is mounted or that a link's target is repaired.
async fn until_errors_change(directory: &Path, errors: &[String]) {
    let mut delays = RETRY.delays();
    loop {
        tokio::time::sleep(delays.next_delay()).await;
        if read_errors(&read(directory)) != errors {
            return;
        }
    }
}

/// Whether a HelmChart in a manifest may make the server install the Helm CRDs: true unless `recorded`, the objects
/// that earlier starts took from manifests, has a HelmChart or HelmChartConfig. Charts that an earlier start has seen
/// were enabled then, or else were installed in another way, and their files may be out of date.
fn may_enable_charts(recorded: &[Applied]) -> bool {
    !recorded.iter().any(Applied::is_for_helm)
}

/// Installs the Helm CRDs if the manifests (`wanted`) have a HelmChart or HelmChartConfig and `may_enable`, the result
/// of [`may_enable_charts`], is true. Only warns if helm-controller is disabled or the installation fails.
async fn prepare_charts(admin: &Client, wanted: &Wanted, has_helm_controller: bool, may_enable: bool) {
    let mut objects = wanted.objects.iter().map(|(object, _)| object);
    let Some(chart) = objects.find(|object| object.is_for_helm()) else {
        return;
    };

    let file = chart.file.display();
    if !has_helm_controller {
        tracing::warn!(%file, "the HelmChart in this manifest is not installed, because helm-controller is disabled");
    } else if may_enable && let Err(error) = helm_controller::enable(admin).await {
        tracing::warn!(%file, "failed to install the HelmChart CRDs, which this manifest needs: {error:#}");
    }
}

/// Parses a manifest file and returns its objects, without applying them.
pub fn read_file(file: &Path) -> Result<Vec<Value>> {
    Ok(read_manifest(file)?.objects.into_iter().map(|(_, object)| object).collect())
}
