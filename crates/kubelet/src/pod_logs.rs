//! Creates and removes the log directories of pods.
//!
//! Other kubelets of the machine may log to the same directory, so only the logs of known pods are removed. A finished pod
//! has logs but no volumes and, after `isopod down`, no sandbox. An empty file in the kubelet's directory therefore records
//! each pod that has logs.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use crate::config::Config;
use crate::files::{blocking, entries};
use crate::pod::log_links;

fn records(root: &Path) -> PathBuf {
    root.join("pod_logs")
}

pub(crate) fn create(root: &Path, uid: &str, directory: &Path) -> io::Result<()> {
    std::fs::create_dir_all(records(root))?;
    std::fs::File::create(records(root).join(uid))?;
    std::fs::create_dir_all(directory)
}

/// The UIDs of the pods that may have logs or containers. Earlier releases wrote no records, so pods with volumes count too.
pub fn known_pods(root: &Path) -> Vec<String> {
    let paths = [records(root), root.join("pods")].into_iter().flat_map(|dir| entries(&dir)).flatten();
    paths.filter_map(|path| Some(path.file_name()?.to_str()?.to_owned())).collect()
}

/// Removes these pods' directories below `logs`, the links to them, and their records.
pub fn remove(root: &Path, logs: &Path, uids: &[String]) -> io::Result<()> {
    let ignore_missing =
        |error: io::Error| if error.kind() == ErrorKind::NotFound { Ok(()) } else { Err(error) };
    for directory in entries(logs)? {
        // namespace_name_uid
        let uid = directory.file_name().and_then(|name| name.to_str()?.rsplit_once('_'));
        if uid.is_some_and(|(_, uid)| uids.iter().any(|wanted| wanted == uid)) {
            std::fs::remove_dir_all(directory).or_else(ignore_missing)?;
        }
    }
    log_links::sweep(logs);
    uids.iter().try_for_each(|uid| std::fs::remove_file(records(root).join(uid)).or_else(ignore_missing))
}

/// As [`remove`], on a thread that may block.
pub(crate) async fn remove_async(config: &Config, uids: Vec<String>) -> Result<(), String> {
    let (root, logs) = (config.root_dir.clone(), config.pod_logs_dir.clone());
    blocking(move || remove(&root, &logs, &uids).map_err(|e| e.to_string())).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pod_is_known_until_its_logs_are_removed() {
        let directory = tempfile::tempdir().unwrap();
        let (root, logs) = (directory.path().join("kubelet"), directory.path().join("pods"));
        for uid in ["1", "11"] {
            create(&root, uid, &logs.join(format!("default_a_{uid}"))).unwrap();
        }
        remove(&root, &logs, &["1".into(), "unknown".into()]).unwrap();
        assert_eq!(known_pods(&root), ["11"]);
        assert_eq!(entries(&logs).unwrap(), [logs.join("default_a_11")]);
    }
}
