//! Deletes the volumes with secrets that 0.1.0 kept on the disk. Every later release mounts a tmpfs for each.

use std::io;
use std::path::Path;

use mounts::{MountTable, entries, is_mount_point, remove_tree};

use super::{name_of, volumes_of};
use crate::Outcome;

/// The plugins whose volumes may hold secrets.
const PLUGINS: [&str; 3] = ["secret", "projected", "downward-api"];

/// Deletes the secrets on the disk below `root`, the directory of a kubelet whose pods have all been stopped.
pub fn delete_secrets_on_disk(root: &Path) -> io::Result<()> {
    delete(root, |_| Ok(false)).map(drop)
}

/// Spares the pods that a process in `proc` still runs in. A failure does not keep the node down.
pub fn delete_unless_in_use(root: &Path, proc: &Path) -> Outcome {
    delete(root, |uid| is_running(proc, uid)).unwrap_or_else(|error| {
        let directory = root.join("pods");
        tracing::warn!(directory = %directory.display(), %error, "failed to delete the secret volumes of stopped pods from the disk");
        Outcome::Unfinished
    })
}

/// Whether any process has mounted something from the directory of the pod `uid`, as its containers do. The container
/// runtime cannot be asked, because the kubelet has not started it yet.
fn is_running(proc: &Path, uid: &str) -> io::Result<bool> {
    // Not each entry is a process, and a process may have ended since.
    let mut tables = entries(proc)?.into_iter().flat_map(|process| std::fs::read(process.join("mountinfo")));
    Ok(tables.any(|table| MountTable(table).point_showing(uid).is_some()))
}

/// Goes on after a failure, and then returns the first.
fn delete(root: &Path, is_running: impl Fn(&str) -> io::Result<bool>) -> io::Result<Outcome> {
    let mut outcomes = Vec::new();
    for pod in entries(&root.join("pods"))? {
        for plugin in PLUGINS {
            match volumes_of(&pod, plugin) {
                Ok(volumes) => outcomes
                    .extend(volumes.iter().map(|volume| delete_volume(volume, &name_of(&pod), &is_running))),
                Err(error) => outcomes.push(Err(error)),
            }
        }
    }

    let outcomes = outcomes.into_iter().collect::<io::Result<Vec<Outcome>>>()?;
    Ok(if outcomes.contains(&Outcome::Unfinished) { Outcome::Unfinished } else { Outcome::Done })
}

fn delete_volume(
    volume: &Path,
    uid: &str,
    is_running: impl Fn(&str) -> io::Result<bool>,
) -> io::Result<Outcome> {
    // An empty directory is what a reboot leaves of a tmpfs.
    if is_mount_point(volume)? || entries(volume)?.is_empty() {
        return Ok(Outcome::Done);
    }
    if is_running(uid)? {
        return Ok(Outcome::Unfinished);
    }
    remove_tree(volume)?;
    Ok(Outcome::Done)
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use super::*;
    use crate::samples::write;

    fn on_disk(root: &Path, uid: &str, plugin: &str) -> PathBuf {
        let volume = root.join(format!("pods/{uid}/volumes/kubernetes.io~{plugin}/v"));
        write(&volume.join("key"), "secret");
        volume
    }

    #[test]
    fn secrets_on_the_disk_are_deleted_once_their_pod_has_stopped() {
        let (root, proc) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let volumes = [("a", "secret"), ("a", "projected"), ("a", "empty-dir"), ("running", "secret")]
            .map(|(uid, plugin)| on_disk(root.path(), uid, plugin));
        let mount = "9 8 254:1 /kubelet/pods/running/volumes/kubernetes.io~secret/v /etc/key ro - ext4 /dev/vda1 rw\n";
        write(&proc.path().join("7/mountinfo"), mount);
        write(&proc.path().join("uptime"), "1 1");

        assert_eq!(delete_unless_in_use(root.path(), proc.path()), Outcome::Unfinished);
        assert_eq!(volumes.each_ref().map(|volume| volume.exists()), [false, false, true, true]);

        std::fs::remove_dir_all(proc.path().join("7")).unwrap();
        assert_eq!(delete_unless_in_use(root.path(), proc.path()), Outcome::Done);
        assert_eq!(volumes.map(|volume| volume.exists()), [false, false, true, false]);
    }

    #[test]
    fn a_directory_that_cannot_be_read_does_not_keep_other_secrets_on_the_disk() {
        let root = tempfile::tempdir().unwrap();
        let volume = on_disk(root.path(), "a", "projected");
        let circle = root.path().join("pods/a/volumes/kubernetes.io~secret");
        std::os::unix::fs::symlink(&circle, &circle).unwrap();

        assert!(delete_secrets_on_disk(root.path()).is_err());
        assert!(!volume.exists());
    }
}
