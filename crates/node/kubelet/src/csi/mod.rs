//! This node's CSI drivers: their [`registration`], and their [`volumes`] in pods.
//!
//! Drivers run in pods whose manifests name `/var/lib/kubelet`, wherever this kubelet keeps its files: a host path below
//! that means the kubelet's own directory ([`Csi::host_path`]), and drivers get paths as they see them.

pub mod api;
mod error;
pub mod expansion;
pub mod limits;
pub mod registration;
pub mod staging;
pub mod tokens;
pub mod volumes;

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use self::api::NodeCapability;
pub use self::error::Error;
pub use crate::grpc::Plugin;

/// Where drivers' manifests expect a kubelet's files.
const USUAL_ROOT: &str = "/var/lib/kubelet";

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
}

/// The exclusive right to call the driver about one volume.
struct VolumeLock(Arc<tokio::sync::OwnedMutexGuard<()>>);

impl VolumeLock {
    /// Runs a call to its end, and keeps the lock until then, even if the caller is dropped. A pod that ends drops its
    /// setup, but the driver would go on, and might mount the volume after its teardown.
    async fn complete<T: Send + 'static>(
        &self,
        tasks: &TaskTracker,
        shutdown: &CancellationToken,
        call: impl Future<Output = Result<T, Error>> + Send + 'static,
    ) -> Result<T, Error> {
        let lock = self.0.clone();
        let task = tasks.spawn(shutdown.clone().run_until_cancelled_owned(async move {
            let _lock = lock;
            call.await
        }));
        task.await.map_err(std::io::Error::other)?.unwrap_or(Err(Error::ShuttingDown))
    }
}

/// The registered drivers, and a lock for each volume.
pub struct Csi {
    root: PathBuf,
    usual_root: PathBuf,
    drivers: Mutex<HashMap<String, Driver>>,
    locks: Mutex<HashMap<String, Arc<tokio::sync::Mutex<()>>>>,
    staging: staging::Staging,
    sizes: expansion::Sizes,
    tokens: tokens::Cache,
    /// Held while a driver is entered in the Node and the CSINode, which list all drivers in one field.
    entering: tokio::sync::Mutex<()>,
}

impl Csi {
    pub fn new(root: &Path) -> Csi {
        Csi {
            root: root.to_owned(),
            usual_root: USUAL_ROOT.into(),
            drivers: Mutex::default(),
            locks: Mutex::default(),
            staging: staging::Staging::default(),
            sizes: expansion::Sizes::default(),
            tokens: tokens::Cache::default(),
            entering: tokio::sync::Mutex::default(),
        }
    }

    pub fn driver(&self, name: &str) -> Result<Driver, Error> {
        self.drivers.lock().get(name).cloned().ok_or_else(|| Error::NotRegistered(name.to_owned()))
    }

    /// Translates a path from a manifest or a driver to the path on this host.
    pub fn host_path(&self, path: &Path) -> PathBuf {
        match path.strip_prefix(&self.usual_root) {
            Ok(rest) if rest.as_os_str().is_empty() => self.root.clone(),
            Ok(rest) => self.root.join(rest),
            Err(_) => path.to_owned(),
        }
    }

    /// How a driver sees a path of this kubelet's.
    pub(crate) fn as_seen(&self, path: &Path) -> String {
        let seen =
            path.strip_prefix(&self.root).map_or_else(|_| path.to_owned(), |p| self.usual_root.join(p));
        seen.display().to_string()
    }

    /// One call at a time for each volume, as CSI wants it.
    async fn lock_volume(&self, volume: &str) -> VolumeLock {
        let lock = {
            let mut locks = self.locks.lock();
            // Those that nobody holds or waits for are not needed.
            locks.retain(|_, lock| Arc::strong_count(lock) > 1);
            locks.entry(volume.to_owned()).or_default().clone()
        };
        VolumeLock(Arc::new(lock.lock_owned().await))
    }

    /// The CSI volumes that pods on this node have or that are staged for them, as a node's status names them: none of these may be
    /// detached.
    pub fn in_use(&self) -> Vec<String> {
        let of_pods = volumes::recorded(&self.root)
            .into_iter()
            .filter(|(_, data)| data.get("volumeLifecycleMode").is_some_and(|m| m == "Persistent"))
            .map(|(_, data)| staging::Volume::of(&data));
        let mut names: Vec<String> = of_pods
            .chain(staging::volumes(&self.root))
            .map(|volume| format!("kubernetes.io/csi/{}^{}", volume.driver, volume.handle))
            .collect();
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
        let (csi, tasks, shutdown) =
            (Csi::new(Path::new("/data")), TaskTracker::new(), CancellationToken::new());
        let (respond, response) = tokio::sync::oneshot::channel();
        let call = async { response.await.map_err(|_| Error::ShuttingDown) };
        let setup = async { csi.lock_volume("v").await.complete(&tasks, &shutdown, call).await };
        assert!(setup.now_or_never().is_none());
        assert!(csi.lock_volume("v").now_or_never().is_none(), "the call is still in flight");
        respond.send(()).expect("the call was not dropped");
        csi.lock_volume("v").await;
    }

    #[test]
    fn drivers_see_the_usual_paths() {
        let csi = Csi::new(Path::new("/data/kubelet"));
        for (named, host) in [
            ("/var/lib/kubelet", "/data/kubelet"),
            ("/var/lib/kubelet/plugins/x/csi.sock", "/data/kubelet/plugins/x/csi.sock"),
            ("/var/lib/kubelets", "/var/lib/kubelets"),
            ("/etc", "/etc"),
        ] {
            assert_eq!(csi.host_path(Path::new(named)), Path::new(host));
        }
        assert_eq!(csi.as_seen(Path::new("/data/kubelet/pods/u")), "/var/lib/kubelet/pods/u");
    }
}
