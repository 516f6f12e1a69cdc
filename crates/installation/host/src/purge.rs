//! Deletes what Isopod wrote into its directories, and nothing else.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use data_dir::{ENTRIES, MARKER, SET_ASIDE, USER_DIRECTORIES};
use erased::Sort;
use migrations::data_directory::predates_marker;

/// Fails if the directory exists and Isopod did not create it.
pub fn check_own(data_dir: &Path) -> Result<()> {
    if !data_dir.exists() || data_dir.join(MARKER).is_file() || predates_marker(data_dir) {
        return Ok(());
    }
    if is_purged(data_dir) {
        return Ok(());
    }
    bail!(
        "{} is not a data directory of Isopod: it has neither {MARKER} nor a cluster's keys. Nothing was deleted",
        data_dir.display()
    )
}

/// Whether the directory has at most what a purge keeps, also for the machines of `--nodes`.
fn is_purged(data_dir: &Path) -> bool {
    has_only(data_dir, |path| {
        USER_DIRECTORIES.iter().any(|name| path.ends_with(name))
            || (path.ends_with("nodes") && has_only(path, is_purged))
    })
}

fn has_only(directory: &Path, is_expected: fn(&Path) -> bool) -> bool {
    std::fs::read_dir(directory)
        .is_ok_and(|mut entries| entries.all(|entry| entry.is_ok_and(|entry| is_expected(&entry.path()))))
}

/// The socket directory of this data directory's containerd, from its configuration.
pub fn runtime_state(data_dir: &Path) -> Option<PathBuf> {
    let config = std::fs::read_to_string(data_dir.join("containerd/config.toml")).ok()?;
    let written = config.starts_with("# Written by Isopod");
    let state = config.lines().find_map(|line| line.strip_prefix("state = \"")?.strip_suffix('"'))?;
    written.then(|| Path::new(state).parent().map(Path::to_owned))?
}

/// Deletes Isopod's entries, then the directory if it is empty. Returns the foreign entries.
pub fn delete(data_dir: &Path) -> Result<Vec<PathBuf>> {
    check_own(data_dir)?;
    if is_purged(data_dir) {
        return delete_entries(data_dir, |_| false);
    }

    let restored_images = data_dir.join(data_dir::RESTORED_IMAGES);
    if restored_images.is_file() {
        delete_tree(&restored_images)?;
    }

    let has_users_token = !pki::node_token_file(data_dir).ends_with("token");
    let own = |name: &str| {
        let set_aside =
            |entry: &&str| name.strip_prefix(*entry).is_some_and(|rest| rest.starts_with(['.', '-']));
        (ENTRIES.contains(&name) || SET_ASIDE.iter().any(set_aside)) && !(has_users_token && name == "token")
    };
    delete_entries(data_dir, own)
}

/// Deletes the entries that are `own`, then the directory if it is empty. Returns what was left.
pub fn delete_entries(directory: &Path, own: impl Fn(&str) -> bool) -> Result<Vec<PathBuf>> {
    let entries = match std::fs::read_dir(directory) {
        Ok(entries) => entries,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(error).with_context(|| format!("read {}", directory.display())),
    };

    let mut entries =
        entries.collect::<Result<Vec<_>, _>>().with_context(|| format!("read {}", directory.display()))?;
    // Without the marker, a deletion that was interrupted could not be repeated.
    entries.order_by_key(|entry| entry.file_name() == MARKER);
    let mut left = Vec::new();
    for entry in entries {
        let name = entry.file_name();
        let path = entry.path();
        let is_user_directory = USER_DIRECTORIES.iter().any(|user| name == **user);
        // An empty directory is safe to delete.
        if is_user_directory && std::fs::remove_dir(&path).is_ok() {
            continue;
        }
        if !name.to_str().is_some_and(|name| own(atomic_file::target_name(name).unwrap_or(name))) {
            left.push(path);
            continue;
        }
        delete_tree(&path)?;
        if path.symlink_metadata().is_ok() {
            left.push(path);
        }
    }

    if left.is_empty() {
        // A mount point or a directory that somebody else writes to stays.
        let _ = std::fs::remove_dir(directory);
    }
    Ok(left)
}

/// The line that a purge prints for an entry that it left.
pub fn describe_kept(path: &Path) -> String {
    let why = if path.ends_with("snapshots") {
        "which has copies of the cluster's Secrets and keys"
    } else {
        "which Isopod did not create"
    };
    format!("kept {}, {why}", path.display())
}

/// The last line of a purge.
pub fn describe_deleted(data_dir: &Path) -> String {
    let part = if data_dir.exists() { "the cluster's state in " } else { "" };
    format!("deleted {part}{}", data_dir.display())
}

/// Deletes a file or directory without entering mounts below it, which may hold foreign data.
fn delete_tree(path: &Path) -> Result<()> {
    let mounts = crate::node_cleanup::mounts()?;
    let path = &crate::node_cleanup::as_mounted(path);
    if let Some(mount) = mounts.iter().find(|mount| *mount != path && mount.starts_with(path)) {
        bail!("{} is still mounted; unmount it and try again", mount.display());
    }

    let delete = |path: &Path| -> std::io::Result<()> {
        if path.symlink_metadata()?.is_dir() {
            std::fs::remove_dir_all(path)
        } else {
            std::fs::remove_file(path)
        }
    };

    if mounts.iter().any(|mount| mount == path) {
        // A dedicated disk that the user mounted here: empty it and leave it mounted.
        for entry in std::fs::read_dir(path).with_context(|| format!("read {}", path.display()))?.flatten() {
            delete(&entry.path()).with_context(|| format!("delete {}", entry.path().display()))?;
        }
        return Ok(());
    }
    delete(path).with_context(|| format!("delete {}", path.display()))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use data_dir::claim;

    use super::*;

    fn files(directory: &Path, names: &[&str]) {
        for name in names {
            let path = directory.join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, "x").unwrap();
        }
    }

    #[test]
    fn a_foreign_directory_is_not_deleted() {
        let directory = tempfile::tempdir().unwrap();
        // The names are Isopod's, the content is not.
        files(directory.path(), &["thesis.txt", "etcd/notes", "pki/ca.crt", "containerd/config.toml"]);
        let error = delete(directory.path()).unwrap_err().to_string();
        assert!(error.contains("not a data directory of Isopod"), "{error}");
        assert!(directory.path().join("thesis.txt").exists() && directory.path().join("etcd/notes").exists());
    }

    #[test]
    fn an_interrupted_deletion_leaves_the_marker() {
        let directory = tempfile::tempdir().unwrap();
        let data = directory.path().join("data");
        files(&data, ENTRIES);
        let is_marked = |_: &str| data.join(MARKER).exists();
        assert!(delete_entries(&data, is_marked).unwrap().is_empty());
    }

    #[test]
    fn only_own_entries_are_deleted() {
        let directory = tempfile::tempdir().unwrap();
        let data = directory.path().join("data");
        claim(&data, &BTreeMap::new()).unwrap();
        files(
            &data,
            &[
                "etcd/log",
                "isopod.log",
                "isopod.log.1",
                ".server-token.tmp",
                "before-restore-1/pki/ca.key",
                "before-rejoin-1/etcd/log",
                "thesis.txt",
                "token",
                "node-token",
                "isopod.logic",
                "manifests/web.yaml",
            ],
        );

        files(&data, &["images/from-backup.tar"]);
        let mut left = delete(&data).unwrap();
        left.sort();
        assert_eq!(left, ["isopod.logic", "manifests", "thesis.txt", "token"].map(|name| data.join(name)));
        assert!(!data.join("etcd").exists() && !data.join("images").exists());
        assert!(data.join("manifests/web.yaml").exists());
    }

    #[test]
    fn a_purge_says_that_snapshots_and_their_directory_remain() {
        let directory = tempfile::tempdir().unwrap();
        let data = directory.path().join("data");
        files(&data, &[MARKER, "snapshots/daily"]);
        let left = delete(&data).unwrap();
        assert_eq!(delete(&data).unwrap(), left, "it may be repeated");
        let shown = data.display();
        assert_eq!(
            describe_kept(&left[0]),
            format!("kept {shown}/snapshots, which has copies of the cluster's Secrets and keys")
        );

        assert_eq!(describe_deleted(&data), format!("deleted the cluster's state in {shown}"));
        std::fs::remove_dir_all(&data).unwrap();
        assert_eq!(describe_deleted(&data), format!("deleted {shown}"));
    }

    #[test]
    fn purging_the_package_deletes_the_same_entries() {
        let script = include_str!("../../../../packaging/debian/postrm");
        let list = script.lines().find_map(|line| line.trim().strip_prefix("for entry in ")).unwrap();
        let mut entries: Vec<&str> = list.trim_end_matches("; do").split(' ').collect();
        entries.sort_unstable();
        let mut own = ENTRIES.to_vec();
        own.sort_unstable();
        assert_eq!(entries, own);
    }

    #[test]
    fn a_directory_without_foreign_files_is_deleted_entirely() {
        let directory = tempfile::tempdir().unwrap();
        let data = directory.path().join("data");
        claim(&data, &BTreeMap::new()).unwrap();
        files(&data, &["etcd/log", "kubelet/pods/a"]);
        assert_eq!(delete(&data).unwrap(), Vec::<PathBuf>::new());
        assert!(!data.exists());
        assert_eq!(delete(&data).unwrap(), Vec::<PathBuf>::new(), "it may be repeated");
    }

    #[test]
    fn directories_of_earlier_releases_are_known_by_their_content() {
        let directory = tempfile::tempdir().unwrap();
        let server = directory.path().join("server");
        pki::Pki::open(&server.join("pki")).unwrap();
        check_own(&server).unwrap();
        let node = directory.path().join("node");
        files(&node, &["containerd/config.toml"]);
        let config = "# Written by Isopod at every start of containerd.\nroot = \"/d\"\nstate = \"/run/x/containerd/state\"\n";
        std::fs::write(node.join("containerd/config.toml"), config).unwrap();
        check_own(&node).unwrap();
        assert_eq!(runtime_state(&node).as_deref(), Some(Path::new("/run/x/containerd")));
    }
}
