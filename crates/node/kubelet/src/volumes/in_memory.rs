//! Keeps secrets and tokens off the disk.

use std::io;
use std::path::Path;

use mounts::{entries, remove_tree};
use nix::mount::MsFlags;

use super::mounter::Mounter;
use super::{TMPFS, volume_dir};
use crate::host::files::try_all;

/// The plugins whose volumes may hold secrets, as annotations may.
pub const PLUGINS: [&str; 3] = ["secret", "projected", "downward-api"];

/// Mounts a tmpfs that is not swapped out, where the kernel can promise that.
pub fn mount_tmpfs(mounter: &Mounter, path: &Path, flags: MsFlags, options: &str) -> nix::Result<()> {
    let attempt =
        |options: &str| mounter.mount(Some(Path::new(TMPFS)), path, Some(TMPFS), flags, Some(options));
    attempt(format!("noswap,{options}").trim_end_matches(',')).or_else(|_| attempt(options))
}

/// Makes `path` a tmpfs unless it is one, after deleting what is on the disk there. Returns whether it is new.
///
/// Isopod 0.1.0 kept such volumes on the disk, and may have given that directory to containers. While they run
/// (`is_in_use`), it stays.
pub fn ensure(mounter: &Mounter, path: &Path, is_in_use: bool) -> io::Result<bool> {
    if mounter.is_mount_point(path)? {
        return Ok(false);
    }
    if is_in_use && !entries(path)?.is_empty() {
        return Ok(false);
    }
    remove_tree(path)?;
    std::fs::create_dir_all(path)?;
    mount_tmpfs(mounter, path, MsFlags::MS_NOSUID | MsFlags::MS_NODEV, "")
        .map_err(|error| io::Error::other(format!("mounting a tmpfs at {}: {error}", path.display())))?;
    Ok(true)
}

/// Deletes the secrets that Isopod 0.1.0 wrote to the disk, except those of pods that are running.
pub fn remove_from_disk(root: &Path, is_running: impl Fn(&str) -> bool) -> io::Result<()> {
    try_all(entries(&root.join("pods"))?, |pod| {
        let uid = pod.file_name().unwrap_or_default().to_string_lossy();
        try_all(PLUGINS.iter().filter(|_| !is_running(&uid)), |plugin| {
            try_all(entries(&volume_dir(root, &uid, plugin, ""))?, |volume| {
                if Mounter::default().is_mount_point(&volume)? { Ok(()) } else { remove_tree(&volume) }
            })
        })
    })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn on_disk(root: &Path, uid: &str, plugin: &str) -> std::path::PathBuf {
        let volume = volume_dir(root, uid, plugin, "v");
        fs::create_dir_all(&volume).unwrap();
        fs::write(volume.join("key"), "secret").unwrap();
        volume
    }

    #[test]
    fn a_directory_that_outlived_its_tmpfs_gets_a_new_one() {
        let root = tempfile::tempdir().unwrap();
        let (mounter, volume) = (Mounter::default(), on_disk(root.path(), "u", "secret"));
        assert!(!ensure(&mounter, &volume, true).unwrap() && volume.join("key").exists());
        if !prerequisites::root() {
            return;
        }
        let (first, second) = (ensure(&mounter, &volume, false), ensure(&mounter, &volume, false));
        mounter.detach(&volume, false).unwrap();
        assert_eq!((first.unwrap(), second.unwrap()), (true, false));
        assert!(entries(&volume).unwrap().is_empty(), "nothing is hidden below the tmpfs");
    }

    #[test]
    fn secrets_on_the_disk_are_deleted_unless_their_pod_runs() {
        let root = tempfile::tempdir().unwrap();
        let volumes = [("a", "secret"), ("a", "projected"), ("a", "empty-dir"), ("running", "secret")]
            .map(|(uid, plugin)| on_disk(root.path(), uid, plugin));
        remove_from_disk(root.path(), |uid| uid == "running").unwrap();
        assert_eq!(volumes.map(|volume| volume.exists()), [false, false, true, true]);
    }

    #[test]
    fn a_directory_that_cannot_be_read_does_not_keep_other_secrets_on_the_disk() {
        let root = tempfile::tempdir().unwrap();
        let volume = on_disk(root.path(), "a", "projected");
        let circle = root.path().join("pods/a/volumes/kubernetes.io~secret");
        std::os::unix::fs::symlink(&circle, &circle).unwrap();

        assert!(remove_from_disk(root.path(), |_| false).is_err());
        assert!(!volume.exists());
    }
}
