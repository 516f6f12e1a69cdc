//! Creates and removes the log directories of pods.
//!
//! Other kubelets of the machine may log to the same directory, so only the logs of known pods are removed. A finished pod
//! has logs but no volumes and, after `isopod down`, no sandbox. A file in the kubelet's directory therefore records
//! each pod that has logs, and where.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io::{self, ErrorKind};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

use atomic_file::make_private;
use mounts::{entries, remove_tree};

use super::log_links;
use crate::host::files::blocking;

fn records(root: &Path) -> PathBuf {
    root.join("pod_logs")
}

pub(crate) fn create(root: &Path, uid: &str, directory: &Path) -> io::Result<()> {
    std::fs::create_dir_all(records(root))?;
    std::fs::write(records(root).join(uid), directory.as_os_str().as_bytes())?;
    make_private(directory)
}

/// The UID at the end of a log directory's name, `namespace_name_uid`.
fn uid_of(directory: &Path) -> Option<&str> {
    Some(directory.file_name()?.to_str()?.rsplit_once('_')?.1)
}

/// The UIDs of the pods that may have logs or containers. Pods with volumes count too, because the record of a pod's
/// logs is not synced.
pub fn known_pods(root: &Path) -> Vec<String> {
    let paths = [records(root), root.join("pods")].into_iter().flat_map(|dir| entries(&dir)).flatten();
    paths.filter_map(|path| Some(path.file_name()?.to_str()?.to_owned())).collect()
}

/// The values that `podLogsDir` had for the known pods. A record that a power cut has left empty names no directory.
pub fn known_directories(root: &Path) -> BTreeSet<PathBuf> {
    let contents = entries(&records(root)).into_iter().flatten().flat_map(std::fs::read);
    contents.filter_map(|path| Some(Path::new(&OsString::from_vec(path)).parent()?.to_owned())).collect()
}

/// Removes these pods' directories below `logs`, the links to them, and their records. A pod whose logs cannot be removed
/// stays known, and does not keep the others from being removed.
pub fn remove(root: &Path, logs: &Path, uids: &[String]) -> io::Result<()> {
    let ignore_missing =
        |error: io::Error| if error.kind() == ErrorKind::NotFound { Ok(()) } else { Err(error) };
    let (mut outcome, mut remaining) = (Ok(()), Vec::new());
    for directory in entries(logs)? {
        let Some(uid) = uids.iter().find(|uid| uid_of(&directory) == Some(uid)) else { continue };
        if let Err(error) = remove_tree(&directory) {
            outcome = Err(atomic_file::at(&directory)(error));
            remaining.push(uid);
        }
    }
    log_links::sweep(logs);
    for uid in uids.iter().filter(|uid| !remaining.contains(uid)) {
        outcome = outcome.and(std::fs::remove_file(records(root).join(uid)).or_else(ignore_missing));
    }
    outcome
}

/// Removes an instance's log `N.log` with all else of that number: rotated logs, its message and its marks.
pub(crate) fn remove_of_instance(log: &Path) -> io::Result<()> {
    let number = |path: &Path| Some(path.file_name()?.to_str()?.split_once('.')?.0.to_owned());
    let (Some(directory), Some(own)) = (log.parent(), number(log)) else { return Ok(()) };
    entries(directory)?
        .iter()
        .filter(|file| number(file).as_ref() == Some(&own))
        .try_for_each(std::fs::remove_file)
}

/// As [`remove`], on a thread that may block.
pub(crate) async fn remove_async(root: &Path, logs: &Path, uids: Vec<String>) -> io::Result<()> {
    let (root, logs) = (root.to_owned(), logs.to_owned());
    blocking(move || remove(&root, &logs, &uids)).await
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

    #[test]
    fn logs_that_cannot_be_removed_do_not_keep_those_of_other_pods() {
        let directory = tempfile::tempdir().unwrap();
        let (root, logs) = (directory.path().join("kubelet"), directory.path().join("pods"));
        let uids = ["1", "2", "3"].map(String::from);
        for uid in &uids {
            create(&root, uid, &logs.join(format!("default_a_{uid}"))).unwrap();
        }
        let stuck = logs.join("default_a_2");
        let tmpfs = Some("tmpfs");
        if nix::mount::mount(tmpfs, &stuck, tmpfs, nix::mount::MsFlags::empty(), None::<&str>).is_err() {
            return crate::host::files::tests::report_skipped();
        }
        let removed = remove(&root, &logs, &uids);
        nix::mount::umount(&stuck).unwrap();
        assert!(removed.unwrap_err().to_string().contains("default_a_2"));
        assert_eq!((known_pods(&root), entries(&logs).unwrap()), (vec!["2".into()], vec![stuck]));
    }

    #[test]
    fn records_name_the_log_directory_unless_they_are_empty() {
        let directory = tempfile::tempdir().unwrap();
        let (root, logs) = (directory.path().join("kubelet"), directory.path().join("custom"));
        create(&root, "1", &logs.join("default_a_1")).unwrap();
        std::fs::write(records(&root).join("earlier"), "").unwrap();
        assert_eq!(known_directories(&root), [logs].into());
        assert_eq!(known_pods(&root).len(), 2);
    }
}
