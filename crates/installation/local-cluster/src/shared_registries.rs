//! Gives the nodes of `up --nodes` the `hosts.toml` files in the cluster's data directory.
//!
//! Each registry gets a symbolic link. The whole directory cannot be shared, because every node writes the files that
//! it generates from `registries.yaml` there.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

/// The directory of containerd's registry settings, relative to a data directory. It has one subdirectory for each
/// registry.
pub const DIRECTORY: &str = "containerd/registries";

/// Links each of the cluster's registries into a node's data directory, and removes the links to registries that are
/// gone. Returns the node's own directories that are in the way of a link, and are kept.
pub fn link(cluster_data: &Path, node_data: &Path) -> io::Result<Vec<PathBuf>> {
    let (shared, own) = (cluster_data.join(DIRECTORY), node_data.join(DIRECTORY));
    let is_set = |registry: &Path| registry.join("hosts.toml").exists();
    // In a copy of a cluster, the links lead to the original's directory.
    let is_link = |path: &Path| {
        fs::read_link(path).is_ok_and(|to| to.parent().is_some_and(|to| to.ends_with(DIRECTORY)))
    };

    for path in mounts::entries(&own)? {
        if is_link(&path) && !(is_set(&path) && fs::read_link(&path)?.starts_with(&shared)) {
            fs::remove_file(path)?;
        }
    }

    let mut kept = Vec::new();
    for registry in mounts::entries(&shared)? {
        let Some(name) = registry.file_name().filter(|_| is_set(&registry)) else { continue };
        let path = own.join(name);
        fs::create_dir_all(&own)?;
        match std::os::unix::fs::symlink(&registry, &path) {
            Ok(()) => {}
            Err(error) if error.kind() != ErrorKind::AlreadyExists => return Err(error),
            Err(_) if is_link(&path) => {}
            Err(_) => kept.push(path),
        }
    }
    Ok(kept)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_follows_the_clusters_registries_and_keeps_its_own() {
        let directory = tempfile::tempdir().unwrap();
        let (cluster, node) = (directory.path(), directory.path().join("nodes/node-1"));
        let registry = |data: &Path, host: &str| data.join(DIRECTORY).join(host);
        let set = |data: &Path, host: &str, text: &str| {
            fs::create_dir_all(registry(data, host)).unwrap();
            fs::write(registry(data, host).join("hosts.toml"), text).unwrap();
        };
        let seen = |host: &str| fs::read_to_string(registry(&node, host).join("hosts.toml")).unwrap();
        assert!(link(cluster, &node).unwrap().is_empty() && !node.exists());

        set(cluster, "a.test:5000", "first");
        set(cluster, "b.test", "shared");
        set(&node, "b.test", "own");
        for _ in 0..2 {
            assert_eq!(link(cluster, &node).unwrap(), [registry(&node, "b.test")]);
        }
        set(cluster, "a.test:5000", "edited");
        assert_eq!([seen("a.test:5000"), seen("b.test")], ["edited", "own"]);

        fs::remove_dir_all(cluster.join(DIRECTORY)).unwrap();
        assert!(link(cluster, &node).unwrap().is_empty());
        assert!(!registry(&node, "a.test:5000").is_symlink());
        assert_eq!(seen("b.test"), "own");
    }
}
