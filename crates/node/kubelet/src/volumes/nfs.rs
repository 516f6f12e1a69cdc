//! NFS volumes, mounted with the host's own tools.

use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use async_trait::async_trait;
use k8s_openapi::api::core::v1::NFSVolumeSource;
use mounts::MountTable;

use super::claims::mount_options;
use super::mounter::Mounter;
use super::setup::{Outcome, Persistent, Setup, VolumeType};
use crate::model::mounted::{Measure, Mounted};

const MOUNT_TIMEOUT: Duration = Duration::from_secs(120);
/// How long a server has to take what is cached, before the pod goes and its successor may start.
const UNMOUNT_PATIENCE: Duration =
    if cfg!(test) { Duration::from_millis(20) } else { Duration::from_secs(60) };

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{0:?} is not the name of an NFS server")]
    InvalidServer(String),
    #[error("{}", mount_failed(why, arguments))]
    NoExit { why: String, arguments: Vec<String> },
    #[error("{}\nOutput: {output}", mount_failed(status, arguments))]
    Exited { status: std::process::ExitStatus, arguments: Vec<String>, output: String },
    #[error(transparent)]
    Io(#[from] std::io::Error),
}

fn mount_failed(why: &impl std::fmt::Display, arguments: &[String]) -> String {
    format!("mount failed: {why}\nMounting command: mount\nMounting arguments: {}", arguments.join(" "))
}

#[async_trait]
impl VolumeType for NFSVolumeSource {
    fn plugin(&self) -> String {
        "nfs".into()
    }

    async fn set_up(&self, setup: &mut Setup<'_>, name: &str) -> Outcome {
        set_up(setup, name, self, &[]).await
    }
}

#[async_trait]
impl VolumeType for Persistent<'_, NFSVolumeSource> {
    fn plugin(&self) -> String {
        self.source.plugin()
    }

    async fn set_up(&self, setup: &mut Setup<'_>, name: &str) -> Outcome {
        set_up(setup, name, self.source, &mount_options(self.volume)).await
    }
}

async fn set_up(setup: &Setup<'_>, name: &str, source: &NFSVolumeSource, options: &[String]) -> Outcome {
    let (path, read_only) = (setup.dir(&source.plugin(), name), source.read_only.unwrap_or(false));
    mount(&setup.deps.mounter, &source.server, &source.path, read_only, options, &path).await?;
    Ok(Mounted::new(path, read_only).measured(Measure::FileSystem).keeping_labels())
}

/// Mounts what a server exports, unless it is mounted.
async fn mount(
    mounter: &Mounter,
    server: &str,
    export: &str,
    read_only: bool,
    options: &[String],
    path: &Path,
) -> Result<(), Error> {
    if server.starts_with('-') {
        // `mount` would take it for an option.
        return Err(Error::InvalidServer(server.to_owned()));
    }
    if mounter.is_mount_point(path)? {
        return Ok(());
    }
    std::fs::create_dir_all(path)?;
    let mut all = options.to_vec();
    all.extend(read_only.then(|| "ro".to_owned()));
    // An address of version 6 has colons of its own.
    let server =
        if server.contains(':') && !server.starts_with('[') { format!("[{server}]") } else { server.into() };
    let mut arguments = vec!["-t".to_owned(), "nfs".to_owned()];
    if !all.is_empty() {
        arguments.extend(["-o".to_owned(), all.join(",")]);
    }
    arguments.extend([format!("{server}:{export}"), path.display().to_string()]);
    let words: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let run = mounter.run(Path::new("mount"), &words);
    let failed = |why| Error::NoExit { why, arguments: arguments.clone() };
    let output =
        tokio::time::timeout(MOUNT_TIMEOUT, run).await.map_err(|_| failed("no answer in time".into()))?;
    let output = output.map_err(|e| failed(e.to_string()))?;
    match output.status.success() {
        true => Ok(()),
        false => {
            let said = String::from_utf8_lossy(&output.stderr).trim().to_owned();
            Err(Error::Exited { status: output.status, arguments, output: said })
        }
    }
}

/// Whether an export is mounted at or below `target`.
pub(super) fn is_below(table: &MountTable, target: &Path) -> bool {
    table.mounts().any(|mount| matches!(mount.fs_type, b"nfs" | b"nfs4") && mount.point.starts_with(target))
}

/// As [`Mounter::detach`]. After a server's last mount has left the table, the kernel keeps the calling thread until
/// the server has answered. That thread is left to it: a forced unmount would drop unwritten data, of other pods too.
pub(super) fn detach(mounter: &Mounter, target: &Path, has_submounts: bool) -> nix::Result<()> {
    let ((done, outcome), own, path) = (mpsc::channel(), mounter.clone(), target.to_owned());
    let thread = std::thread::Builder::new().name("nfs-unmount".into());
    thread.spawn(move || done.send(own.detach(&path, has_submounts))).map_err(|_| nix::Error::EAGAIN)?;
    loop {
        match outcome.recv_timeout(UNMOUNT_PATIENCE) {
            Err(RecvTimeoutError::Timeout) if mounter.is_mount_point(target).unwrap_or(true) => {}
            Err(RecvTimeoutError::Timeout) => {
                tracing::warn!(path = %target.display(), "unmounted a volume whose NFS server does not answer");
                return Ok(());
            }
            ended => return ended.unwrap_or(Err(nix::Error::EIO)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_server_name_is_not_an_option_of_mount() {
        let directory = tempfile::tempdir().unwrap();
        let refusal =
            mount(&Mounter::default(), "--version", "/", false, &[], directory.path()).await.unwrap_err();
        assert!(matches!(refusal, Error::InvalidServer(_)), "{refusal}");
    }
}
