//! containerd's own client, for importing and exporting images, which the CRI cannot do.

use std::path::Path;
use std::process::Command;

/// The namespace in which the CRI keeps its images.
const NAMESPACE: &str = "k8s.io";

pub fn command(socket: &Path) -> Command {
    let mut command = Command::new("ctr");
    command.arg("--address").arg(socket).arg("--namespace").arg(NAMESPACE);
    if let Ok(snapshotter) = std::fs::read_to_string(socket.with_file_name("snapshotter")) {
        command.env("CONTAINERD_SNAPSHOTTER", snapshotter);
    }
    command
}
