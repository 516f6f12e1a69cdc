//! Cleanup of pods that were deleted while the kubelet was down, or that the runtime created after their removal.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use backoff::Backoff;
use k8s_openapi::api::core::v1::Pod;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use crate::pod::Dependencies;
use crate::resources::dra::Dra;
use crate::runtime::cri::{CriError, POD_UID_LABEL};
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
        pods.synced().await;
        statics_read.cancelled().await;
        tokio::time::sleep(START_DELAY).await;
        deps.resources.release_orphans();
        loop {
            // CSI and DRA drivers may register long after the kubelet has started.
            retry(|| clean_up(&deps)).await;
            found.notified().await;
        }
    };
    deps.tasks.shutdown.run_until_cancelled(work).await;
}

async fn retry<F: Future<Output = bool>>(mut attempt: impl FnMut() -> F) {
    let mut delays = RETRY.delays();
    while !attempt().await {
        tokio::time::sleep(delays.next_delay()).await;
    }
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
    let (mut done, mut running, uids) = (true, Vec::new(), subdirectories(&root.join("pods")));
    for container in &containers {
        let Some(uid) = container.labels.get(POD_UID_LABEL).filter(is_orphan) else { continue };
        if !succeeded(uid, cri.stop_container(&container.id, GRACE_SECONDS).await) {
            // It may still use its volumes and devices.
            running.push(uid);
            done = false;
        }
    }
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
    for uid in &uids {
        if !is_stopped(uid) {
            continue;
        }
        let images = subdirectories(&volumes::pod_dir(root, uid).join("volumes/kubernetes.io~image"));
        if let Err(error) = teardown::pod(&deps.volumes, uid).await {
            tracing::warn!(pod_uid = uid, %error, "failed to unmount an orphaned pod's volumes");
            done = false;
            continue;
        }
        for name in images {
            volumes::image::release(&deps.volumes, uid, &name).await;
        }
        // Volumes are detached once the node no longer reports them as in use.
        deps.node.changed.notify_one();
    }
    teardown::unused_disks(&deps.volumes).await && done
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resources::dra::checkpoint::{self, Claim};

    #[tokio::test]
    async fn cleanup_is_retried_until_it_succeeds() {
        let mut results = [false, true, false].into_iter();
        retry(|| std::future::ready(results.next().unwrap())).await;
        assert_eq!(results.len(), 1);
    }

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
