//! This node's CSI drivers: their [`registration`], and their [`volumes`] in pods.

pub mod api;
mod error;
pub mod expansion;
pub mod limits;
mod refresh;
pub mod registration;
pub mod staging;
pub mod tokens;
mod types;
pub mod volumes;

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use client::{Client, EventRecorder};
use parking_lot::Mutex;
use tokio::sync::watch;

use self::api::NodeCapability;
pub use self::error::Error;
use super::mounter::Mounter;
use crate::host::locks::Locks;
use crate::host::tasks::Tasks;
use crate::metrics::Metrics;
use crate::model::node::NodeState;
use crate::model::pods::Pods;
use crate::plugins::PluginPaths;
pub use crate::plugins::grpc::Plugin;

/// A driver's node service capabilities.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Capabilities {
    pub stages: bool,
    /// Knows how full volumes are.
    pub measures: bool,
    /// Grows volumes that are in use.
    pub expands: bool,
    /// Distinguishes one writer on a node from one in the cluster.
    pub single_node_multi_writer: bool,
    /// Gives files to a pod's group itself.
    pub mount_group: bool,
}

impl Capabilities {
    fn of(types: impl Iterator<Item = NodeCapability>) -> Capabilities {
        let mut out = Capabilities::default();
        for capability in types {
            match capability {
                NodeCapability::StageUnstageVolume => out.stages = true,
                NodeCapability::GetVolumeStats => out.measures = true,
                NodeCapability::ExpandVolume => out.expands = true,
                NodeCapability::SingleNodeMultiWriter => out.single_node_multi_writer = true,
                NodeCapability::VolumeMountGroup => out.mount_group = true,
                NodeCapability::Unknown => {}
            }
        }
        out
    }
}

#[derive(Clone)]
pub struct Driver {
    pub plugin: Plugin,
    pub capabilities: Capabilities,
    /// Its name for the kubelet's directory; `None` for the usual one.
    pub root: Option<PathBuf>,
}

/// The exclusive right to call the driver about one volume.
struct VolumeLock(Arc<tokio::sync::OwnedMutexGuard<()>>);

impl VolumeLock {
    /// Runs a call to its end, and keeps the lock until then, even if the caller is dropped. A pod that ends drops its
    /// setup, but the driver would go on, and might mount the volume after its teardown.
    async fn complete<T: Send + 'static>(
        &self,
        tasks: &Tasks,
        call: impl Future<Output = Result<T, Error>> + Send + 'static,
    ) -> Result<T, Error> {
        let lock = self.0.clone();
        let task = tasks.spawn(tasks.shutdown.clone().run_until_cancelled_owned(async move {
            let _lock = lock;
            call.await
        }));
        task.await.map_err(std::io::Error::other)?.unwrap_or(Err(Error::ShuttingDown))
    }
}

#[derive(Default)]
struct VolumeLocks(Locks);

impl VolumeLocks {
    /// One call at a time for each volume, as CSI wants it.
    async fn lock(&self, volume: &str) -> VolumeLock {
        VolumeLock(Arc::new(self.0.lock(volume).await))
    }
}

/// How long a volume's setup waits for the node's status, before it fails and is retried.
const REPORT_TIMEOUT: Duration = Duration::from_secs(10);

/// The registered drivers, and a lock for each volume.
pub struct Csi {
    paths: PluginPaths,
    mounter: Mounter,
    client: Client,
    events: EventRecorder,
    metrics: Arc<Metrics>,
    node: Arc<NodeState>,
    pods: Arc<Pods>,
    tasks: Tasks,
    drivers: Mutex<HashMap<String, Driver>>,
    locks: VolumeLocks,
    staging: staging::Staging,
    /// The targets that drivers have published since the kubelet started, and whether each was a mount, not a link, a
    /// device file or a plain directory.
    published: Mutex<HashMap<PathBuf, bool>>,
    refreshes: refresh::Refreshes,
    sizes: expansion::Sizes,
    tokens: tokens::Cache,
    /// Held while a driver is entered in the Node and the CSINode, which list all drivers in one field.
    entering: tokio::sync::Mutex<()>,
    /// The volumes that the node's status in the API names, and that its next update keeps.
    reported: watch::Sender<Vec<String>>,
}

impl Csi {
    pub fn new(
        paths: PluginPaths,
        mounter: Mounter,
        client: Client,
        events: EventRecorder,
        metrics: Arc<Metrics>,
        node: Arc<NodeState>,
        pods: Arc<Pods>,
        tasks: Tasks,
    ) -> Csi {
        Csi {
            paths,
            mounter,
            client,
            events,
            metrics,
            node,
            pods,
            tasks,
            drivers: Mutex::default(),
            locks: VolumeLocks::default(),
            staging: staging::Staging::default(),
            published: Mutex::default(),
            refreshes: refresh::Refreshes::default(),
            sizes: expansion::Sizes::default(),
            tokens: tokens::Cache::default(),
            entering: tokio::sync::Mutex::default(),
            reported: watch::Sender::default(),
        }
    }

    #[cfg(test)]
    pub(super) fn add_driver(&self, name: &str, driver: Driver) {
        self.drivers.lock().insert(name.to_owned(), driver);
    }

    pub fn driver(&self, name: &str) -> Result<Driver, Error> {
        self.drivers.lock().get(name).cloned().ok_or_else(|| Error::NotRegistered(name.to_owned()))
    }

    fn path_for(&self, driver: &Driver, path: &Path) -> String {
        self.paths.as_seen(driver.root.as_deref(), path)
    }

    /// The CSI and iSCSI volumes that pods on this node have or that are staged for them, as a node's status names them: none of
    /// these may be detached.
    pub fn in_use(&self) -> Vec<String> {
        let mut names = Vec::new();
        // Under the channel's lock: a volume that is recorded meanwhile must not pass for reported.
        self.reported.send_modify(|reported| {
            names = self.recorded_names();
            reported.retain(|name| names.contains(name));
        });
        names
    }

    /// The API has stored a status with these volumes in use.
    pub fn set_reported(&self, names: Vec<String>) {
        self.reported.send_replace(names);
    }

    /// Waits until the node's status names a recorded volume. Until then it may be detached at any time.
    pub(super) async fn wait_until_reported(&self, name: String) -> Result<(), Error> {
        let mut reported = self.reported.subscribe();
        let named = async { reported.wait_for(|names| names.contains(&name)).await.is_ok() };
        match tokio::time::timeout(REPORT_TIMEOUT, named).await {
            Ok(true) => Ok(()),
            _ => Err(Error::NotReported),
        }
    }

    fn recorded_names(&self) -> Vec<String> {
        let of_pods = volumes::recorded(&self.paths.root)
            .into_iter()
            .filter(|(_, data)| data.get("volumeLifecycleMode").is_some_and(|m| m == "Persistent"))
            .map(|(_, data)| staging::Volume::of(&data));
        let mut names: Vec<String> =
            of_pods.chain(staging::volumes(&self.paths.root)).map(|volume| volume.unique_name()).collect();
        names.extend(super::iscsi::in_use(&self.paths.root));
        names.sort();
        names.dedup();
        names
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn teardown_waits_for_the_call_of_an_aborted_setup() {
        let (locks, tasks) = (VolumeLocks::default(), Tasks::default());
        let (respond, response) = tokio::sync::oneshot::channel();
        let call = async { response.await.map_err(|_| Error::ShuttingDown) };
        let setup = async { locks.lock("v").await.complete(&tasks, call).await };
        assert!(setup.now_or_never().is_none());
        assert!(locks.lock("v").now_or_never().is_none(), "the call is still in flight");
        respond.send(()).expect("the call was not dropped");
        locks.lock("v").await;
    }
}
