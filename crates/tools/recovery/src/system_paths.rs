//! The host paths that belong to the machine rather than to an application.

use std::path::Path;

pub use application::is_machine_interface as is_interface;

/// The directories that belong to the machine with everything in them: the operating system, and the state of container
/// engines.
const SYSTEM_TREES: [&str; 12] = [
    "/bin",
    "/boot",
    "/etc",
    "/lib",
    "/lib64",
    "/sbin",
    "/usr",
    "/var/lib/containerd",
    "/var/lib/containers",
    "/var/lib/docker",
    "/var/lib/isopod",
    "/var/lib/rancher",
];
/// The directories that belong to the machine themselves, although applications may have directories within them.
const SYSTEM_DIRECTORIES: [&str; 6] = ["/", "/root", "/tmp", "/var", "/var/lib", "/var/tmp"];
/// The directories in which network and storage plugins keep the state of their node. A backup saves the files of their
/// volumes through the claims instead.
const PLUGIN_TREES: [&str; 9] = [
    "/var/lib/calico",
    "/var/lib/cilium",
    "/var/lib/iscsi",
    "/var/lib/kube-router",
    "/var/lib/longhorn",
    "/var/lib/openebs",
    "/var/lib/rook",
    "/var/lib/weave",
    "/var/openebs",
];

/// Whether a network or storage plugin keeps its node's state at the path.
pub fn is_plugin_state(path: &str) -> bool {
    PLUGIN_TREES.iter().any(|tree| Path::new(path).starts_with(tree))
}

/// Whether the path belongs to the machine rather than to an application. A backup or restore touches such a path only
/// if the user names it exactly.
pub fn is_system(path: &str) -> bool {
    is_interface(path)
        || SYSTEM_TREES.iter().any(|tree| Path::new(path).starts_with(tree))
        || SYSTEM_DIRECTORIES.iter().any(|directory| Path::new(path) == Path::new(directory))
}

/// Whether files at `path` can let someone log in or run commands as a user of the machine, as `~/.ssh` and crontabs
/// do.
pub fn controls_accounts(path: &str) -> bool {
    let parts: Vec<&str> = path.split('/').filter(|part| !matches!(*part, "" | ".")).collect();
    match parts[..] {
        ["home"] | ["home", _] | ["var", "home"] | ["var", "home", _] | ["var", "spool", ..] => true,
        ["root", entry, ..]
        | ["home", _, entry, ..]
        | ["var", "roothome", entry, ..]
        | ["var", "home", _, entry, ..] => entry.starts_with('.') || entry == "bin",
        _ => false,
    }
}

/// Whether a user who has named `chosen` has asked for `path`: it is the same path, or lies within `chosen` and does
/// not belong to the machine (see [`is_system`]).
pub fn is_chosen_by(path: &str, chosen: &Path) -> bool {
    Path::new(path) == chosen
        || chosen.is_absolute() && Path::new(path).starts_with(chosen) && !is_system(path)
}
