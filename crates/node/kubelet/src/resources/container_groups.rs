//! The cgroups of a pod's containers. They show what runs, whatever the runtime remembers.

use std::fs;
use std::path::{Path, PathBuf};

use nix::unistd::Pid;

use super::cgroup;

const ID_LENGTH: usize = 64;

/// The cgroup of a container or sandbox.
pub struct ContainerGroup {
    pub id: String,
    directory: PathBuf,
}

impl ContainerGroup {
    /// Leaves out the cgroups of runtimes' helpers, such as conmon.
    pub fn all_in(pod: &Path) -> Vec<ContainerGroup> {
        let of_container = |directory: PathBuf| {
            let name = directory.file_name()?.to_str()?.trim_end_matches(".scope");
            let id = name.trim_start_matches("cri-containerd-").trim_start_matches("crio-").to_owned();
            let is_id = id.len() == ID_LENGTH && id.bytes().all(|byte| byte.is_ascii_hexdigit());
            is_id.then_some(ContainerGroup { id, directory })
        };
        children(pod).into_iter().filter_map(of_container).collect()
    }

    /// Includes those of nested cgroups.
    pub fn processes(&self) -> Vec<Pid> {
        let read =
            |directory: &PathBuf| fs::read_to_string(directory.join("cgroup.procs")).unwrap_or_default();
        tree(&self.directory).iter().flat_map(|directory| cgroup::processes(&read(directory))).collect()
    }
}

/// Thaws a cgroup and those below it. A frozen process handles no signal, and with version 1 it cannot even be killed.
pub fn thaw(top: &Path) {
    for directory in tree(top) {
        for (name, thawed) in [("freezer.state", "THAWED"), ("cgroup.freeze", "0")] {
            let file = directory.join(name);
            if fs::read_to_string(&file).is_ok_and(|state| state.trim() != thawed)
                && let Err(error) = fs::write(&file, thawed)
            {
                tracing::warn!(file = %file.display(), %error, "failed to thaw a container that has to stop");
            }
        }
    }
}

fn children(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries
        .filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()))
        .map(|entry| entry.path())
        .collect()
}

/// Parents come before their children.
fn tree(top: &Path) -> Vec<PathBuf> {
    let mut all = vec![top.to_owned()];
    all.extend(children(top).iter().flat_map(|child| tree(child)));
    all
}

#[cfg(test)]
mod tests {
    use atomic_file::replace;

    use super::*;

    #[test]
    fn containers_are_found_with_either_driver_and_helpers_are_not() {
        let id = "a".repeat(ID_LENGTH);
        for (name, is_container) in
            [("ID", true), ("cri-containerd-ID.scope", true), ("crio-conmon-ID", false)]
        {
            let pod = tempfile::tempdir().unwrap();
            replace(&pod.path().join(name.replace("ID", &id)).join("nested/cgroup.procs"), b"0\n7\n")
                .unwrap();

            let found = ContainerGroup::all_in(pod.path()).pop().map(|group| (group.processes(), group.id));
            assert_eq!(found, is_container.then(|| (vec![Pid::from_raw(7)], id.clone())), "{name}");
        }
    }

    #[test]
    fn frozen_containers_of_both_versions_are_thawed() {
        let pod = tempfile::tempdir().unwrap();
        for (name, frozen, thawed) in [("a/freezer.state", "FROZEN", "THAWED"), ("b/cgroup.freeze", "1", "0")]
        {
            replace(&pod.path().join(name), frozen.as_bytes()).unwrap();
            thaw(pod.path());
            assert_eq!(fs::read_to_string(pod.path().join(name)).unwrap(), thawed);
        }
    }
}
