//! The files that a pod mounts from its node, and that were edited after the workload's last good start.
//!
//! The history knows nothing of such edits. The files are named only if the pod runs on this machine.

use std::cmp::Reverse;
use std::path::{Path, PathBuf};

use erased::Sort;
use jiff::Timestamp;
use serde_json::Value;

use crate::facts::{Facts, Flow, Reply, Request};
use crate::host_files::{Modified, Mounted};
use crate::inputs;
use crate::json::Read;
use crate::kinds::NODE;
use crate::words::span;

const NAMED_MAX: usize = 2;
/// The host's own files change all the time.
const SYSTEM_PATHS: [&str; 6] = ["/dev", "/proc", "/run", "/sys", "/var/log", "/var/run"];

/// A sentence for each of the newest files that were edited after `since`.
pub fn edited(facts: &Facts, pod: &Value, since: Timestamp) -> Flow<Vec<String>> {
    let mounts = host_paths(pod);
    if mounts.is_empty() || facts.is_for_others {
        return Ok(Vec::new());
    }
    let Some(node) = facts.get(NODE, "", pod.text("spec.nodeName"))? else { return Ok(Vec::new()) };

    let mut files: Vec<&Modified> = Vec::new();
    for (path, is_read_only) in mounts {
        let boot_id = node.text("status.nodeInfo.bootID").to_owned();
        if let Reply::Files(found) = facts.ask(Request::Files(Mounted { boot_id, path, is_read_only }))? {
            files.extend(found.iter().filter(|(_, time)| *time > since));
        }
    }
    files.order_by_key(|file| Reverse(file.1));
    files.dedup();

    let describe = |(path, time): &Modified| {
        let age = span(facts.now.duration_since(*time));
        format!("The mounted file {} was changed {age} ago, after the last good start", path.display())
    };
    Ok(files.into_iter().take(NAMED_MAX).map(describe).collect())
}

/// Each with whether it is mounted read-only.
fn host_paths(pod: &Value) -> Vec<(PathBuf, bool)> {
    let mounts = inputs::containers(pod).flat_map(|container| container.list("volumeMounts"));
    let paths = mounts.filter_map(|mount| {
        let mut path = PathBuf::from(inputs::volume_of(pod, mount)?.text("hostPath.path"));
        path.extend(Path::new(mount.text("subPath")).components());

        let is_users = path.is_absolute()
            && path.parent().is_some()
            && !SYSTEM_PATHS.iter().any(|system| path.starts_with(system));
        is_users.then(|| (path, mount.flag("readOnly")))
    });
    paths.collect()
}
