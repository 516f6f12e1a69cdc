//! The host paths that belong to the machine rather than to an application.

use std::path::Path;

pub use application::is_machine_interface as is_interface;

/// The operating system, and the state of container engines.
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
/// Applications may have directories within these.
const SYSTEM_DIRECTORIES: [&str; 6] = ["/", "/root", "/tmp", "/var", "/var/lib", "/var/tmp"];

/// Whether a backup or restore touches the path only if it is named exactly.
pub fn is_system(path: &str) -> bool {
    is_interface(path)
        || SYSTEM_TREES.iter().any(|tree| Path::new(path).starts_with(tree))
        || SYSTEM_DIRECTORIES.iter().any(|directory| Path::new(path) == Path::new(directory))
}

/// Whether files there can let someone log in or run commands as a user of the machine, as `~/.ssh` and crontabs do.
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

/// Whether a user who has named `chosen` has asked for `path`.
pub fn is_chosen_by(path: &str, chosen: &Path) -> bool {
    Path::new(path) == chosen
        || chosen.is_absolute() && Path::new(path).starts_with(chosen) && !is_system(path)
}
