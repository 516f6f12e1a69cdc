//! Unmounts network volumes while a node's pods stop, because a pod that stops later may serve their storage. A file
//! system that is unmounted after its storage is gone keeps the machine waiting, and is left as after a crash.

use std::collections::HashSet;
use std::ffi::OsStr;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use mounts::{Mount, MountTable};

/// The volume plugins whose storage a pod may serve.
pub(crate) const NETWORK_PLUGINS: [&str; 4] = ["csi", "file-system", "iscsi", "nfs"];
/// Timeout for unmounting, as the storage may not answer.
const UNMOUNT_TIMEOUT: Duration = Duration::from_secs(30);

/// The pods that may still use their volumes, while a node's pods stop one by one.
pub(crate) struct RunningPods {
    /// The kubelet's directory.
    root: PathBuf,
    state: parking_lot::Mutex<State>,
}

struct State {
    /// The UIDs of the running pods.
    uids: HashSet<String>,
    /// The mount points whose unmounting has begun. Each is tried once, so that a hanging one delays no other pod.
    claimed: HashSet<PathBuf>,
}

impl RunningPods {
    pub(crate) fn new(root: &Path, uids: HashSet<String>) -> RunningPods {
        RunningPods { root: root.to_owned(), state: State { uids, claimed: HashSet::new() }.into() }
    }

    /// Records that the pod `uid` has stopped, and unmounts the network volumes that no running pod has.
    pub(crate) async fn stopped(&self, uid: &str) -> io::Result<()> {
        let points = self.claim_unused(uid)?;
        unmount(&points).await
    }

    /// Removes `uid` from the running pods, and returns the mount points that have become unused by that.
    fn claim_unused(&self, uid: &str) -> io::Result<Vec<PathBuf>> {
        let State { uids, claimed } = &mut *self.state.lock();
        uids.remove(uid);

        let running = uids.iter().map(String::as_str).collect();
        let mut points = unused(&MountTable::read()?, &self.root.canonicalize()?, &running);
        points.retain(|point| !claimed.contains(point));
        claimed.extend(points.iter().cloned());
        Ok(points)
    }
}

/// Unmounts the network volumes below the kubelet's directory `root` that no running pod has. `running` has the UIDs
/// of the running pods.
pub(super) async fn release(root: &Path, running: &HashSet<&str>) -> io::Result<()> {
    let points = unused(&MountTable::read()?, &root.canonicalize()?, running);
    unmount(&points).await
}

/// Unmounts the `points` in their order, and fails if one is still mounted afterwards.
async fn unmount(points: &[PathBuf]) -> io::Result<()> {
    if points.is_empty() {
        return Ok(());
    }

    // A program, because that can be given up.
    let unmount = tokio::process::Command::new("umount").args(points).kill_on_drop(true).output();
    let output = tokio::time::timeout(UNMOUNT_TIMEOUT, unmount).await??;

    // One unmount can take a mount's copies with it, so the exit code does not tell.
    if MountTable::read()?.mounts().any(|mount| points.contains(&mount.point)) {
        return Err(io::Error::other(String::from_utf8_lossy(&output.stderr).trim().to_owned()));
    }
    Ok(())
}

/// The kubelet's mounts of the file systems that are network volumes of stopped pods only, the latest first. These
/// include subpaths, and the directories where drivers have staged the volumes.
fn unused(table: &MountTable, root: &Path, running: &HashSet<&str>) -> Vec<PathBuf> {
    let (pods, plugins) = (root.join("pods"), root.join("plugins"));
    let own =
        table.mounts().filter(|mount| mount.point.starts_with(&pods) || mount.point.starts_with(&plugins));
    let own: Vec<Mount<'_>> = own.collect();

    // A driver may hand out directories of the node's own disk, which outlives all pods.
    let own_disk = table.device_of(root);
    let mut devices = HashSet::new();
    let mut needed = HashSet::new();
    for mount in own.iter().filter(|mount| Some(mount.device) != own_disk) {
        let Ok(in_pods) = mount.point.strip_prefix(&pods) else { continue };
        let parts: Vec<&str> = in_pods.iter().filter_map(OsStr::to_str).collect();
        match parts[..] {
            [uid, ..] if running.contains(uid) => needed.insert(mount.device),
            [_, "volumes", plugin, ..] if is_network(plugin) => devices.insert(mount.device),
            _ => continue,
        };
    }

    let is_unused = |mount: &Mount<'_>| devices.contains(mount.device) && !needed.contains(mount.device);
    own.into_iter().rev().filter(is_unused).map(|mount| mount.point).collect()
}

/// Whether a directory of a pod's volumes, such as `kubernetes.io~csi`, is that of a network plugin.
fn is_network(directory: &str) -> bool {
    directory.strip_prefix("kubernetes.io~").is_some_and(|plugin| NETWORK_PLUGINS.contains(&plugin))
}

#[cfg(test)]
mod tests {
    use nix::mount::{MntFlags, MsFlags, mount, umount2};

    use super::*;
    use crate::host::files::tests::report_skipped;

    #[tokio::test]
    async fn a_shared_volume_is_unmounted_when_the_last_of_its_pods_has_stopped() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path().canonicalize().unwrap();
        let points = [
            "plugins/kubernetes.io/csi/d/1/globalmount",
            "pods/db/volumes/kubernetes.io~csi/v/mount",
            "pods/web/volumes/kubernetes.io~csi/v/mount",
        ]
        .map(|point| root.join(point));
        points.iter().for_each(|point| std::fs::create_dir_all(point).unwrap());
        let [staged, published @ ..] = &points;
        if mount(Some("tmpfs"), staged, Some("tmpfs"), MsFlags::empty(), None::<&str>).is_err() {
            return report_skipped();
        }
        for point in published {
            mount(Some(staged), point, None::<&str>, MsFlags::MS_BIND, None::<&str>).unwrap();
        }

        let running = RunningPods::new(&root, ["db", "web", "storage"].map(String::from).into());
        let mut mounts_left = Vec::new();
        for uid in ["db", "web"] {
            let result = running.stopped(uid).await;
            mounts_left.push(result.map(|()| MountTable::read().unwrap().points_below(&root).len()).ok());
        }

        for point in &points {
            let _ = umount2(point, MntFlags::MNT_DETACH);
        }
        assert_eq!(mounts_left, [Some(3), Some(0)]);
    }

    #[test]
    fn a_network_volume_is_unmounted_wholly_once_no_running_pod_has_it() {
        let staged = "/k/plugins/kubernetes.io/csi/d/1/globalmount";
        let of_db = "/k/pods/db/volumes/kubernetes.io~csi/v/mount";
        let subpath = "/k/pods/db/volume-subpaths/v/main/0";
        let of_web = "/k/pods/web/volumes/kubernetes.io~csi/v/mount";
        let lines = [
            ("8:16", staged),
            ("8:16", of_db),
            ("8:16", subpath),
            ("8:16", of_web),
            ("8:16", "/mnt/by-hand"),
            ("0:50", "/k/pods/db/volumes/kubernetes.io~secret/token"),
            ("8:32", "/other/pods/db/volumes/kubernetes.io~csi/v/mount"),
        ]
        .map(|(device, point)| format!("1 0 {device} / {point} rw - ext4 /dev/disk rw\n"));
        let table = MountTable(lines.concat().into_bytes());

        for (running, expected) in [(["storage"], &[of_web, subpath, of_db, staged][..]), (["web"], &[])] {
            let points = unused(&table, Path::new("/k"), &running.into());
            assert_eq!(points, expected.iter().map(PathBuf::from).collect::<Vec<_>>(), "{running:?}");
        }
    }
}
