//! containerd's own client, for importing and exporting images, which the CRI cannot do.

use std::io::ErrorKind;
use std::path::Path;
use std::process::Command;

use super::cri::Cri;
use crate::host::files::sync_file_system;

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

/// Makes imported images outlast a power cut. Unlike pulled ones, they cannot be fetched again.
pub async fn sync_imports(socket: &Path) -> std::io::Result<()> {
    let answer = Cri::new(&socket.to_string_lossy()).image_fs_info().await.map_err(std::io::Error::other)?;
    for id in answer.image_filesystems.into_iter().filter_map(|file_system| file_system.fs_id) {
        match sync_file_system(id.mountpoint.into()).await {
            // The runtime has a mount namespace of its own, or this user may only use its socket.
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::PermissionDenied) => {
                tokio::task::spawn_blocking(nix::unistd::sync).await?;
            }
            synced => synced?,
        }
    }
    Ok(())
}
