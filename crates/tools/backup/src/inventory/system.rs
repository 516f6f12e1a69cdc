//! The host paths that belong to the machine rather than to an application.

use std::path::Path;

/// Pods mount these to work with the machine, not to keep their files.
const INTERFACES: [&str; 14] = [
    "/dev",
    "/etc/cni",
    "/etc/localtime",
    "/etc/timezone",
    "/lib/modules",
    "/opt/cni",
    "/proc",
    "/run",
    "/sys",
    "/tmp/.X11-unix",
    "/var/lib/cni",
    "/var/lib/kubelet",
    "/var/log",
    "/var/run",
];
/// Where desktops mount removable disks.
const MEDIA: &str = "/run/media";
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

/// Whether no pod keeps files there, so that leaving it out is no problem.
pub fn is_interface(path: &str) -> bool {
    let is_listed = INTERFACES.iter().any(|interface| Path::new(path).starts_with(interface));
    is_listed && !Path::new(path).starts_with(MEDIA) || path.ends_with(".sock")
}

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
