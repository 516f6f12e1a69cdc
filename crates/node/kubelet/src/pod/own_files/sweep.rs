//! Removes the kept layers that no container will get again.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use backoff::Backoff;
use k8s_openapi::api::core::v1::{Namespace, Pod};

use super::rules::{self, Group, Use};
use super::{Unsupported, namespace_reader, read_namespace, with_usage};
use crate::pod::Dependencies;
use crate::runtime::kept_files::{self, Layer};

const RETRY: Backoff = Backoff::exact(Duration::from_secs(1), Duration::from_secs(60));

/// Sweeps at the start, and whenever a member's pod starts or ends, or a group's records change. A node that keeps no
/// layer makes no request to the API.
pub async fn run(deps: Arc<Dependencies>, pods: client::Informer<Pod>) {
    let changed = &deps.own_files.changed;
    let work = async {
        pods.synced().await;
        let mut is_watching = false;
        let mut delays = RETRY.delays();
        loop {
            let is_done = match sweep(&deps, &mut is_watching).await {
                Ok(is_done) => is_done,
                Err(error) => {
                    tracing::warn!(
                        error = format!("{error:#}"),
                        "failed to remove containers' obsolete files"
                    );
                    error.is::<Unsupported>()
                }
            };

            if is_done {
                delays.reset();
            }
            tokio::select! {
                () = changed.notified() => {}
                () = tokio::time::sleep(delays.next_delay()), if !is_done => {}
            }
        }
    };
    if deps.runtime.name == "containerd" {
        deps.tasks.shutdown.run_until_cancelled(work).await;
    }
}

fn watch_groups(deps: &Dependencies) {
    // Informers outlive a kubelet that is restarted within the process.
    let changed = Arc::downgrade(&deps.own_files.changed);
    let notify = move || changed.upgrade().iter().for_each(|changed| changed.notify_one());
    namespace_reader(deps).informer::<Namespace>().project(|namespace| Some(Group::of(namespace)), notify);
}

/// Returns false if an obsolete layer is still mounted.
async fn sweep(deps: &Dependencies, is_watching: &mut bool) -> Result<bool> {
    let layers = match kept_files::list(&deps.cri).await {
        // Another containerd may lack the snapshotter.
        Err(cri::CriError::Failed(_)) if !deps.cri.is_managed() => Vec::new(),
        layers => layers?,
    };
    if !layers.is_empty() && !std::mem::replace(is_watching, true) {
        watch_groups(deps);
    }

    let mut unheld = with_usage(deps, layers).await?;
    unheld.retain(|kept| kept.usage != Use::Held);
    let names: BTreeSet<String> = unheld.into_iter().map(|kept| kept.layer.claim.owner.namespace).collect();

    let mut is_done = true;
    for name in names {
        is_done &= sweep_namespace(deps, &name).await?;
    }
    Ok(is_done)
}

async fn sweep_namespace(deps: &Dependencies, name: &str) -> Result<bool> {
    let group = read_namespace(deps, name).await?.as_ref().map(Group::of);

    let _turn = deps.own_files.turn.lock().await;
    let mut layers = kept_files::list(&deps.cri).await?;
    layers.retain(|Layer { claim, .. }| claim.owner.namespace == name);
    let kept = with_usage(deps, layers).await?;

    let mut is_done = true;
    for obsolete in kept.iter().filter(|own| rules::is_obsolete(&own.layer.claim, group.as_ref(), &kept)) {
        match obsolete.usage {
            Use::Held => {}
            Use::Leaving => is_done = false,
            Use::Completed | Use::Free => obsolete.layer.remove(&deps.cri).await?,
        }
    }
    Ok(is_done)
}
