//! The directories and files that a backup saves, each as a tree of its own.

use std::fmt;
use std::path::Path;

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};
use volume_copy::{DataLocation, host_paths};

use crate::server::LocalServer;
use crate::volumes::{Volume, short_hash};

/// The annotation of a PersistentVolume that has the base directory of its StorageClass on the nodes. It is set only if
/// the class has a directory of its own.
pub const NODE_PATH: &str = "isopod.io/node-path";

/// A directory or a single file of a node's machine.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct HostPath {
    pub node: String,
    pub path: String,
}

impl HostPath {
    /// A key that identifies the host path in tags and file names. No PersistentVolume can have such a name.
    pub fn key(&self) -> String {
        let last = Path::new(&self.path).file_name().unwrap_or_default().to_string_lossy();
        let last = last.replace(|letter: char| !letter.is_ascii_alphanumeric() && letter != '.', "-");
        format!("host_{last:.100}_{}", &short_hash(&[&self.node, &self.path])[..16])
    }
}

impl fmt::Display for HostPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.node, terminal::printable(&self.path))
    }
}

/// A volume or host path, which a backup saves as a file tree of its own.
#[derive(Clone, Debug, PartialEq)]
pub enum Root {
    Volume(Volume),
    Host(HostPath),
}

impl Root {
    pub fn node(&self) -> &str {
        match self {
            Root::Volume(volume) => volume.node(),
            Root::Host(host) => &host.node,
        }
    }

    pub fn path(&self) -> &str {
        match self {
            Root::Volume(volume) => volume.path(),
            Root::Host(host) => &host.path,
        }
    }

    pub fn volume(&self) -> Option<&Volume> {
        match self {
            Root::Volume(volume) => Some(volume),
            Root::Host(_) => None,
        }
    }

    /// The volume, if this is a CSI or NFS volume, which has no path of its own and must be mounted. `None` for other
    /// volumes and for host paths.
    pub fn mounted(&self) -> Option<&Volume> {
        self.volume().filter(|volume| volume.needs_mount())
    }

    /// The key that identifies this volume or host path in a backup's inventory and in the journal: the
    /// PersistentVolume's name, or the [`HostPath::key`].
    pub fn key(&self) -> String {
        match self {
            Root::Volume(volume) => volume.name().to_owned(),
            Root::Host(host) => host.key(),
        }
    }

    /// The node and the path at which the files of this volume or host path are. The path is empty for a CSI or NFS
    /// volume.
    pub fn location(&self) -> HostPath {
        HostPath { node: self.node().to_owned(), path: self.path().to_owned() }
    }

    /// This volume or host path, in the form in which requests to its node's kubelet name it.
    pub fn place(&self) -> DataLocation {
        match self {
            Root::Volume(volume) if volume.needs_mount() => DataLocation::Mounted(volume.name().into()),
            Root::Volume(_) => DataLocation::Volume(self.path().into()),
            Root::Host(_) => DataLocation::Host(self.path().into()),
        }
    }

    /// This volume or host path, in the form in which the journal (the cluster's record of restores and moves) stores
    /// it.
    pub fn in_journal(&self) -> journal::Place {
        journal::Place {
            key: self.key(),
            label: self.to_string(),
            node: self.node().to_owned(),
            path: self.path().to_owned(),
            claim: self
                .volume()
                .map(|volume| volume.claim())
                .map(|(namespace, name)| (namespace.into(), name.into())),
            ..journal::Place::default()
        }
    }

    /// The name of the top directory under which the backup repository stores this volume or host path.
    pub fn stored_name(&self) -> String {
        match self {
            Root::Volume(volume) => volume.file().trim_end_matches(".tar").to_owned(),
            Root::Host(host) => host.key(),
        }
    }

    /// If this is a host path on this server, allows the server's kubelet to read and write that path for backups and
    /// restores, although no pod mounts it. Whoever can write this permission can read the path anyway.
    pub fn admit_if_local(&self, server: LocalServer<'_>) -> Result<()> {
        if matches!(self, Root::Host(host) if host.node == server.node_name) {
            host_paths::allow(Path::new(self.path()), &server.data_dir.join(host_paths::RECORDS))
                .with_context(|| format!("cannot let the kubelet use {}", self.path()))?;
        }
        Ok(())
    }
}

impl fmt::Display for Root {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Root::Volume(volume) => volume.fmt(f),
            Root::Host(host) => host.fmt(f),
        }
    }
}

/// The name under which to ask a node for the volume's new `directory`. It is prefixed with the base directory of the
/// volume's StorageClass, if the class has one, so that the node creates the directory there.
pub fn name_on_node(volume: &Volume, directory: &str) -> String {
    let class_directory = volume.annotation(NODE_PATH).unwrap_or_default();
    Path::new(class_directory).join(directory).to_string_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_directory_of_a_volumes_class_decides_where_its_copy_goes() {
        for (stored, expected) in [
            (r#"{"metadata":{"annotations":{"isopod.io/node-path":"/large/"}}}"#, "/large/pvc-1"),
            ("{}", "pvc-1"),
        ] {
            assert_eq!(name_on_node(&serde_json::from_str(stored).unwrap(), "pvc-1"), expected);
        }
    }
}
