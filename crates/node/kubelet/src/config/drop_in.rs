//! Files that override single settings of a KubeletConfiguration: those of `--config-dir`.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, anyhow};
use apimachinery::patch::merge_patch;
use erased::Sort;

use super::file;
use crate::model::thresholds::Texts;

/// Merges the directory's files into the configuration, in order. Returns JSON. If the configuration has no hard
/// thresholds, the files change those of `default_hard` one by one.
pub(super) fn merge(configuration: &[u8], default_hard: Option<&Texts>, directory: &Path) -> Result<Vec<u8>> {
    let mut merged = file::settings(configuration)?;
    let mut default_hard = default_hard.filter(|_| merged["evictionHard"].is_null());
    for path in files(directory).with_context(|| format!("reading {}", directory.display()))? {
        let place = || path.display().to_string();
        let text = std::fs::read(&path).with_context(place)?;
        let patch = file::settings(&text).with_context(place)?;
        // Only now, because thresholds that no file mentions are not the user's choice.
        if let Some(hard) = default_hard.take_if(|_| patch.get("evictionHard").is_some()) {
            merged["evictionHard"] = serde_json::json!(hard);
        }
        merged =
            merge_patch(&merged, patch.to_string().as_bytes()).map_err(|status| anyhow!(status.message))?;
    }
    Ok(merged.to_string().into_bytes())
}

/// Lists the `*.conf` files of a directory recursively, sorted by name.
fn files(directory: &Path) -> std::io::Result<Vec<PathBuf>> {
    let mut entries = std::fs::read_dir(directory)?.collect::<Result<Vec<_>, _>>()?;
    entries.order_by_key(std::fs::DirEntry::file_name);
    let mut found = Vec::new();
    for path in entries.into_iter().map(|entry| entry.path()) {
        if path.is_dir() {
            found.extend(files(&path)?);
        } else if path.extension().is_some_and(|extension| extension == "conf") {
            found.push(path);
        } else {
            tracing::warn!(
                "ignoring the kubelet drop-in file {}: its name does not end in .conf",
                path.display()
            );
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    const HEAD: &str = "apiVersion: kubelet.config.k8s.io/v1beta1\nkind: KubeletConfiguration\n";

    #[test]
    fn later_files_override_single_settings() {
        let directory = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| {
            std::fs::write(directory.path().join(name), format!("{HEAD}{text}")).unwrap()
        };
        write("20-b.conf", "maxPods: 3\n");
        write("10-a.conf", "maxPods: 2\nsystemReserved: {cpu: '1'}\nclusterDNS: [10.0.0.2]\n");
        write("notes.txt", "maxPods: 9\n");
        let base =
            format!("{HEAD}maxPods: 1\nsystemReserved: {{memory: 1Gi}}\nclusterDNS: [10.0.0.1]\nport: 7\n");
        let merged: Value =
            serde_json::from_slice(&merge(base.as_bytes(), None, directory.path()).unwrap()).unwrap();
        let want = json!({"apiVersion": "kubelet.config.k8s.io/v1beta1", "kind": "KubeletConfiguration", "maxPods": 3, "port": 7,
            "systemReserved": {"memory": "1Gi", "cpu": "1"}, "clusterDNS": ["10.0.0.2"]});
        assert_eq!(merged, want);
        write("30-c.conf", "maxPods: many\n");
        let error = format!("{:#}", merge(base.as_bytes(), None, directory.path()).unwrap_err());
        assert!(error.contains("30-c.conf: line 3: maxPods: expected an integer"), "{error}");
    }
}
