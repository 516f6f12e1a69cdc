//! The kubelet's directory, of a server, an agent or a standalone kubelet. Its progress is in `migrations.json`.
//!
//! Pods may be running meanwhile, and their mounts may be dead, so no step enters a volume's mount.

mod csi;
mod secrets;

use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow};
use mounts::entries;

use crate::{Outcome, Readers, Step, progress_file};
pub use secrets::delete_secrets_on_disk;

const PROGRESS: &str = "migrations.json";

struct Directories {
    root: PathBuf,
    pod_logs: PathBuf,
}

const STEPS: &[Step<Directories>] = &[
    Step {
        purpose: "close the pods' log directories that 0.1.0 left open to other users",
        readers: Readers::AlsoEarlier,
        convert: |directories| close_log_directories(directories),
    },
    Step {
        purpose: "mark the CSI block volumes of 0.1.0",
        readers: Readers::AlsoEarlier,
        convert: |directories| csi::mark_block_volumes(&directories.root),
    },
    Step {
        purpose: "record the CSI volumes that early builds of 0.1.0 have staged",
        readers: Readers::AlsoEarlier,
        convert: |directories| csi::record_staged_volumes(&directories.root),
    },
    Step {
        purpose: "delete the secrets that 0.1.0 wrote to the disk",
        readers: Readers::AlsoEarlier,
        convert: |directories| Ok(secrets::delete_unless_in_use(&directories.root, Path::new("/proc"))),
    },
];

/// Converts the directory `root` of a kubelet that is about to start, and creates it if it is missing.
pub fn migrate(root: &Path, pod_logs: &Path, is_on_trial: bool) -> Result<()> {
    let file = root.join(PROGRESS);
    let mut directories = Directories { root: root.to_owned(), pod_logs: pod_logs.to_owned() };

    let mut convert = || {
        atomic_file::make_private(root)?;
        let stored =
            progress_file::read(&file).map_err(|error| anyhow!("{error:#}. Delete it, and start again"))?;
        crate::run(STEPS, &mut directories, stored, is_on_trial, |_, progress| {
            progress_file::record(&file, progress)
        })
    };
    convert().with_context(|| format!("convert the kubelet's directory {}", root.display()))
}

/// Termination messages in the log directories are writable by all. Other kubelets' pods may have directories there too.
fn close_log_directories(Directories { root, pod_logs }: &Directories) -> Result<Outcome> {
    let known = [entries(&root.join("pod_logs"))?, entries(&root.join("pods"))?].concat();
    let suffixes: Vec<String> = known.iter().map(|pod| format!("_{}", name_of(pod))).collect();

    for directory in entries(pod_logs)? {
        let name = name_of(&directory);
        if suffixes.iter().any(|suffix| name.ends_with(suffix)) && directory.is_dir() {
            atomic_file::make_private(&directory).map_err(atomic_file::at(&directory))?;
        }
    }
    Ok(Outcome::Done)
}

/// The directories of one plugin's volumes in the directory of a `pod`.
fn volumes_of(pod: &Path, plugin: &str) -> io::Result<Vec<PathBuf>> {
    entries(&pod.join(format!("volumes/kubernetes.io~{plugin}")))
}

fn name_of(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt;

    use super::*;
    use crate::Progress;

    #[test]
    fn the_log_directories_of_known_pods_are_closed_to_other_users() {
        let directory = tempfile::tempdir().unwrap();
        let at = |path: &str| directory.path().join(path);
        let logs = ["logs/default_p_running", "logs/default_p_finished", "logs/default_p_foreign"];
        for path in logs.into_iter().chain(["kubelet/pods/running"]) {
            fs::create_dir_all(at(path)).unwrap();
            fs::set_permissions(at(path), fs::Permissions::from_mode(0o755)).unwrap();
        }
        crate::samples::write(&at("kubelet/pod_logs/finished"), "");

        migrate(&at("kubelet"), &at("logs"), true).unwrap();

        let of_others = logs.map(|path| fs::metadata(at(path)).unwrap().permissions().mode() & 0o007);
        assert_eq!(of_others, [0, 0, 5]);
    }

    #[test]
    fn a_new_directory_has_all_steps_behind_it_even_on_trial() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path().join("kubelet");

        migrate(&root, &directory.path().join("logs"), true).unwrap();

        assert_eq!(progress_file::read(&root.join(PROGRESS)).unwrap(), Progress::after(STEPS));
    }
}
