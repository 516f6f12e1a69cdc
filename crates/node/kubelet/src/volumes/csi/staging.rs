//! Volumes staged on this node, which pods share. One that no pod uses any more is unstaged in the background: its pods need not wait
//! for a driver that fails. Each has a record beside its directory, where upstream's kubelet has it too.

use std::collections::{BTreeMap, HashMap};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use backoff::Backoff;
use mounts::entries;
use parking_lot::Mutex;
use sha2::{Digest, Sha256};
use tonic::{Code, Status};

use super::api::{Empty, NodeStageVolumeRequest, NodeUnstageVolumeRequest};
use super::volumes::{DATA, records_to_unpublish, write_record};
use super::{Csi, Error, Plugin};
use crate::host::files::is_listed;
use crate::plugins::grpc::RpcError;
use crate::plugins::host_view::{self, Scope};

const RETRY: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(122));
const STAGED: &str = "plugins/kubernetes.io/csi";

/// In-memory state of staged volumes, by staging directory.
#[derive(Default)]
pub struct Staging {
    /// The volumes that this kubelet has staged, each with whether its driver has mounted something on the directory.
    /// All others are staged again before a pod gets them.
    certain: Mutex<HashMap<PathBuf, bool>>,
    /// The latest attempt to unstage each volume; earlier ones give up.
    attempts: Mutex<HashMap<PathBuf, u64>>,
}

/// A volume as its driver knows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Volume {
    pub driver: String,
    pub handle: String,
}

impl Volume {
    pub fn of(record: &BTreeMap<String, String>) -> Volume {
        let get = |key: &str| record.get(key).cloned().unwrap_or_default();
        Volume { driver: get("driverName"), handle: get("volumeHandle") }
    }

    /// Its name in a node's status.
    pub fn unique_name(&self) -> String {
        format!("kubernetes.io/csi/{}^{}", self.driver, self.handle)
    }

    /// Where the driver stages it.
    pub fn directory(&self, root: &Path) -> PathBuf {
        let hash = hex::encode(Sha256::digest(&self.handle));
        root.join(STAGED).join(&self.driver).join(hash).join("globalmount")
    }

    /// Whether a pod on this node has it, or is about to get it. Fails at a record that cannot be read, which may be this volume's.
    fn is_used(
        &self,
        root: &Path,
        is_mounted: impl Fn(&Path) -> std::io::Result<bool>,
    ) -> Result<bool, Error> {
        for pod in entries(&root.join("pods")).map_err(|e| Error::Listing("pods", e))? {
            let uid = pod.file_name().unwrap_or_default().to_string_lossy();
            let records = records_to_unpublish(root, &uid, &is_mounted)?;
            if records.iter().any(|(_, record)| Volume::of(record) == *self) {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// Whether an error is final: no operation is still in progress in the driver, and the volume is unchanged.
pub fn is_final(status: &Status) -> bool {
    // One with a source is not the driver's answer: the connection broke.
    std::error::Error::source(status).is_none()
        && !matches!(
            status.code(),
            Code::Cancelled
                | Code::DeadlineExceeded
                | Code::Unavailable
                | Code::ResourceExhausted
                | Code::Aborted
        )
}

impl Staging {
    /// Whether the volume is staged for certain. It is not if the driver's mount on `directory` has gone, as during a
    /// shutdown that was called off. The driver would then publish an empty directory. A mount that could not be
    /// checked counts as gone.
    pub fn is_certain(&self, directory: &Path, is_mount_point: std::io::Result<bool>) -> bool {
        let is_mount_point = is_mount_point.unwrap_or(false);
        self.certain.lock().get(directory).is_some_and(|was_mount_point| is_mount_point || !was_mount_point)
    }

    /// Records that the driver has staged the volume. A mount that could not be checked is assumed, so that the volume
    /// is staged again unless the mount is found.
    pub fn staged(&self, directory: &Path, is_mount_point: std::io::Result<bool>) {
        self.certain.lock().insert(directory.to_owned(), is_mount_point.unwrap_or(true));
    }

    /// The volume is not staged, and there is nothing to take back.
    pub fn forget(&self, directory: &Path) {
        self.certain.lock().remove(directory);
        let _ = std::fs::remove_file(directory.with_file_name(DATA));
        let _ = std::fs::remove_dir(directory);
        let _ = directory.parent().map(std::fs::remove_dir);
    }

    fn begin_attempt(&self, directory: &Path) -> u64 {
        let mut attempts = self.attempts.lock();
        let latest = attempts.entry(directory.to_owned()).or_default();
        *latest += 1;
        *latest
    }

    fn is_latest(&self, directory: &Path, attempt: u64) -> bool {
        self.attempts.lock().get(directory) == Some(&attempt)
    }
}

/// The directory alone does not tell: many drivers remove it when they unmount it, also in a call that then fails.
pub(super) fn may_be_staged(directory: &Path) -> bool {
    is_listed(directory) || is_listed(&directory.with_file_name(DATA))
}

/// Makes a volume's directory and its record, without which nobody would know later whose it is.
pub fn record(directory: &Path, volume: &Volume) -> std::io::Result<()> {
    if !is_listed(directory) {
        atomic_file::create_directories(directory)?;
    }
    let record = [("driverName", &volume.driver), ("volumeHandle", &volume.handle)];
    write_record(
        &directory.with_file_name(""),
        &record.map(|(key, value)| (key.to_owned(), value.clone())).into(),
    )
}

/// Has the driver stage a volume, and remembers what is certain afterwards. One that a pod has (`is_published`) must be
/// unstaged later even if this fails.
pub(super) async fn stage(
    csi: Arc<Csi>,
    plugin: Plugin,
    request: NodeStageVolumeRequest,
    directory: PathBuf,
    is_published: bool,
) -> Result<(), Error> {
    host_view::update(&csi.paths.root, Scope::Node);
    if let Err(status) = plugin.try_call::<_, Empty>("/csi.v1.Node/NodeStageVolume", request).await {
        if is_final(&status) && !is_published {
            csi.staging.forget(&directory);
        }
        return Err(RpcError(status).into());
    }
    csi.staging.staged(&directory, csi.mounter.is_mount_point(&directory));
    Ok(())
}

/// All volumes that are staged, or may be.
pub fn volumes(root: &Path) -> Vec<Volume> {
    let list = |dir: PathBuf| std::fs::read_dir(dir).into_iter().flatten().flatten().map(|e| e.path());
    let records = list(root.join(STAGED)).flat_map(list).map(|volume| volume.join(DATA));
    let read = |path: PathBuf| serde_json::from_str(&std::fs::read_to_string(path).ok()?).ok();
    records.filter_map(read).map(|record: BTreeMap<String, String>| Volume::of(&record)).collect()
}

/// Unstages volumes that an earlier kubelet left behind.
pub fn release_all(csi: &Arc<Csi>) {
    for volume in volumes(&csi.paths.root) {
        release(csi, volume);
    }
}

/// Unstages a volume as soon as its driver manages it, unless a pod uses it.
pub fn release(csi: &Arc<Csi>, volume: Volume) {
    let directory = volume.directory(&csi.paths.root);
    let attempt = csi.staging.begin_attempt(&directory);
    let (tasks, csi) = (csi.tasks.clone(), csi.clone());
    tasks.spawn(async move {
        let mut delays = RETRY.delays();
        while let Err(error) = unstage(&csi, &volume, &directory, attempt).await {
            tracing::warn!(
                driver = volume.driver,
                volume = volume.handle,
                %error,
                "failed to unstage a CSI volume; will retry"
            );
            if csi.tasks.shutdown.run_until_cancelled(tokio::time::sleep(delays.next_delay())).await.is_none()
            {
                return;
            }
        }
    });
}

async fn unstage(csi: &Csi, volume: &Volume, directory: &Path, attempt: u64) -> Result<(), Error> {
    let root = &csi.paths.root;
    let _guard = csi.locks.lock(&volume.handle).await;
    if !csi.staging.is_latest(directory, attempt)
        || !may_be_staged(directory)
        || volume.is_used(root, |path| csi.mounter.is_mount_point(path))?
    {
        return Ok(());
    }
    // The disk would be detached under that mount. Other staging directories do not count: volumes may share an export,
    // and the kubelet's directory may have several paths.
    let is_foreign = |point: &PathBuf| !point.ancestors().any(|above| above.ends_with(STAGED));
    if let Some(point) = csi.mounter.table()?.points_like(directory).into_iter().find(is_foreign) {
        return Err(Error::MountedElsewhere(point));
    }
    let driver = csi.driver(&volume.driver)?;
    host_view::update(root, Scope::Node);
    let request = NodeUnstageVolumeRequest {
        volume_id: volume.handle.clone(),
        staging_target_path: csi.path_for(&driver, directory),
    };
    if !driver.capabilities.stages {
        // An earlier version of the driver staged it.
        if csi.mounter.is_mount_point(directory)? {
            crate::volumes::disk::unmount(&csi.mounter, directory).await.map_err(std::io::Error::other)?;
        }
    } else if let Err(status) =
        driver.plugin.try_call::<_, Empty>("/csi.v1.Node/NodeUnstageVolume", request).await
    {
        csi.staging.certain.lock().remove(directory);
        return Err(RpcError(status).into());
    }
    csi.staging.forget(directory);
    csi.staging.attempts.lock().remove(directory);
    csi.node.changed.notify_one();
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn staged_volumes_are_found_by_their_records() {
        let root = tempfile::tempdir().unwrap();
        let volume = Volume { driver: "a.example".into(), handle: "vol/1".into() };
        let directory = volume.directory(root.path());
        let staging = Staging::default();
        record(&directory, &volume).unwrap();
        assert_eq!(volumes(root.path()), std::slice::from_ref(&volume));
        assert!(
            !staging.is_certain(&directory, Ok(true)) && !volume.is_used(root.path(), |_| Ok(false)).unwrap()
        );
        staging.staged(&directory, Ok(true));
        assert!(staging.is_certain(&directory, Ok(true)));
        let pod = root.path().join("pods/u/volumes/kubernetes.io~csi/pv");
        std::fs::create_dir_all(&pod).unwrap();
        std::fs::write(pod.join(DATA), r#"{"driverName": "a.example", "volumeHandle": "vol/1"}"#).unwrap();
        assert!(volume.is_used(root.path(), |_| Ok(false)).unwrap());
        staging.forget(&directory);
        assert!(!staging.is_certain(&directory, Ok(true)) && !directory.exists());
        assert_eq!(volumes(root.path()), []);
    }

    #[test]
    fn a_volume_whose_staging_mount_has_gone_is_staged_again() {
        let (staging, directory) = (Staging::default(), Path::new("/globalmount"));
        for (driver_mounts, expected) in [(true, false), (false, true)] {
            staging.staged(directory, Ok(driver_mounts));
            assert_eq!(staging.is_certain(directory, Ok(false)), expected, "{driver_mounts}");
        }
    }

    #[test]
    fn a_volume_whose_staging_mount_could_not_be_checked_is_staged_again() {
        let (staging, directory) = (Staging::default(), Path::new("/globalmount"));
        let failed_check = || Err(std::io::ErrorKind::TimedOut.into());

        staging.staged(directory, Ok(true));
        assert!(!staging.is_certain(directory, failed_check()));

        staging.staged(directory, failed_check());
        assert!(!staging.is_certain(directory, Ok(false)));
        assert!(staging.is_certain(directory, Ok(true)));
    }

    #[test]
    fn only_some_driver_errors_are_final() {
        for (status, want) in [
            (Status::invalid_argument(""), true),
            (Status::internal(""), true),
            (Status::deadline_exceeded(""), false),
            (Status::unavailable(""), false),
            (Status::aborted(""), false),
        ] {
            assert_eq!(is_final(&status), want, "{status}");
        }
    }

    #[test]
    fn an_unreadable_record_of_a_pod_stops_unstaging() {
        let root = tempfile::tempdir().unwrap();
        let volume = Volume { driver: "a.example".into(), handle: "vol/1".into() };
        let is_used =
            |is_mounted: fn(&Path) -> std::io::Result<bool>| volume.is_used(root.path(), is_mounted).ok();
        let mounted_and_not = || (is_used(|_| Ok(true)), is_used(|_| Ok(false)));
        let pod = root.path().join("pods/u/volumes/kubernetes.io~csi/pv");
        std::fs::create_dir_all(&pod).unwrap();
        std::fs::write(pod.join(DATA), r#"{"driverName": "a.example", "volumeHandle": "vol/2"}"#).unwrap();
        assert_eq!(mounted_and_not(), (Some(false), Some(false)), "another volume");
        std::fs::write(pod.join(DATA), "{").unwrap();
        assert_eq!(mounted_and_not(), (None, Some(false)), "corrupt");
        std::fs::remove_file(pod.join(DATA)).unwrap();
        assert_eq!(mounted_and_not(), (None, Some(false)), "missing");
        std::fs::create_dir(pod.join(DATA)).unwrap();
        assert_eq!(mounted_and_not(), (None, Some(false)), "read error");
    }

    #[tokio::test]
    async fn a_volume_stays_staged_while_it_is_mounted_elsewhere_on_the_host() {
        for (other, is_kept) in
            [("/mnt/backup", true), ("/mnt/kubelet/plugins/kubernetes.io/csi/d/1/globalmount", false)]
        {
            let node = crate::volumes::sync_tests::Node::new();
            let (csi, volume) = (&node.deps.csi, Volume { driver: "d".into(), handle: "h".into() });
            let directory = volume.directory(&csi.paths.root);
            record(&directory, &volume).unwrap();
            node.mounts
                .mounted
                .lock()
                .extend([directory.clone(), other.into()].map(|point| (point, "ext4".into())));
            let error =
                unstage(csi, &volume, &directory, csi.staging.begin_attempt(&directory)).await.unwrap_err();
            assert_eq!(matches!(error, Error::NotRegistered(_)), !is_kept, "{error}");
        }
    }
}
