//! `/var/log/containers`: a link per container, named as log collectors expect, to its log below `/var/log/pods`.

use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::Pod;

use crate::model::spec;

/// The longest name of a file.
const NAME_MAX: usize = 255;
const SUFFIX: &str = ".log";

/// A sibling of the pod log directory.
fn directory(pod_logs: &Path) -> PathBuf {
    pod_logs.parent().unwrap_or(Path::new("/")).join("containers")
}

fn name(pod: &Pod, container: &str, id: &str) -> String {
    let mut name = format!("{}_{}_{container}-{id}", spec::name(pod), spec::namespace(pod));
    name.truncate(NAME_MAX - SUFFIX.len());
    name + SUFFIX
}

/// Links the log of a container that was started.
pub fn add(pod_logs: &Path, pod: &Pod, container: &str, id: &str, log: &Path) -> std::io::Result<()> {
    let directory = directory(pod_logs);
    std::fs::create_dir_all(&directory)?;
    let link = directory.join(name(pod, container, id));
    match std::os::unix::fs::symlink(log, &link) {
        Err(error) if error.kind() == std::io::ErrorKind::AlreadyExists => Ok(()),
        result => result,
    }
}

/// Removes dangling links. Links that point outside the pod log directory are not ours.
pub fn sweep(pod_logs: &Path) {
    for entry in std::fs::read_dir(directory(pod_logs)).into_iter().flatten().flatten() {
        let link = entry.path();
        if std::fs::read_link(&link)
            .is_ok_and(|log| log.starts_with(pod_logs) && !log.exists() && !is_rotating(&log))
        {
            let _ = std::fs::remove_file(link);
        }
    }
}

/// Until the runtime has reopened a log, there is only its renamed file.
fn is_rotating(log: &Path) -> bool {
    let files = log.parent().and_then(|directory| std::fs::read_dir(directory).ok());
    files
        .into_iter()
        .flatten()
        .flatten()
        .map(|file| file.path())
        .any(|file| file == log || file.with_extension("") == log)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_are_created_and_removed_with_their_logs() {
        let dir = tempfile::tempdir().unwrap();
        let logs = dir.path().join("pods");
        let log = logs.join("ns_p_u/c/0.log");
        std::fs::create_dir_all(log.parent().unwrap()).unwrap();
        std::fs::write(&log, "line").unwrap();
        let pod: Pod =
            apimachinery::object::typed(&serde_json::json!({"metadata": {"name": "p", "namespace": "ns"}}))
                .unwrap();
        add(&logs, &pod, "c", "0123", &log).unwrap();
        add(&logs, &pod, "c", "0123", &log).unwrap();
        let link = dir.path().join("containers/p_ns_c-0123.log");
        let foreign = dir.path().join("containers/other.log");
        std::os::unix::fs::symlink("/nowhere", &foreign).unwrap();
        sweep(&logs);
        assert_eq!(std::fs::read_to_string(&link).unwrap(), "line");
        std::fs::remove_file(&log).unwrap();
        sweep(&logs);
        assert!(!link.is_symlink() && foreign.is_symlink());
        assert_eq!(name(&pod, &"c".repeat(300), "1").len(), NAME_MAX);
    }

    #[test]
    fn a_link_survives_the_rotation_of_its_log() {
        let dir = tempfile::tempdir().unwrap();
        let logs = dir.path().join("pods");
        std::fs::create_dir(&logs).unwrap();
        std::fs::write(logs.join("1.log.20260101-000000"), "line").unwrap();
        for number in ["0", "1"] {
            add(&logs, &Pod::default(), "c", number, &logs.join(format!("{number}.log"))).unwrap();
        }
        sweep(&logs);
        let is_linked = |id| directory(&logs).join(name(&Pod::default(), "c", id)).is_symlink();
        assert_eq!(["0", "1"].map(is_linked), [false, true]);
    }
}
