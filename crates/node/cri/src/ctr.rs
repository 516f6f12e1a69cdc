//! containerd's own client, for importing and exporting images, which the CRI cannot do.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::client::Cri;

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
                sync_all_file_systems().await?;
            }
            synced => synced?,
        }
    }
    Ok(())
}

/// Waits until all that was written to the file system of `path` has reached the disk.
async fn sync_file_system(path: PathBuf) -> std::io::Result<()> {
    let sync = move || {
        let synced = std::fs::File::open(&path).and_then(|file| Ok(nix::unistd::syncfs(file)?));
        synced.map_err(atomic_file::at(&path))
    };
    erased::spawn_blocking(sync).await.map_err(std::io::Error::other)?
}

/// A dead network mount blocks this call for ever, so it runs on a thread that can be left behind.
async fn sync_all_file_systems() -> std::io::Result<()> {
    let (done, synced) = tokio::sync::oneshot::channel();
    std::thread::Builder::new().spawn(move || {
        nix::unistd::sync();
        done.send(())
    })?;

    match tokio::time::timeout(std::time::Duration::from_secs(600), synced).await {
        Ok(outcome) => outcome.map_err(std::io::Error::other),
        Err(_) => Err(std::io::Error::new(
            ErrorKind::TimedOut,
            "syncing the disks took more than ten minutes; a network mount may hang",
        )),
    }
}
