//! Distinguishes a data directory whose disk is not mounted from a new one.
//!
//! The evidence has to be outside that directory. It is a comment in the administrator's kubeconfig, which a server
//! writes once its store is open, and which a purge deletes.

use std::path::Path;

use anyhow::{Result, ensure};
use nix::sys::statvfs::statvfs;

/// The lines that end the kubeconfig of the server in `data_dir`.
pub fn comment(data_dir: &Path) -> String {
    let nearest = data_dir.ancestors().find_map(|path| path.canonicalize().ok()).unwrap_or_default();
    let file_system = statvfs(&nearest).map(|status| status.filesystem_id()).unwrap_or_default();

    // A bind mount may have the same file system as the directory that it covers.
    let mounts = super::node_cleanup::mounts().unwrap_or_default();
    let mount = mounts.into_iter().filter(|mount| nearest.starts_with(mount)).max().unwrap_or_default();

    format!("# File system of the data directory: {file_system:x} at {mount:?}\n{}", directory_line(data_dir))
}

fn directory_line(data_dir: &Path) -> String {
    format!("# Isopod's data directory: {:?}\n", data_dir.components().as_path())
}

/// Whether the server in `data_dir` has written this kubeconfig.
pub fn names(kubeconfig: &Path, data_dir: &Path) -> Result<bool> {
    ends_with(kubeconfig, &directory_line(data_dir))
}

fn ends_with(kubeconfig: &Path, end: &str) -> Result<bool> {
    Ok(pki::files::read(kubeconfig)?.is_some_and(|text| text.ends_with(end)))
}

/// Fails if a server has run in `data_dir`, and the directory has gone with its file system. On the same file system
/// somebody has deleted it, which is how scripts ask for a new cluster.
pub fn check_not_lost(kubeconfig: &Path, data_dir: &Path) -> Result<()> {
    if membership::life::has_cluster(data_dir) || !names(kubeconfig, data_dir)? {
        return Ok(());
    }

    ensure!(
        ends_with(kubeconfig, &comment(data_dir))?,
        "a server has run in {}, but its store and keys are missing, and it refuses to start an empty cluster. If the \
         directory is on another disk, mount that. If it is lost, run isopod snapshot restore FILE. For a new cluster, \
         delete {}",
        data_dir.display(),
        kubeconfig.display()
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_empty_data_directory_is_new_unless_it_was_on_another_file_system() {
        let directory = tempfile::tempdir().unwrap();
        let kubeconfig = directory.path().join("kubeconfig");
        let data_dir = directory.path().join("data");
        check_not_lost(&kubeconfig, &data_dir).unwrap();

        std::fs::write(&kubeconfig, comment(&directory.path().join("data/"))).unwrap();
        check_not_lost(&kubeconfig, &data_dir).unwrap();

        let other_disk =
            format!("# File system of the data directory: 1234\n# Isopod's data directory: {data_dir:?}\n");
        std::fs::write(&kubeconfig, other_disk).unwrap();
        check_not_lost(&kubeconfig, &data_dir).unwrap_err();
        check_not_lost(&kubeconfig, &directory.path().join("other")).unwrap();

        pki::Pki::open(&data_dir.join("pki")).unwrap();
        check_not_lost(&kubeconfig, &data_dir).unwrap();
    }
}
