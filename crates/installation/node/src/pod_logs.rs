//! Removes the logs of the pods that a node leaves behind.

use std::path::Path;

use kubelet::pod_logs;

/// Removes the logs of the pods that a data directory knows, and the links to them.
pub fn remove(data_dir: &Path) {
    // Only root has a node.
    if !nix::unistd::geteuid().is_root() {
        return;
    }

    let root = data_dir.join("kubelet");
    let (uids, default) = (pod_logs::known_pods(&root), Path::new("/var/log/pods"));
    // A configured directory may be the user's own, so it stays even if it is empty.
    for logs in pod_logs::known_directories(&root).iter().filter(|logs| *logs != default) {
        if let Err(error) = pod_logs::remove(&root, logs, &uids) {
            tracing::warn!(directory = %logs.display(), %error, "failed to remove the logs of pods");
        }
    }
    remove_logs_of(&root, &uids, default);
}

fn remove_logs_of(root: &Path, uids: &[String], logs: &Path) {
    if let Err(error) = pod_logs::remove(root, logs, uids) {
        tracing::warn!(directory = %logs.display(), %error, "failed to remove the logs of pods");
    }
    for directory in [&logs.with_file_name("containers"), logs] {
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
        super::remove_logs_of(directory.path(), &["uid-1".into()], &logs);
        let left = |path: &std::path::Path| -> Vec<_> {
            std::fs::read_dir(path).unwrap().map(|e| e.unwrap().file_name()).collect()
        };
        assert_eq!(
            (left(&logs), left(&links)),
            (vec!["default_b_uid-2".into()], vec!["default_b_uid-2".into()])
        );
        super::remove_logs_of(directory.path(), &["uid-2".into()], &logs);
        assert!(!logs.exists() && !links.exists());
    }
}
