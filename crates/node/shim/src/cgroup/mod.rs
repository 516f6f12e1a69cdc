//! Control groups of both versions: where a process is, what it uses, and whether it ran out of memory.

mod files;
mod lifecycle;
mod message;
mod oom;
mod stats_v1;
mod stats_v2;
pub(crate) mod systemd;
#[cfg(test)]
mod tests;

use std::io;
use std::path::{Component, Path, PathBuf};

use mounts::MountTable;
pub use oom::OomWatch;

const ROOT: &str = "/sys/fs/cgroup";

/// A cgroup, with its directory in each hierarchy.
#[derive(Debug, Clone, PartialEq)]
pub struct Cgroup {
    directories: Vec<Directory>,
}

#[derive(Debug, Clone, PartialEq)]
struct Directory {
    /// Separated by commas. Empty for the unified hierarchy.
    controllers: String,
    mount_point: PathBuf,
    path: PathBuf,
}

impl Directory {
    fn has(&self, controller: &str) -> bool {
        self.controllers.split(',').any(|name| name == controller)
    }

    /// The directories from the mount point down to this one.
    fn lineage(&self) -> Vec<&Path> {
        let mut paths: Vec<&Path> =
            self.path.ancestors().take_while(|path| path.starts_with(&self.mount_point)).collect();
        paths.reverse();
        paths
    }
}

impl Cgroup {
    /// Whether the process `pid` has stayed in the cgroups of this one.
    pub fn is_shared_with(pid: i32) -> bool {
        let memberships = |process: &str| files::read(Path::new(&format!("/proc/{process}/cgroup"))).ok();
        memberships(&pid.to_string()).is_some_and(|theirs| Some(theirs) == memberships("self"))
    }

    /// The cgroup of a running process.
    pub fn of_process(pid: i32) -> io::Result<Cgroup> {
        let memberships = files::read(Path::new(&format!("/proc/{pid}/cgroup")))?;
        let mut cgroup = Cgroup::locate(Path::new(ROOT), &memberships, None)?;

        // In a container without a cgroup namespace, only a subtree of each hierarchy is mounted.
        if cgroup.directories.iter().any(|directory| !directory.path.exists()) {
            cgroup.strip_mount_roots(&MountTable::read()?);
        }
        Ok(cgroup)
    }

    /// The cgroup with this path in every hierarchy. It need not exist.
    pub(crate) fn at(path: &str) -> io::Result<Cgroup> {
        Cgroup::locate(Path::new(ROOT), &files::read(Path::new("/proc/self/cgroup"))?, Some(path))
    }

    /// Finds the hierarchies of a `/proc/PID/cgroup` file by their usual names, because the mount table grows with
    /// every pod. `path` replaces the paths in that file.
    fn locate(root: &Path, memberships: &str, path: Option<&str>) -> io::Result<Cgroup> {
        let is_unified = root.join("cgroup.controllers").try_exists()?;
        let mut directories = Vec::new();

        for line in memberships.lines() {
            let [_, controllers, listed] = line.splitn(3, ':').collect::<Vec<_>>()[..] else { continue };
            let names = match (is_unified, controllers) {
                (true, "") => vec![""],
                (true, _) => continue,
                (false, "") => vec!["unified"],
                _ => [controllers.trim_start_matches("name=")]
                    .into_iter()
                    .chain(controllers.split(','))
                    .collect(),
            };
            let mut candidates = names.iter().map(|name| root.join(name));
            let Some(mount_point) = candidates.find(|path| path.join("cgroup.procs").exists()) else {
                continue;
            };

            let path = path.unwrap_or(listed);
            if Path::new(path).components().any(|part| part == Component::ParentDir) {
                return Err(io::Error::other(format!("the cgroup {path} is outside {}", root.display())));
            }
            let path = mount_point.join(path.trim_start_matches('/'));
            directories.push(Directory { controllers: controllers.to_owned(), mount_point, path });
        }

        if directories.is_empty() {
            return Err(io::Error::other(format!("no cgroup hierarchy is mounted in {}", root.display())));
        }
        Ok(Cgroup { directories })
    }

    fn strip_mount_roots(&mut self, table: &MountTable) {
        for directory in &mut self.directories {
            let mount_point = directory.mount_point.canonicalize().ok();
            let mount = table.mounts().filter(|mount| Some(&mount.point) == mount_point.as_ref()).last();
            let root = mount.map(|mount| mount.root()).unwrap_or_default();

            let prefix = directory.mount_point.join(root.strip_prefix("/").unwrap_or(&root));
            if let Ok(rest) = directory.path.strip_prefix(prefix) {
                directory.path = directory.mount_point.join(rest);
            }
        }
    }

    /// The only directory on a machine with version 2. Hybrid machines count as version 1.
    fn unified(&self) -> Option<&Directory> {
        match &self.directories[..] {
            [only] if only.controllers.is_empty() => Some(only),
            _ => None,
        }
    }

    /// The directory of a version 1 controller.
    fn controller(&self, name: &str) -> Option<&Path> {
        self.directories
            .iter()
            .find(|directory| directory.has(name))
            .map(|directory| directory.path.as_path())
    }

    /// The type URL and the encoding of containerd's `Metrics` message for this machine's cgroup version.
    pub fn stats(&self) -> io::Result<(&'static str, Vec<u8>)> {
        let (type_url, metrics) = match self.unified() {
            Some(directory) => ("io.containerd.cgroups.v2.Metrics", stats_v2::metrics(&directory.path)?),
            None => ("io.containerd.cgroups.v1.Metrics", stats_v1::metrics(self)?),
        };
        Ok((type_url, metrics.into_bytes()))
    }

    /// Starts to watch for processes that are killed for lack of memory. Call it before the container starts.
    pub fn watch_oom(&self) -> io::Result<OomWatch> {
        match (self.unified(), self.controller("memory")) {
            (Some(directory), _) => OomWatch::version_2(&directory.path),
            (None, Some(directory)) => OomWatch::version_1(directory),
            (None, None) => Err(io::Error::other("the memory controller is not mounted")),
        }
    }
}

/// Moves a process to an existing cgroup, in each hierarchy that has it.
pub fn join(path: &str, pid: i32) -> io::Result<()> {
    let mut cgroup = Cgroup::at(path)?;
    cgroup.directories.retain(|directory| directory.path.is_dir());
    if cgroup.directories.is_empty() {
        return Err(io::Error::new(io::ErrorKind::NotFound, format!("the cgroup {path} does not exist")));
    }
    cgroup.add(pid)
}
