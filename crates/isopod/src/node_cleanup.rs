//! Removes the mounts and cgroups that a node leaves behind. flannel and kube-proxy clean up the network.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use nix::mount::{MntFlags, MsFlags, mount, umount2};

/// The directories below which a node mounts. Excludes the user's own mounts of them or of the data directory.
pub fn of_node(data_dir: &Path, run_dir: &Path) -> [PathBuf; 4] {
    [data_dir.join("containerd"), data_dir.join("kubelet"), data_dir.join("cni"), run_dir.join("containerd")]
}

/// Unmounts everything below the directories, deepest first. Returns the remaining mounts.
pub fn unmount_below(directories: &[PathBuf]) -> Result<Vec<PathBuf>> {
    // A directory may itself be a symlink to another disk.
    let directories: Vec<PathBuf> =
        directories.iter().map(|d| d.canonicalize().unwrap_or_else(|_| as_mounted(d))).collect();
    let below = |path: &Path| directories.iter().any(|d| path != d && path.starts_with(d));
    let mut mounts: Vec<PathBuf> = mounts()?.into_iter().filter(|path| below(path)).collect();
    mounts.sort();
    // Unmounts below a bind mount would propagate to its source, such as a hostPath.
    let mut shared = Vec::new();
    for pair in mounts.windows(2).filter(|pair| pair[1].starts_with(&pair[0])) {
        if mount(None::<&str>, &pair[0], None::<&str>, MsFlags::MS_SLAVE | MsFlags::MS_REC, None::<&str>)
            .is_err()
        {
            shared.push(pair[0].clone());
        }
    }
    let is_shared = |path: &Path| shared.iter().any(|outer| path.starts_with(outer));
    let stays = |path: &PathBuf| is_shared(path) || umount2(path, MntFlags::MNT_DETACH).is_err();
    Ok(mounts.into_iter().rev().filter(stays).collect())
}

/// A path with symlinks resolved, as in the mount table.
pub fn as_mounted(path: &Path) -> PathBuf {
    let parent = path.parent().and_then(|parent| parent.canonicalize().ok());
    match (parent, path.file_name()) {
        (Some(parent), Some(name)) => parent.join(name),
        _ => path.to_owned(),
    }
}

/// All mount points.
pub fn mounts() -> Result<Vec<PathBuf>> {
    read_mounts(Path::new("/proc/self/mounts")).context("read /proc/self/mounts")
}

fn read_mounts(table: &Path) -> std::io::Result<Vec<PathBuf>> {
    let table = std::fs::read(table)?;
    let fields = table.split(|b| *b == b'\n').filter_map(|line| line.split(|b| *b == b' ').nth(1));
    Ok(fields.map(|field| unescape(field).into()).collect())
}

/// The mount table writes blanks and the like as three octal digits.
fn unescape(bytes: &[u8]) -> OsString {
    let mut out = Vec::with_capacity(bytes.len());
    let mut i = 0;
    while i < bytes.len() {
        let octal = (bytes[i] == b'\\')
            .then(|| u8::from_str_radix(std::str::from_utf8(bytes.get(i + 1..i + 4)?).ok()?, 8).ok())
            .flatten();
        out.push(octal.unwrap_or(bytes[i]));
        i += if octal.is_some() { 4 } else { 1 };
    }
    OsString::from_vec(out)
}

/// Removes `kubepods` below the cgroup `root` with all below it, in every hierarchy, and `root` where nothing else is in it.
pub fn remove_cgroups(root: &str) {
    let top = Path::new("/sys/fs/cgroup");
    // cgroup v1 hierarchies. Under v2 these are cgroups, with no child of that name.
    let hierarchies = std::fs::read_dir(top).into_iter().flatten().flatten().map(|entry| entry.path());
    for hierarchy in std::iter::once(top.to_owned()).chain(hierarchies) {
        let root = root.trim_matches('/');
        remove_cgroup(&hierarchy.join(root).join("kubepods"));
        let mut above = Path::new(root);
        while !above.as_os_str().is_empty() && std::fs::remove_dir(hierarchy.join(above)).is_ok() {
            above = above.parent().unwrap_or(Path::new(""));
        }
    }
}

fn remove_cgroup(path: &Path) {
    for entry in std::fs::read_dir(path).into_iter().flatten().flatten() {
        if entry.file_type().is_ok_and(|t| t.is_dir()) {
            remove_cgroup(&entry.path());
        }
    }
    let _ = std::fs::remove_dir(path);
}

/// Removes the logs of the pods that a data directory knows, and the links to them.
pub fn remove_pod_logs(data_dir: &Path) {
    let pods = std::fs::read_dir(data_dir.join("kubelet/pods")).into_iter().flatten().flatten();
    let uids: Vec<String> = pods.filter_map(|pod| pod.file_name().into_string().ok()).collect();
    remove_logs_of(&uids, Path::new("/var/log/pods"), Path::new("/var/log/containers"));
}

fn remove_logs_of(uids: &[String], logs: &Path, links: &Path) {
    for entry in std::fs::read_dir(logs).into_iter().flatten().flatten() {
        // namespace_name_uid
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.rsplit_once('_').is_some_and(|(_, uid)| uids.iter().any(|u| u == uid)) {
            let _ = std::fs::remove_dir_all(entry.path());
        }
    }
    for entry in std::fs::read_dir(links).into_iter().flatten().flatten() {
        let target = std::fs::read_link(entry.path()).unwrap_or_default();
        if target.starts_with(logs) && !target.exists() {
            let _ = std::fs::remove_file(entry.path());
        }
    }
    for directory in [links, logs] {
        // Removed only if it holds no other logs.
        let _ = std::fs::remove_dir(directory);
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_logs_of_own_pods_are_removed() {
        let directory = tempfile::tempdir().unwrap();
        let (logs, links) = (directory.path().join("pods"), directory.path().join("containers"));
        for pod in ["default_a_uid-1", "default_b_uid-2"] {
            std::fs::create_dir_all(logs.join(pod)).unwrap();
            std::fs::create_dir_all(&links).unwrap();
            std::os::unix::fs::symlink(logs.join(pod), links.join(pod)).unwrap();
        }
        super::remove_logs_of(&["uid-1".into()], &logs, &links);
        let left = |path: &std::path::Path| -> Vec<_> {
            std::fs::read_dir(path).unwrap().map(|e| e.unwrap().file_name()).collect()
        };
        assert_eq!(
            (left(&logs), left(&links)),
            (vec!["default_b_uid-2".into()], vec!["default_b_uid-2".into()])
        );
        super::remove_logs_of(&["uid-2".into()], &logs, &links);
        assert!(!logs.exists() && !links.exists());
    }

    #[test]
    fn reads_escaped_mount_points() {
        for (escaped, want) in [("/a", "/a"), (r"/a\040b", "/a b"), (r"/a\134", r"/a\"), (r"/a\9", r"/a\9")] {
            assert_eq!(super::unescape(escaped.as_bytes()), want);
        }
    }

    #[test]
    fn the_mount_table_must_be_readable_but_need_not_be_utf8() {
        let directory = tempfile::tempdir().unwrap();
        let table = directory.path().join("mounts");
        assert!(super::read_mounts(&table).is_err());
        std::fs::write(&table, b"t /a\xff tmpfs rw 0 0\nt /b tmpfs rw 0 0\n").unwrap();
        let mounts = super::read_mounts(&table).unwrap();
        assert_eq!(mounts.len(), 2);
        assert_eq!(mounts[0].as_os_str().as_encoded_bytes(), b"/a\xff");
    }
}
