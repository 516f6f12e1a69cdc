//! Unmounts and removes a pod's volumes. Works from the disk and the mount table alone, so it also handles pods that
//! were deleted while the kubelet was down.

use std::collections::HashMap;
use std::io;
use std::path::Path;

use mounts::{entries, is_same_file, remove_tree};
use nix::mount::MntFlags;

use super::mounter::Mounter;
use super::{Dependencies, block, in_memory, iscsi, local, nfs, pod_dir, volume_dir};
use crate::host::files::{blocking, try_all};
use crate::model::mounted::{Measure, Mounted};
use crate::plugins::host_view::{self, Scope};

/// The directory, within a pod's directory, that has the bind mounts for `subPath`s.
const SUBPATHS: &str = "volume-subpaths";

/// Tears down a pod's volumes: unpublishes its CSI volumes, unmounts the others, and removes the pod's directory. If a
/// CSI volume cannot be unpublished, this fails and the directory stays.
pub async fn pod(deps: &Dependencies, uid: &str) -> Result<(), super::csi::Error> {
    let (mounter, root) = (deps.mounter.clone(), deps.paths.root.clone());
    // The `subPath` mounts keep a volume's file system busy, so they are unmounted before the volume's driver unstages
    // it.
    let subpaths = pod_dir(&root, uid).join(SUBPATHS);
    if subpaths.exists() {
        let mounter = mounter.clone();
        blocking(move || unmount_subpaths(&mounter, &subpaths)).await?;
    }

    let removing_own_volumes = {
        let (mounter, root, uid) = (mounter.clone(), root.clone(), uid.to_owned());
        blocking(move || remove_own_volumes(&mounter, &root, &uid))
    };
    let (unpublished, removed) =
        futures::join!(super::csi::volumes::tear_down(&deps.csi, uid), removing_own_volumes);
    if let Err(error) = removed {
        // Removing the pod's directory tries again.
        tracing::warn!(pod_uid = uid, %error, "failed to remove a pod's ephemeral volumes");
    }

    let uid = uid.to_owned();
    if unpublished.is_err() {
        // The iSCSI disks are unmounted anyway, because another node may be waiting for them.
        blocking(move || unmount_iscsi_disks(&mounter, &root, &uid)).await?;
        return unpublished;
    }
    Ok(blocking(move || remove_pod_dir(&mounter, &root, &uid)).await?)
}

/// Removes a pod's volumes that the kubelet itself fills or provides, such as `emptyDir`, Secret and ConfigMap volumes.
/// This frees the node's disk and memory without waiting for a CSI driver, which may itself be down for lack of them.
fn remove_own_volumes(mounter: &Mounter, root: &Path, uid: &str) -> io::Result<()> {
    try_all(in_memory::PLUGINS.into_iter().chain(["empty-dir", "configmap"]), |plugin| {
        try_all(entries(&volume_dir(root, uid, plugin, ""))?, |volume| {
            unmount_below(mounter, &volume)?;
            remove_tree(&volume)
        })
    })
}

/// Flushes the cached writes of the persistent file systems among `volumes` to their storage. This is for volumes that
/// stay mounted: their drivers and the network may stop before they are unmounted.
pub async fn flush(mounter: &Mounter, volumes: &HashMap<String, Mounted>) {
    for (name, volume) in volumes {
        let is_persistent = matches!(volume.measure, Measure::FileSystem | Measure::Driver { .. });
        if !is_persistent || volume.block {
            continue;
        }
        let path = volume.path.display().to_string();
        // This runs the `sync` program, because a process can be abandoned if the storage does not answer.
        if let Err(error) = super::disk::succeed(mounter, Path::new("sync"), &["-f", &path], &[]).await {
            tracing::warn!(volume = name.as_str(), %error, "failed to sync a volume's cached writes to its storage");
        }
    }
}

/// Unmounts the disks of `local` PersistentVolumes that no pod uses. Returns true if that succeeded and the node has no
/// iSCSI disks. Otherwise [`unused_disks`] must run later, and a pod must not wait for it, because any iSCSI target of
/// the node may hang.
pub async fn unused_local_disks(deps: &Dependencies) -> bool {
    let released = local::release(&deps.mounter, &deps.paths.root).await;
    released.is_ok() && iscsi::in_use(&deps.paths.root).is_empty()
}

/// Releases the disks that no pod uses: unmounts those of `local` and iSCSI volumes, and logs out of the iSCSI targets.
/// Returns whether all were released.
pub async fn unused_disks(deps: &Dependencies) -> bool {
    let (mounter, root) = (&deps.mounter, &deps.paths.root);
    let iscsi_released = iscsi::release(mounter, root).await.is_ok();
    let local_released = local::release(mounter, root).await.is_ok();
    // Another node gets an iSCSI disk once this one no longer reports it as in use.
    deps.node.changed.notify_one();
    iscsi_released && local_released
}

/// Unmounts everything below a pod's directory, and removes the directory. The pod's logs are elsewhere, and stay.
/// Fails if the mount point of a persistent volume has files after the unmount. `root` is the kubelet's root directory.
pub fn remove_pod_dir(mounter: &Mounter, root: &Path, uid: &str) -> io::Result<()> {
    let dir = pod_dir(root, uid);
    if !dir.exists() {
        return Ok(());
    }

    unmount_subpaths(mounter, &dir.join(SUBPATHS))?;
    unmount_iscsi_disks(mounter, root, uid)?;
    unmount_below(mounter, &dir)?;

    remove_mount_points(root, uid)?;
    block::unlink(root, uid)?;
    // A cancelled mount may still complete. `remove_tree` stops at a mount point, so it deletes no files of that
    // volume.
    remove_tree(&dir)?;
    host_view::update(root, Scope::Pod(uid));
    Ok(())
}

/// Unmounts a pod's `subPath` mounts, also under the other paths of their directory. If the kubelet's directory is a
/// bind mount, those paths have copies of the mounts. A mount with submounts is detached without propagation, so each
/// copy has to be detached too.
fn unmount_subpaths(mounter: &Mounter, subpaths: &Path) -> io::Result<()> {
    if !subpaths.exists() {
        return Ok(());
    }
    unmount_below(mounter, subpaths)?;
    for mount in mounter.table()?.mounts() {
        let is_same = |above: &&Path| above.ends_with(SUBPATHS) && is_same_file(above, subpaths);
        if let Some(other_path) = mount.point.ancestors().find(is_same) {
            unmount_below(mounter, other_path)?;
        }
    }
    Ok(())
}

/// Unmounts a pod's iSCSI volumes, and fails while a file on one is open. A lazily detached mount would live on unseen,
/// and the iSCSI logout would lose its unwritten data.
fn unmount_iscsi_disks(mounter: &Mounter, root: &Path, uid: &str) -> io::Result<()> {
    try_all(entries(&volume_dir(root, uid, "iscsi", ""))?, |volume| match &mounter.points_below(&volume)?[..]
    {
        [point] => mounter.unmount(point, MntFlags::empty()).map_err(unmounting(point)),
        // A mount with submounts can only be detached, which `unmount_below` does later.
        _ => Ok(()),
    })
}

/// Returns a function that adds the mount point to the error of a failed unmount.
fn unmounting(point: &Path) -> impl Fn(nix::Error) -> io::Error {
    move |error| io::Error::other(format!("unmounting {}: {error}", point.display()))
}

/// Removes the empty mount points of a pod's volumes that outlive the pod. Fails if one of them has files: a container
/// wrote them while the mount was missing, and they may be the only copy.
fn remove_mount_points(root: &Path, uid: &str) -> io::Result<()> {
    for plugin in ["csi", "file-system", "iscsi", "local-volume", "nfs"] {
        for volume in entries(&volume_dir(root, uid, plugin, ""))? {
            let point = if plugin == "csi" { volume.join(super::csi::volumes::TARGET) } else { volume };
            if std::fs::remove_dir(&point).is_err_and(|e| e.kind() == io::ErrorKind::DirectoryNotEmpty) {
                let text =
                    format!("{} has files that are not on its volume; move or delete them", point.display());
                return Err(io::Error::other(text));
            }
        }
    }
    Ok(())
}

/// Detaches all mounts at and below `dir`.
fn unmount_below(mounter: &Mounter, dir: &Path) -> io::Result<()> {
    // Detaching a mount may uncover others.
    loop {
        let table = mounter.table()?;
        let mounts = table.points_below(dir);
        if mounts.is_empty() {
            return Ok(());
        }

        let contains = |outer: &Path, inner: &Path| inner != outer && inner.starts_with(outer);
        let outermost = mounts.iter().filter(|inner| !mounts.iter().any(|outer| contains(outer, inner)));
        try_all(outermost, |target| {
            let detach = if nfs::is_below(&table, target) { nfs::detach } else { Mounter::detach };
            detach(mounter, target, mounts.iter().any(|inner| contains(target, inner)))
                .map_err(unmounting(target))
        })?;
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use nix::mount::{MsFlags, mount};

    use super::*;
    use crate::host::files::tests::report_skipped;
    use crate::volumes::{disk, subpath};

    #[test]
    fn data_survives_teardown_below_a_symlinked_root() {
        let (mounter, dir) = (Mounter::default(), tempfile::tempdir().unwrap());
        let [data, real, root] = ["data", "real", "root"].map(|name| dir.path().join(name));
        fs::create_dir_all(data.join("sub")).unwrap();
        fs::write(data.join("sub/file"), "kept").unwrap();
        fs::create_dir(&real).unwrap();
        std::os::unix::fs::symlink(&real, &root).unwrap();
        let pod = pod_dir(&root, "u");
        let volume = pod.join("volumes/kubernetes.io~csi/pv/mount");
        if let Err(error) = disk::bind(&mounter, &data, &volume) {
            assert!(
                matches!(error, disk::Error::Mount { error: nix::Error::EPERM | nix::Error::EACCES, .. }),
                "{error}"
            );
            return report_skipped();
        }
        let while_mounted = remove_tree(&pod);
        // The file twice, as when its container restarts.
        for (part, index) in [("sub", "0"), ("sub/file", "1"), ("sub/file", "1")] {
            subpath::bind(&mounter, &volume, part, &pod.join("volume-subpaths/v/c").join(index)).unwrap();
        }
        // Propagation may remove a listed mount early; the kubelet retries too.
        assert!((0..5).any(|_| remove_pod_dir(&mounter, &root, "u").is_ok()));
        assert!(while_mounted.is_err() && !pod.exists());
        assert_eq!(fs::read_to_string(data.join("sub/file")).unwrap(), "kept");
    }

    #[test]
    fn submounts_of_a_shared_host_path_stay_mounted() {
        remove_a_pod_with_submounts(false);
    }

    #[test]
    fn a_subpath_with_submounts_is_removed_from_a_bind_mounted_directory() {
        remove_a_pod_with_submounts(true);
    }

    fn remove_a_pod_with_submounts(root_is_bound: bool) {
        let (mounter, dir) = (Mounter::default(), tempfile::tempdir().unwrap());
        let [data, host, root] = ["data", "host", "root"].map(|name| dir.path().join(name));
        fs::create_dir_all(data.join("kept")).unwrap();
        fs::create_dir(&host).unwrap();
        if let Err(error) = mount(Some("tmpfs"), &host, Some("tmpfs"), MsFlags::empty(), None::<&str>) {
            assert!(matches!(error, nix::Error::EPERM | nix::Error::EACCES), "{error}");
            return report_skipped();
        }
        mount(None::<&str>, &host, None::<&str>, MsFlags::MS_SHARED, None::<&str>).unwrap();
        if root_is_bound {
            fs::create_dir(host.join("kubelet")).unwrap();
            disk::bind(&mounter, &host.join("kubelet"), &root).unwrap();
        }
        disk::bind(&mounter, &data, &host.join("sub/disk")).unwrap();
        // Twice, as when the container restarts.
        for _ in 0..2 {
            subpath::bind(&mounter, &host, "sub", &pod_dir(&root, "u").join("volume-subpaths/v/c/0"))
                .unwrap();
        }
        let removed = remove_pod_dir(&mounter, &root, "u");
        let kept = host.join("sub/disk/kept").exists();
        unmount_below(&mounter, dir.path()).unwrap();
        assert!(removed.is_ok() && kept, "{removed:?}");
    }

    #[test]
    fn files_that_missed_their_persistent_volume_are_not_deleted() {
        for point in ["csi/pv/mount", "iscsi/pv", "local-volume/pv", "nfs/pv"] {
            let (mounter, root) = (Mounter::default(), tempfile::tempdir().unwrap());
            let pod = pod_dir(root.path(), "u");
            let file = pod.join(format!("volumes/kubernetes.io~{point}/file"));
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(&file, "kept").unwrap();
            assert!(remove_pod_dir(&mounter, root.path(), "u").is_err() && file.exists(), "{point}");
            fs::remove_file(&file).unwrap();
            remove_pod_dir(&mounter, root.path(), "u").unwrap();
            assert!(!pod.exists(), "{point}");
        }
    }

    #[test]
    fn an_iscsi_disk_stays_mounted_while_a_file_on_it_is_open() {
        let (mounter, dir) = (Mounter::default(), tempfile::tempdir().unwrap());
        let [data, root] = ["data", "root"].map(|name| dir.path().join(name));
        fs::create_dir(&data).unwrap();
        let volume = volume_dir(&root, "u", "iscsi", "pv");
        if disk::bind(&mounter, &data, &volume).is_err() {
            return report_skipped();
        }
        let _open = fs::File::create(volume.join("file"));
        let removed = remove_pod_dir(&mounter, &root, "u");
        let was_mounted = mounter.detach(&volume, false).is_ok();
        assert!(removed.is_err() && was_mounted);
    }

    #[test]
    fn a_pod_is_removed_although_its_nfs_server_does_not_answer() {
        use std::sync::{Arc, mpsc};
        use std::time::Duration;
        // A disk must have all its data before it is given to another node.
        for (fs_type, waits) in [("nfs", false), ("nfs4", false), ("ext4", true)] {
            let mounts = Arc::new(crate::volumes::sync_tests::FakeMounts::default());
            let directory = tempfile::tempdir().unwrap();
            let root = directory.path().canonicalize().unwrap();
            let pod = pod_dir(&root, "u");
            for point in [volume_dir(&root, "u", "nfs", "v"), pod.join("volume-subpaths/v/c/0")] {
                fs::create_dir_all(&point).unwrap();
                mounts.mounted.lock().push((point, fs_type.into()));
            }
            let (mounter, (done, outcome)) = (Mounter(mounts.clone()), mpsc::channel());
            let silence = mounts.storage.lock();
            let removal = std::thread::spawn(move || done.send(remove_pod_dir(&mounter, &root, "u").is_ok()));
            let removed = outcome.recv_timeout(Duration::from_millis(if waits { 300 } else { 15_000 }));
            assert_eq!((removed.ok(), pod.exists()), ((!waits).then_some(true), waits), "{fs_type}");
            drop(silence);
            removal.join().unwrap().unwrap();
        }
    }

    #[test]
    fn files_in_the_mount_point_of_a_share_stop_the_removal() {
        let root = tempfile::tempdir().unwrap();
        let point = volume_dir(root.path(), "u", "file-system", "v");
        std::fs::create_dir_all(point.join("photos")).unwrap();

        let error = remove_mount_points(root.path(), "u").unwrap_err();
        assert!(error.to_string().contains("not on its volume"), "{error}");
    }

    #[test]
    fn a_busy_mount_does_not_keep_the_other_volumes_of_its_pod() {
        type Step = fn(&Mounter, &Path, &str) -> io::Result<()>;
        for (plugin, step) in
            [("secret", remove_own_volumes as Step), ("iscsi", unmount_iscsi_disks), ("nfs", remove_pod_dir)]
        {
            let root = tempfile::tempdir().unwrap();
            let mounts = std::sync::Arc::new(crate::volumes::sync_tests::FakeMounts::default());
            for name in ["a", "busy", "c", "d", "e"] {
                let volume = volume_dir(&root.path().canonicalize().unwrap(), "u", plugin, name);
                fs::create_dir_all(&volume).unwrap();
                mounts.mounted.lock().push((volume, "tmpfs".into()));
            }
            *mounts.busy_name.lock() = Some("busy");

            assert!(step(&Mounter(mounts.clone()), root.path(), "u").is_err());
            assert_eq!(mounts.mounted.lock().len(), 1, "{plugin}");
        }
    }
}
