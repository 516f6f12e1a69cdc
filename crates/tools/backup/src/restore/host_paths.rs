//! Backups lack the files in host paths. This keeps restored pods from starting on empty directories in their place.

use std::collections::BTreeSet;
use std::fs::File;
use std::path::Path;

use anyhow::Result;
use api::value::Read as _;
use serde_json::Value;
use volume_copy::awaited;

use crate::api::controller;
use crate::config::make_private_directory;
use crate::output::say;
use crate::volumes::{is_system_path, pod_spec, short_hash};

/// The host paths in which the workloads among `objects` expect their files.
pub fn used_by(objects: &[Value]) -> BTreeSet<&str> {
    // A DaemonSet is made to start on new machines, and a Deployment's old revisions run no pods.
    let expects_files = |object: &&Value| {
        object["kind"] != "DaemonSet"
            && !controller(object)
                .is_some_and(|owner| matches!(owner.text("kind"), "DaemonSet" | "Deployment"))
    };

    let volumes =
        objects.iter().filter(expects_files).filter_map(pod_spec).flat_map(|spec| spec.list("volumes"));
    volumes
        .filter_map(|volume| volume["hostPath"]["path"].as_str())
        .filter(|path| !is_system_path(path))
        .collect()
}

/// Makes this machine's kubelet wait for those of the paths that it lacks.
pub fn await_missing(data_dir: &Path, paths: &BTreeSet<&str>) -> Result<()> {
    let records = data_dir.join(awaited::RECORDS);
    for path in paths.iter().filter(|path| !Path::new(path).exists()) {
        make_private_directory(&records)?;
        File::open(records.join(".."))?.sync_all()?;
        atomic_file::write(&records.join(short_hash(&[path])), path.as_bytes(), 0o600)?;
    }
    Ok(())
}

pub fn warn(paths: &BTreeSet<&str>) {
    for path in paths.iter().map(Path::new) {
        if path.exists() {
            say!(
                "warning: {} is not in the backup; its pods get the files that are there now",
                path.display()
            );
        } else {
            say!("warning: on this machine, {}", awaited::explain(path));
            say!("warning: pods on other nodes do not wait for {}", path.display());
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_the_paths_of_applications_are_expected() {
        let workload = |kind: &str, path: &str| {
            let spec = json!({"containers": [], "volumes": [{"hostPath": {"path": path}}]});
            json!({"kind": kind, "spec": {"template": {"spec": spec}}})
        };
        let objects = [
            workload("StatefulSet", "/srv/data"),
            workload("Job", "/run/lock"),
            workload("DaemonSet", "/var/lib/agent"),
        ];

        assert_eq!(used_by(&objects), ["/srv/data"].into());
    }

    #[test]
    fn a_missing_path_is_refused_until_it_has_been_back() {
        let directory = tempfile::tempdir().unwrap();
        let data = directory.path().join("data");
        let is_allowed = |path: &Path| awaited::check(&directory.path().join(awaited::RECORDS), path).is_ok();
        assert!(Path::new(awaited::RECORDS).starts_with(data_dir::BACKUP_STATE));

        await_missing(directory.path(), &[data.to_str().unwrap()].into()).unwrap();
        assert!(!is_allowed(&data) && !is_allowed(&data.join("inner")));
        assert!(is_allowed(&directory.path().join("database")));

        std::fs::create_dir(&data).unwrap();
        assert!(is_allowed(&data));
        std::fs::remove_dir(&data).unwrap();
        assert!(is_allowed(&data));
    }
}
