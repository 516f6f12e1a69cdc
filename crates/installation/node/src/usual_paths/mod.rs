//! Gives the machine's own node the paths that add-ons expect, where no other program has them.
//!
//! `/var/lib/kubelet` becomes a link to the kubelet's [`host_view`]. The CNI directories are linked the other way, from the
//! data directory: other programs install files there too, which a purge must not reach.

#[cfg(test)]
mod tests;

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use flannel::{conflist, launchers};
use host::{DATA_DIR, RUN_DIR};
use kubelet::host_view;
use mounts::{entries, is_same_file};
use nix::sys::statvfs::{FsFlags, statvfs};
use serde::{Deserialize, Serialize};

use crate::config::flannel_files;

const KUBELET_DIR: &str = "/var/lib/kubelet";
pub const CNI_BIN_DIR: &str = "/opt/cni/bin";
pub const CNI_CONF_DIR: &str = "/etc/cni/net.d";

/// A second link beside `/var/lib/kubelet`, with the same target. It tells Isopod's link from an administrator's, also when
/// the cluster that made it is gone.
const KUBELET_LINK_MARK: &str = ".isopod-kubelet";

/// What this node has created outside its data directory. Each entry is stored before it is created.
#[derive(Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
struct Created {
    /// The target of the link `/var/lib/kubelet`.
    kubelet_link: Option<PathBuf>,
    directories: std::collections::BTreeSet<PathBuf>,
}

pub struct UsualPaths {
    kubelet_dir: PathBuf,
    /// Flannel's files by their paths in the data directory.
    private: flannel::Config,
    /// The same with the usual CNI directories.
    usual: flannel::Config,
    /// Nodes in network namespaces share the machine's files with each other, so none of them gets the paths.
    is_machines_node: bool,
    /// Only the default cluster gets the CNI directories, where the files of add-ons outlast their cluster.
    is_default: bool,
}

impl UsualPaths {
    pub fn new(data_dir: &Path, run_dir: &Path) -> UsualPaths {
        let private = flannel_files("", data_dir, run_dir);
        let usual = flannel::Config {
            cni_bin_dir: CNI_BIN_DIR.into(),
            cni_conf_dir: CNI_CONF_DIR.into(),
            ..private.clone()
        };
        let is_default = data_dir == Path::new(DATA_DIR) || run_dir == Path::new(RUN_DIR);
        let is_machines_node =
            is_default || is_same_file(Path::new("/proc/1/ns/net"), Path::new("/proc/self/ns/net"));
        UsualPaths { kubelet_dir: KUBELET_DIR.into(), private, usual, is_machines_node, is_default }
    }

    /// Takes the paths that are free, and tells containerd its CNI directories. A node works without them, so a failure is
    /// only logged.
    pub fn take(&self, config: &mut kubelet::Config, has_flannel: bool) {
        if let Err(error) = self.link_kubelet_dir(&config.root_dir) {
            tracing::warn!(%error, directory = ?config.root_dir, "failed to link {KUBELET_DIR} to the kubelet's directory; CSI drivers that expect that path may fail");
        }

        let placed = if has_flannel && config.container_runtime_endpoint.is_none() {
            self.link_cni_dirs()
        } else if !conflist::is_own(&self.usual) {
            self.unlink_cni_dirs()
        } else {
            // Flannel's cleanup still needs the links.
            Ok(())
        };
        if let Err(error) = placed {
            tracing::warn!(
                error = format!("{error:#}"),
                "failed to update Isopod's links for the CNI directories {CNI_CONF_DIR} and {CNI_BIN_DIR}"
            );
        }

        // Other network plugins install themselves there.
        if !has_flannel || self.has_cni_links() {
            config.containerd.cni_bin_dir = self.usual.cni_bin_dir.clone();
            config.containerd.cni_conf_dir = self.usual.cni_conf_dir.clone();
        }
    }

    /// Frees the paths once the pods and flannel's files are gone. CNI directories with the files of add-ons remain this
    /// node's.
    pub fn release(&self) -> Result<()> {
        self.unlink_kubelet_dir()?;
        if self.has_cni_links() && has_only_own_files(&self.usual)? && !conflist::is_own(&self.usual) {
            self.unlink_cni_dirs()?;
        }
        Ok(())
    }

    /// Removes all that this node has created. Returns the other files in the CNI directories that it used.
    pub fn purge(&self) -> Result<Vec<PathBuf>> {
        self.unlink_kubelet_dir()?;
        let mut kept = Vec::new();
        if self.has_cni_links() {
            // After a reboot there is no record of a node to tear down.
            if conflist::is_own(&self.usual) {
                launchers::remove(&self.usual)?;
                fs::remove_file(conflist::path(&self.usual))?;
            }
            for (_, usual) in self.cni_dirs() {
                kept.extend(entries(usual)?);
            }
        }

        for directory in self.created()?.directories.iter().rev() {
            // Fails unless it is empty.
            let _ = fs::remove_dir(directory);
        }
        Ok(kept)
    }

    fn link_kubelet_dir(&self, root: &Path) -> Result<()> {
        if !self.is_machines_node {
            return Ok(());
        }
        if root.starts_with(&self.kubelet_dir) {
            self.remove_abandoned_link()?;
            return self.unlink_kubelet_dir();
        }
        atomic_file::make_private(root)?;
        let view = host_view::path(root);
        if is_same_file(&view, &self.kubelet_dir) {
            return Ok(host_view::create(root)?);
        }

        // The kubelet's directory may have moved, and an existing link may lead to the directory itself.
        self.unlink_kubelet_dir()?;
        self.remove_abandoned_link()?;
        if is_same_file(root, &self.kubelet_dir) {
            tracing::warn!(
                "{KUBELET_DIR} leads straight to {}, so deleting its content would empty mounted volumes. Remove that link or mount, and Isopod creates a safe one",
                root.display()
            );
            return Ok(());
        }
        if self.kubelet_dir.symlink_metadata().is_ok() {
            tracing::info!(
                "{KUBELET_DIR} is taken: storage drivers that mount on the host need {}",
                root.display()
            );
            return Ok(());
        }

        host_view::create(root)?;
        // A relative link also works in a container that has the host's files below /host.
        let view = view.canonicalize()?;
        let parent = self.kubelet_dir.parent().unwrap_or(Path::new("/")).canonicalize()?;
        let target = view.strip_prefix(parent).unwrap_or(&view);
        self.record(|created| created.kubelet_link = Some(target.to_owned()))?;
        mounts::remove_tree(&self.link_mark())?;
        symlink(target, self.link_mark())?;
        Ok(symlink(target, &self.kubelet_dir)?)
    }

    fn link_mark(&self) -> PathBuf {
        self.kubelet_dir.with_file_name(KUBELET_LINK_MARK)
    }

    /// Removes the link of a cluster that ended without `isopod down`. Storage drivers would mount this node's volumes in
    /// that cluster's directory.
    fn remove_abandoned_link(&self) -> Result<()> {
        match fs::read_link(self.link_mark()) {
            Ok(target) if self.is_default || !self.kubelet_dir.exists() => self.remove_links_to(&target),
            _ => Ok(()),
        }
    }

    fn remove_links_to(&self, target: &Path) -> Result<()> {
        for link in [&self.kubelet_dir, &self.link_mark()] {
            if is_link_to(link, target) {
                fs::remove_file(link).with_context(|| format!("remove {}", link.display()))?;
            }
        }
        Ok(())
    }

    fn unlink_kubelet_dir(&self) -> Result<()> {
        let Some(target) = self.created()?.kubelet_link.filter(|_| self.is_machines_node) else {
            return Ok(());
        };
        self.remove_links_to(&target)?;
        self.record(|created| created.kubelet_link = None)
    }

    /// Each CNI directory's path in the data directory, and its usual one.
    fn cni_dirs(&self) -> [(&Path, &Path); 2] {
        [
            (&self.private.cni_bin_dir, &self.usual.cni_bin_dir),
            (&self.private.cni_conf_dir, &self.usual.cni_conf_dir),
        ]
    }

    fn has_cni_links(&self) -> bool {
        self.cni_dirs().iter().all(|(private, usual)| is_link_to(private, usual))
    }

    /// Takes both directories or neither: no pod would start if the runtime found an add-on's configuration without its
    /// plugin.
    fn link_cni_dirs(&self) -> Result<()> {
        let has_other_flannel = conflist::path(&self.usual).exists() && !conflist::is_own(&self.usual);
        if self.is_machines_node && self.has_cni_links() && !has_other_flannel {
            return self.create_usual_cni_dirs();
        }
        self.unlink_cni_dirs()?;
        if !self.is_default {
            return Ok(());
        }
        if !self.can_move_cni_dirs()? {
            tracing::info!(
                "{CNI_CONF_DIR} and {CNI_BIN_DIR} are not used: network add-ons need {} and {}",
                self.private.cni_conf_dir.display(),
                self.private.cni_bin_dir.display()
            );
            return Ok(());
        }

        self.create_usual_cni_dirs()?;
        // A node with running pods stays Ready.
        if conflist::is_own(&self.private) {
            launchers::install(&self.usual)?;
            let text = fs::read(conflist::path(&self.private))?;
            atomic_file::replace(&conflist::path(&self.usual), &text)?;
        }
        atomic_file::make_private(&self.private.cni_state_dir)?;
        for (private, usual) in self.cni_dirs() {
            mounts::remove_tree(private)
                .and_then(|()| symlink(usual, private))
                .with_context(|| format!("link {}", private.display()))?;
        }
        Ok(())
    }

    fn can_move_cni_dirs(&self) -> Result<bool> {
        for (private, usual) in self.cni_dirs() {
            let is_linked_by_user =
                private.is_symlink() || usual.is_symlink() || is_same_file(private, usual);
            let file_system = usual.ancestors().find_map(|path| statvfs(path).ok());
            let unfit = FsFlags::ST_RDONLY | FsFlags::ST_NOEXEC;
            if is_linked_by_user || file_system.is_some_and(|found| found.flags().intersects(unfit)) {
                return Ok(false);
            }
        }
        // An add-on in the private directories has mounted them.
        Ok(has_only_own_files(&self.usual)? && has_only_own_files(&self.private)?)
    }

    fn create_usual_cni_dirs(&self) -> Result<()> {
        for (_, usual) in self.cni_dirs().into_iter().filter(|(_, usual)| !usual.exists()) {
            let missing = usual.ancestors().take_while(|path| !path.exists()).map(Path::to_owned);
            self.record(|created| created.directories.extend(missing))?;
            fs::create_dir_all(usual).with_context(|| format!("create {}", usual.display()))?;
        }
        Ok(())
    }

    fn unlink_cni_dirs(&self) -> Result<()> {
        for (private, usual) in self.cni_dirs() {
            if is_link_to(private, usual) {
                fs::remove_file(private).with_context(|| format!("remove {}", private.display()))?;
            }
        }
        Ok(())
    }

    fn record_file(&self) -> PathBuf {
        self.private.cni_state_dir.join("host-paths.json")
    }

    fn created(&self) -> Result<Created> {
        let path = self.record_file();
        let context = || format!("read {}", path.display());
        match fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Created::default()),
            text => Ok(serde_json::from_slice(&text.with_context(context)?).unwrap_or_else(|error| {
                tracing::warn!(path = %path.display(), %error, "ignoring a damaged record of the paths that Isopod created");
                let kubelet_link = fs::read_link(self.link_mark()).ok().filter(|_| self.is_default);
                Created { kubelet_link, ..Created::default() }
            })),
        }
    }

    fn record(&self, change: impl FnOnce(&mut Created)) -> Result<()> {
        let mut created = self.created()?;
        change(&mut created);
        let path = self.record_file();
        atomic_file::replace(&path, &serde_json::to_vec(&created)?)
            .with_context(|| format!("write {}", path.display()))
    }
}

fn is_link_to(link: &Path, target: &Path) -> bool {
    fs::read_link(link).is_ok_and(|found| found == target)
}

/// Whether the CNI directories are missing, or hold nothing but this node's flannel.
fn has_only_own_files(config: &flannel::Config) -> Result<bool> {
    let is_own_conflist = |path: &PathBuf| *path == conflist::path(config) && conflist::is_own(config);
    Ok(entries(&config.cni_conf_dir)?.iter().all(is_own_conflist)
        && entries(&config.cni_bin_dir)?.iter().all(|path| launchers::is_own_entry(config, path)))
}
