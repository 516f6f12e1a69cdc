//! Calls about volumes that a pod has already. They run in the background, because the pod's tokens and the restarts of
//! its containers wait for the sync of its volumes.

use std::collections::HashMap;
use std::path::PathBuf;

use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;
use tokio::task::JoinHandle;
use tracing::Instrument;

use super::{Csi, Error};
use crate::model::events::pod_reference;
use crate::model::spec;
use crate::volumes::failure::setup_message;

type Task = JoinHandle<Option<()>>;

/// The latest task, by the pod's uid and the volume's name.
#[derive(Default)]
pub(super) struct Refreshes(Mutex<HashMap<String, HashMap<String, Task>>>);

/// Does nothing while the volume's last refresh is under way. The next sync retries one that fails.
pub(super) fn start(csi: &Csi, pod: &Pod, volume: &str, work: BoxFuture<'static, Result<PathBuf, Error>>) {
    let mut all = csi.refreshes.0.lock();
    let of_pod = all.entry(spec::uid(pod).to_owned()).or_default();
    if of_pod.get(volume).is_some_and(|task| !task.is_finished()) {
        return;
    }
    let (events, reference, name) = (csi.events.clone(), pod_reference(pod), volume.to_owned());
    let task = csi.tasks.shutdown.clone().run_until_cancelled_owned(async move {
        match work.await {
            Ok(_) | Err(Error::ShuttingDown) => {}
            // Usual just after the kubelet's start, and so not worth an event.
            Err(error @ Error::NotRegistered(_)) => {
                tracing::info!(volume = name, %error, "failed to republish a CSI volume; will retry")
            }
            Err(error) => events.warning(&reference, "FailedMount", setup_message(&name, &error)),
        }
    });
    of_pod.insert(volume.to_owned(), csi.tasks.spawn(task.in_current_span()));
}

/// Ends a pod's refreshes, so that none publishes a volume after its teardown.
pub(super) async fn stop(csi: &Csi, uid: &str) {
    let tasks = csi.refreshes.0.lock().remove(uid).unwrap_or_default();
    tasks.values().for_each(JoinHandle::abort);
    futures::future::join_all(tasks.into_values()).await;
}
