//! Lends pods' mounts of CSI and NFS volumes to a copy. Their storage may stop answering at any time.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::Dependencies;
use crate::host::bounded;
use crate::model::pods::PodHandle;
use crate::volumes::claims::is_holder;

/// A copy that has begun outlasts a short outage.
const PROBES_MAX: usize = 3;

#[derive(Clone)]
pub struct LentMount {
    /// The name of its PersistentVolume.
    pub volume: String,
    pub path: PathBuf,
    pod: Arc<PodHandle>,
}

impl LentMount {
    /// Prefers a holder's mount, which is writable and lasts for the whole copy.
    pub async fn find(deps: &Dependencies, volume: &str) -> io::Result<Option<LentMount>> {
        let mut mounts = Vec::new();
        for pod in deps.pods.list() {
            let path = path_in(&pod, volume).filter(|_| !is_ending(&pod));
            mounts.extend(path.map(|path| LentMount { volume: volume.to_owned(), path, pod }));
        }
        let rank =
            |mount: &LentMount| (mount.pod.decode().is_some_and(|pod| is_holder(&pod)), mount.pod.seen_since);
        let Some(mut mount) = mounts.into_iter().max_by_key(rank) else { return Ok(None) };

        mount.probe().await?;
        mount.path = bounded::call(&mount.path, Path::canonicalize).await?;
        // The directory under a lost mount must not pass for an empty volume.
        Ok(deps.volumes.mounter.is_mount_point(&mount.path)?.then_some(mount))
    }

    /// Fails if the copy must end. Its open files would keep a pod that ends from giving the volume to its successor.
    pub async fn check(&self) -> io::Result<()> {
        if is_ending(&self.pod) {
            return Err(io::Error::other(format!("the pod that mounts {} is ending", self.volume)));
        }

        for _ in 1..PROBES_MAX {
            if self.probe().await.is_ok() {
                return Ok(());
            }
        }
        self.probe().await
    }

    /// NFS answers `stat` from its cache, but not `statfs`.
    async fn probe(&self) -> io::Result<()> {
        let ask = |path: &Path| nix::sys::statfs::statfs(path).map(drop).map_err(io::Error::from);
        bounded::call(&self.path, ask).await.map_err(|error| match error.kind() {
            io::ErrorKind::TimedOut => {
                io::Error::other("its mount does not answer; check its server or driver")
            }
            _ => io::Error::other(format!("its mount is broken: {error}")),
        })
    }
}

/// Where a pod has the file system of a PersistentVolume.
pub fn path_in(pod: &PodHandle, volume: &str) -> Option<PathBuf> {
    let volumes = pod.volumes();
    let mounted = volumes.values().find(|mounted| mounted.persistent_volume.as_deref() == Some(volume))?;
    (!mounted.block).then(|| mounted.path.clone())
}

fn is_ending(pod: &PodHandle) -> bool {
    pod.is_inactive() || pod.decode().is_none_or(|pod| pod.metadata.deletion_timestamp.is_some())
}
