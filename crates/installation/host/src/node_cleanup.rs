//! Removes the mounts and cgroups that a node leaves behind. flannel and kube-proxy clean up the network.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::Result;
pub use mounts::as_mounted;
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
    let stays = |path: &PathBuf| is_shared(path) || !detach(path);
    Ok(mounts.into_iter().rev().filter(stays).collect())
}

/// Returns whether the mount is gone. The last unmount of a file system takes effect at once, and then waits for the storage.
fn detach(path: &Path) -> bool {
    match mounts::bounded::call_once(path, |path| Ok(umount2(path, MntFlags::MNT_DETACH)?)) {
        Err(error) if error.kind() == std::io::ErrorKind::TimedOut => {
            tracing::warn!(%error, "stopped waiting for an unmount; cached writes may not have reached the storage");
            mounts().is_ok_and(|mounts| mounts.iter().all(|mount| mount != path))
        }
        outcome => outcome.is_ok(),
    }
}

/// All mount points.
pub fn mounts() -> Result<Vec<PathBuf>> {
    Ok(mounts::mount_points_below(Path::new("/"))?)
}

fn hierarchies() -> impl Iterator<Item = PathBuf> {
    let top = Path::new("/sys/fs/cgroup");
    // cgroup v1 hierarchies. Under v2 these are cgroups, with no child of the root's name.
    let below = std::fs::read_dir(top).into_iter().flatten().flatten().map(|entry| entry.path());
    std::iter::once(top.to_owned()).chain(below)
}

pub fn has_cgroup(root: &str) -> bool {
    hierarchies().any(|hierarchy| hierarchy.join(root.trim_matches('/')).is_dir())
}

/// The processes in the cgroup `root` and below it, in every hierarchy.
pub fn processes_in_cgroup(root: &str) -> BTreeSet<i32> {
    let mut processes = BTreeSet::new();
    let mut cgroups: Vec<PathBuf> = hierarchies().map(|top| top.join(root.trim_matches('/'))).collect();
    while let Some(cgroup) = cgroups.pop() {
        let listed = std::fs::read_to_string(cgroup.join("cgroup.procs")).unwrap_or_default();
        // A process of another PID namespace is listed as 0.
        processes.extend(listed.lines().filter_map(|line| line.parse::<i32>().ok()).filter(|id| *id > 0));

        let entries = std::fs::read_dir(cgroup).into_iter().flatten().flatten();
        let children = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
        cgroups.extend(children.map(|entry| entry.path()));
    }
    processes
}

/// Removes `kubepods` below the cgroup `root` with all below it, in every hierarchy.
pub fn remove_pod_cgroups(root: &str) {
    for hierarchy in hierarchies() {
        remove_cgroup(&hierarchy.join(root.trim_matches('/')).join("kubepods"));
    }
}

/// Removes the pods' cgroups, and `root` where nothing else is in it.
pub fn remove_cgroups(root: &str) {
    remove_pod_cgroups(root);
    for hierarchy in hierarchies() {
        let mut above = Path::new(root.trim_matches('/'));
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
