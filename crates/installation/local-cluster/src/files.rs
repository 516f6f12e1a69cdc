//! Which files a machine has: its view of the host, its own directories, and the user's mounts.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use host::namespaces::Machine;
use nix::mount::{MsFlags, mount};
use node::usual_paths::{CNI_BIN_DIR, CNI_CONF_DIR};

use crate::mount::Mount;
use crate::plan::{Plan, resolved};
use crate::template::{self, Saved};
use crate::view::{self, Detached, Layers};
use crate::{rootless, shared_registries};

/// In a node's data directory: what the node has written to its view of the host's files.
pub const CHANGES: &str = "files";
/// In a node's data directory: its `local-path` volumes. In a fork, only their changes.
pub const VOLUMES: &str = "volumes";
/// In a node's data directory: the scratch directories of overlayfs.
pub const WORK: &str = "overlay-work";
/// In a node's data directory: what the node has at `/var/log/pods`.
pub const POD_LOGS: &str = "pod-logs";
/// In a node's data directory: what the node has at `/var/log/containers`.
pub const LOG_LINKS: &str = "container-logs";
/// Where a node has its `local-path` volumes. PersistentVolumes name this path, so it is the same in every copy.
pub const VOLUMES_PATH: &str = "/var/local-path-provisioner";

const KUBELET_PATH: &str = "/var/lib/kubelet";
/// The file with the real resolvers where `/etc/resolv.conf` names systemd-resolved. The kubelet reads it.
const RESOLVED_CONF: &str = "/run/systemd/resolve/resolv.conf";
/// In a node's run directory: the user's mounts that the machine has.
const APPLIED: &str = "mounts.json";

/// The files of one machine.
pub struct Files {
    data_dir: PathBuf,
    run_dir: PathBuf,
    has_own_root: bool,
    saved: Option<Saved>,
    /// The mounts that the node needs to work.
    own: Vec<Mount>,
    users: Vec<Mount>,
}

impl Files {
    /// `mounts` are the user's. Without flannel, the node gets CNI directories for another network plugin.
    pub fn new(plan: &Plan, number: u8, mounts: &[Mount], has_flannel: bool) -> Result<Files> {
        let (data_dir, run_dir) = (plan.data_of(number), plan.run_of(number));
        let mut own = vec![
            Mount::new(run_dir.join("netns"), "/run/netns"),
            Mount::new(data_dir.join(POD_LOGS), "/var/log/pods"),
            Mount::new(data_dir.join(LOG_LINKS), "/var/log/containers"),
        ];
        for path in [CNI_BIN_DIR, CNI_CONF_DIR].into_iter().filter(|_| !has_flannel) {
            own.push(Mount::new(data_dir.join(path[1..].replace('/', "-")), path));
        }

        // The network plugins keep their results there, and the host's directory is closed to ordinary users.
        own.extend(plan.is_rootless.then(|| Mount::new(run_dir.join("cni-results"), "/var/lib/cni")));

        let saved =
            plan.template.as_deref().map(|id| template::saved_node(id, &plan.name(number))).transpose()?;
        if plan.has_own_files {
            let registries = plan.data_dir.join(shared_registries::DIRECTORY);
            own.extend([Mount::in_place(&data_dir), Mount::in_place(&run_dir)]);
            own.push(Mount::in_place(registries).read_only());
            own.extend(saved.iter().map(|saved| Mount::in_place(&saved.template_dir).read_only()));
            own.extend(resolver_directories().into_iter().map(|path| Mount::in_place(path).read_only()));
        }

        // With the host's own files, a path is there already.
        let is_needed = |mount: &&Mount| plan.has_own_files || mount.host != mount.node || mount.is_read_only;
        let users = mounts.iter().filter(is_needed).cloned().collect();
        Ok(Files { data_dir, run_dir, has_own_root: plan.has_own_files, saved, own, users })
    }

    /// Creates what a machine that is off needs on the host.
    pub fn prepare(&self) -> Result<()> {
        for Mount { host, .. } in &self.own {
            std::fs::create_dir_all(host).with_context(|| format!("create {}", host.display()))?;
        }
        if self.has_own_root {
            std::fs::create_dir_all(self.data_dir.join(VOLUMES))?;
            self.link_kubelet_directory().context("link the kubelet's directory")?;
        }
        self.record_users_mounts()
    }

    /// Gives the kubelet's directory its usual path. A link among the changes hides whatever the host has there.
    fn link_kubelet_directory(&self) -> Result<()> {
        let usual = Path::new(KUBELET_PATH);
        let parent = resolved(usual.parent().unwrap_or(usual));
        let changes = self.data_dir.join(CHANGES);
        view::create_like_host(&changes, &parent)?;

        // A relative link also works in a container that has the node's files below /host.
        let to_root: PathBuf = parent.iter().skip(1).map(|_| "..").collect();
        let link = changes.join(parent.strip_prefix("/")?).join("kubelet");
        mounts::remove_tree(&link)?;
        Ok(std::os::unix::fs::symlink(to_root.join(self.data_dir.strip_prefix("/")?).join("kubelet"), link)?)
    }

    /// Mounts the files in this thread's new mount namespace.
    pub fn mount(&self) -> Result<()> {
        let mut wanted = [&self.own[..], &self.users].concat();
        let stage = self.run_dir.join("stage");
        if self.has_own_root {
            wanted.push(Mount::new(self.volumes(&stage)?, VOLUMES_PATH));
        }

        // A mount must not hide one below it.
        wanted.sort_by_key(|mount| mount.node.components().count());
        let detached = wanted.iter().map(Detached::of).collect::<Result<Vec<_>>>()?;

        if self.has_own_root {
            let saved = self.saved.as_ref().map(|saved| saved.layers(CHANGES));
            view::enter_own_root(&self.layers(CHANGES, saved.unwrap_or_default()), &stage)?;
        }
        detached.into_iter().try_for_each(Detached::attach)
    }

    /// The directory with all of the node's volumes. For a fork of root's, it is mounted below `stage`.
    fn volumes(&self, stage: &Path) -> Result<PathBuf> {
        let saved = self.saved.as_ref().map(|saved| saved.layers(VOLUMES)).unwrap_or_default();
        if saved.is_empty() || rootless::is_rootless() {
            return Ok(self.data_dir.join(VOLUMES));
        }

        let merged = stage.join(VOLUMES);
        self.layers(VOLUMES, saved).mount(&merged)?;
        Ok(merged)
    }

    fn layers(&self, name: &str, saved: Vec<PathBuf>) -> Layers {
        Layers { upper: self.data_dir.join(name), work: self.data_dir.join(WORK).join(name), saved }
    }

    /// The user's mounts that a running machine lacks. Fails if it would have to restart to get the wanted ones.
    pub fn missing_mounts(&self) -> Result<Vec<&Mount>> {
        let applied = pki::files::read(&self.run_dir.join(APPLIED))?;
        let applied: Vec<Mount> =
            applied.as_deref().map(serde_json::from_str).transpose()?.unwrap_or_default();
        let missing: Vec<&Mount> = self.users.iter().filter(|mount| !applied.contains(mount)).collect();

        let present = || self.own.iter().chain(&applied).map(|mount| mount.node.as_path());
        let hides = |new: &&&Mount| {
            present().chain([Path::new(VOLUMES_PATH)]).any(|path| path.starts_with(&new.node))
        };
        let obstacle =
            applied.iter().find(|mount| !self.users.contains(mount)).or(missing.iter().find(hides).copied());
        ensure!(
            obstacle.is_none(),
            "the mount {} cannot change while the nodes run, so nothing was changed. Run isopod down, and repeat this \
             command",
            obstacle.map(Mount::to_string).unwrap_or_default()
        );
        Ok(missing)
    }

    /// Gives a running machine the user's new mounts, and the host's present files.
    pub fn update(&self, machine: &Machine) -> Result<()> {
        for wanted in self.missing_mounts()? {
            let detached = Detached::of(wanted)?;
            machine.enter(|| {
                detached.attach()?;
                let shared = MsFlags::MS_REC | MsFlags::MS_SHARED;
                Ok(mount(None::<&str>, &wanted.node, None::<&str>, shared, None::<&str>)?)
            })?;
        }

        self.record_users_mounts()?;
        machine.enter(view::refresh)
    }

    fn record_users_mounts(&self) -> Result<()> {
        let path = self.run_dir.join(APPLIED);
        std::fs::write(&path, serde_json::to_vec(&self.users)?)
            .with_context(|| format!("write {}", path.display()))
    }
}

/// The directories in `/run` from which programs read the host's resolvers. A machine's own `/run` lacks them.
fn resolver_directories() -> Vec<PathBuf> {
    let files = ["/etc/resolv.conf", RESOLVED_CONF]
        .into_iter()
        .filter_map(|file| Path::new(file).canonicalize().ok());
    let mut directories: Vec<PathBuf> = files.filter_map(|file| Some(file.parent()?.to_owned())).collect();
    directories.retain(|directory| directory.starts_with("/run") && directory != Path::new("/run"));
    directories.dedup();
    directories
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_running_machine_gets_only_new_mounts_that_hide_nothing() {
        let directory = tempfile::tempdir().unwrap();
        let (data_dir, run_dir) = (directory.path().join("data"), directory.path().join("run"));
        let plan = Plan { nodes: 1, has_own_files: true, data_dir, run_dir, ..Plan::default() };
        let files = |paths: &[&str]| {
            let mounts: Vec<Mount> = paths.iter().map(Mount::in_place).collect();
            Files::new(&plan, 1, &mounts, true).unwrap()
        };
        std::fs::create_dir_all(plan.run_of(1)).unwrap();
        files(&["/srv/a"]).record_users_mounts().unwrap();

        assert_eq!(files(&["/srv/a", "/srv/b"]).missing_mounts().unwrap(), [&Mount::in_place("/srv/b")]);
        for refused in [&["/srv/b"][..], &["/srv/a", "/srv"], &["/srv/a", "/var/log"]] {
            let error = files(refused).missing_mounts().unwrap_err().to_string();
            assert!(error.contains("cannot change while the nodes run"), "{refused:?}: {error}");
        }
    }
}
