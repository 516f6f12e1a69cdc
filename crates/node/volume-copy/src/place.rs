//! How requests and records name what is copied.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// Where a node has files.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum DataLocation {
    /// By the path in its PersistentVolume.
    Volume(PathBuf),
    /// A directory or file that a pod mounts.
    Host(PathBuf),
    /// A CSI or NFS file system, by the name of its PersistentVolume. Its path changes with the pod that mounts it.
    Mounted(String),
}
