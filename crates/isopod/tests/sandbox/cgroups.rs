//! Finds the control groups of a sandbox, in versions 1 and 2.

use std::path::{Path, PathBuf};

/// The directories of a control group, one for each hierarchy that has it.
pub fn cgroups(name: &str) -> Vec<PathBuf> {
    let top = Path::new("/sys/fs/cgroup");
    let hierarchies = [top.to_owned()].into_iter().chain(subdirectories(top));
    hierarchies.map(|path| path.join(name.trim_start_matches('/'))).filter(|path| path.exists()).collect()
}

/// A control group and its descendants in all hierarchies, parents first.
pub fn cgroups_below(name: &str) -> Vec<PathBuf> {
    let mut pending = cgroups(name);
    let mut found = Vec::new();
    while let Some(path) = pending.pop() {
        pending.extend(subdirectories(&path));
        found.push(path);
    }
    found
}

fn subdirectories(path: &Path) -> impl Iterator<Item = PathBuf> {
    let entries = std::fs::read_dir(path).into_iter().flatten().flatten();
    entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir())).map(|entry| entry.path())
}
