//! Cleanup of pods that were deleted while the kubelet was down, or that the runtime created after their removal.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use backoff::Backoff;
use cri::{CriError, POD_UID_LABEL};
use futures::FutureExt as _;
use futures::future::join_all;
use k8s_openapi::api::core::v1::Pod;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use crate::pod::Dependencies;
use crate::resources::dra::Dra;
use crate::runtime::{anonymous_volumes, pod_logs};
use crate::volumes::{self, teardown};

/// Time to take up the listed pods, which would otherwise be taken for orphans.
const START_DELAY: Duration = Duration::from_secs(5);
const RETRY: Backoff = Backoff::exact(Duration::from_millis(500), Duration::from_secs(60));
const GRACE_SECONDS: i64 = 2;

/// Cleans up at the start, and whenever orphans are `found`.
pub async fn run(
    deps: Arc<Dependencies>,
    pods: client::Informer<Pod>,
    statics_read: CancellationToken,
    found: Arc<Notify>,
) {
    let work = async {
        let all_known = async {
            pods.synced().await;
            statics_read.cancelled().await;
            tokio::time::sleep(START_DELAY).await;
        };
        let mut all_known = std::pin::pin!(all_known.fuse());
        let mut knows_all_pods = false;
        let mut delays = RETRY.delays();
        let mut is_done = true;
        loop {
            // CSI and DRA drivers may register long after the kubelet has started. New leftovers do not wait for the retry.
            tokio::select! {
                biased;
                () = &mut all_known => {
                    knows_all_pods = true;
                    deps.resources.release_orphans();
                }
                () = found.notified() => {}
                () = tokio::time::sleep(delays.next_delay()), if !is_done => {}
            }

            // Disks are released in any case, as a manifest's URL may never answer.
            is_done = !knows_all_pods || clean_up(&deps).await;
            is_done &= teardown::unused_disks(&deps.volumes).await;
            if is_done {
                delays.reset();
            }
        }
    };
    deps.tasks.shutdown.run_until_cancelled(work).await;
}

/// Returns whether the claims of all selected pods are unprepared.
async fn unprepare_claims(dra: &Dra, selected: impl Fn(&String) -> bool) -> bool {
    let mut done = true;
    for uid in dra.pods() {
        if selected(&uid)
            && let Err(error) = dra.unprepare(&uid).await
        {
            tracing::warn!(pod_uid = uid, %error, "failed to unprepare an orphaned pod's devices");
            done = false;
        }
    }
    done
}

fn subdirectories(dir: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let directories = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
    directories.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect()
}

fn succeeded(uid: &str, result: Result<(), CriError>) -> bool {
    let Some(error) = result.err().filter(|error| !error.is_not_found()) else { return true };
    tracing::warn!(pod_uid = uid, %error, "failed to remove an orphaned pod from the runtime");
    false
}

/// Returns whether nothing is left.
async fn clean_up(deps: &Arc<Dependencies>) -> bool {
    let (cri, root) = (&deps.cri, &deps.config.root_dir);
    let Ok(sandboxes) = cri.list_sandboxes(None).await else { return false };
    let Ok(containers) = cri.list_containers(None).await else { return false };
    let is_orphan = |uid: &&String| !uid.is_empty() && deps.pods.get(uid).is_none();
    let uids = subdirectories(&root.join("pods"));

    // At the same time, because each may take its grace period, or hang.
    let stops = containers.iter().filter_map(|container| {
        let uid = container.labels.get(POD_UID_LABEL).filter(is_orphan)?;
        Some(async move {
            (!succeeded(uid, cri.stop_container(&container.id, GRACE_SECONDS).await)).then_some(uid)
        })
    });
    // These may still use their volumes and devices.
    let mut running: Vec<&String> = join_all(stops).await.into_iter().flatten().collect();
    let mut done = running.is_empty();

    let mut checked = std::collections::HashSet::new();
    let mut unsaved = Vec::new();
    for container in &containers {
        let Some(uid) = container.labels.get(POD_UID_LABEL).filter(is_orphan) else { continue };
        if checked.insert(uid)
            && deps.runtime.name == "containerd"
            && let Err(error) = Box::pin(anonymous_volumes::save_pod(cri, uid)).await
        {
            tracing::warn!(pod_uid = uid, %error, "failed to save an orphaned pod's files; keeping its containers");
            unsaved.push(uid);
            running.push(uid);
            done = false;
        }
        if !running.contains(&uid) {
            done &= succeeded(uid, cri.remove_container(&container.id).await);
        }
    }
    for sandbox in &sandboxes {
        let Some(uid) = sandbox.labels.get(POD_UID_LABEL).filter(is_orphan) else { continue };
        if unsaved.contains(&uid) {
            continue;
        }
        tracing::info!(sandbox = sandbox.id, uid, "cleaning up an orphaned pod");
        done &= succeeded(uid, cri.stop_sandbox(&sandbox.id).await);
        done &= succeeded(uid, cri.remove_sandbox(&sandbox.id).await);
    }
    let is_stopped = |uid: &String| is_orphan(&uid) && !running.contains(&uid);
    // A pod gets its cgroup first, so it may have any of these without the others.
    let (with_claims, with_logs) = (deps.resources.dra.pods(), pod_logs::known_pods(root));
    let with_sandbox = sandboxes.iter().filter_map(|sandbox| sandbox.labels.get(POD_UID_LABEL));
    let candidates: Vec<&String> = with_sandbox.clone().chain(&with_claims).chain(&with_logs).collect();
    for uid in candidates {
        if is_stopped(uid) {
            deps.resources.cgroups.remove_orphan(uid).await;
        }
    }
    let with_logs = with_logs.iter().chain(with_sandbox).cloned();
    if let Err(error) =
        pod_logs::remove_async(root, &deps.config.pod_logs_dir, with_logs.filter(is_stopped).collect()).await
    {
        tracing::warn!(%error, directory = %deps.config.pod_logs_dir.display(), "failed to remove the logs of orphaned pods");
        done = false;
    }
    let is_cleaned = |uid: &String| deps.pods.get(uid).is_some_and(|pod| pod.cleaned.is_cancelled());
    done &= unprepare_claims(&deps.resources.dra, |uid| is_stopped(uid) || is_cleaned(uid)).await;
    let teardowns = uids.iter().filter(|uid| is_stopped(uid)).map(|uid| tear_down(deps, uid));
    join_all(teardowns).await.into_iter().all(|is_gone| is_gone) && done
}

/// Returns whether the volumes of an orphan are gone.
async fn tear_down(deps: &Dependencies, uid: &str) -> bool {
    let directory = volumes::pod_dir(&deps.config.root_dir, uid);
    let images = subdirectories(&directory.join("volumes/kubernetes.io~image"));
    if let Err(error) = teardown::pod(&deps.volumes, uid).await {
        tracing::warn!(pod_uid = uid, %error, "failed to unmount an orphaned pod's volumes");
        return false;
    }

    for name in images {
        volumes::image::release(&deps.volumes, uid, &name).await;
    }
    // Volumes are detached once the node no longer reports them as in use.
    deps.node.changed.notify_one();
    true
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resources::dra::checkpoint::{self, Claim};

    #[tokio::test]
    async fn cleanup_is_incomplete_while_a_dra_driver_is_missing() {
        let root = tempfile::tempdir().unwrap();
        let mut claim = Claim::default();
        claim.pods.entry("orphan".into()).or_default();
        claim.drivers.entry("missing.example".into()).or_default();
        checkpoint::write(root.path(), vec![claim]).unwrap();
        let dra = Dra::new(root.path()).unwrap();
        assert!(unprepare_claims(&dra, |uid| uid != "orphan").await);
        assert!(!unprepare_claims(&dra, |uid| uid == "orphan").await);
        assert!(dra.holds("orphan"));
    }
}
