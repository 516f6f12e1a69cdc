//! What servers and kubelets agree on about volumes that a node has only while a pod mounts them, such as CSI and NFS.

use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use crate::{HostPathState, host_paths};

/// On a claim: no pod but a holder may mount it. Unlike a hold on a path, it applies on all nodes, and before the claim
/// has a volume.
pub const RESTORING: &str = "isopod.io/restoring";
/// The label of a holder, which is a pod that only keeps a volume mounted for a backup or restore.
pub const HOLDER: &str = "isopod.io/volume-holder";

/// Stands for a PersistentVolume in [`crate::awaited`], which can hold it before its cluster runs.
pub fn awaited_path(volume: &str) -> PathBuf {
    Path::new("/proc/persistent-volumes").join(volume)
}

pub(crate) fn examine(mount: &Path) -> io::Result<HostPathState> {
    let mut state = host_paths::examine(mount)?;
    // All nodes must see the same identity. On a share, the rest of the usual one depends on the node's kernel.
    if state.is_network {
        state.identity = Some(mount.metadata()?.ino().to_string());
    }
    Ok(state)
}
