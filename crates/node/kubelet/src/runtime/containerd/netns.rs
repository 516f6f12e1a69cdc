//! Removes the network namespaces that a killed containerd has lost.
//!
//! containerd mounts a pod's namespace, records it, and then sets up its interfaces. If it dies before the record is
//! written, nothing ever unmounts the namespace. Other programs use the same directory, so a namespace is removed
//! only if it is named as containerd names them, is younger than the dead containerd, and has no interface that is
//! up, not even loopback.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use nix::mount::{MntFlags, umount2};
use nix::net::if_::InterfaceFlags;
use nix::sched::{CloneFlags, setns};

const DIRECTORY: &str = "/var/run/netns";
/// The time that another runtime gets to set up a namespace that it has just made.
const GRACE: Duration = Duration::from_secs(3);

/// Call it while containerd is not running. Its pid file exists only if it ended without being stopped.
pub async fn remove_lost(pid_file: &Path) {
    let Ok(started) = fs::metadata(pid_file).and_then(|file| file.modified()) else { return };
    let work = move || sweep(Path::new(DIRECTORY), started, || std::thread::sleep(GRACE));
    if let Err(error) = crate::host::files::blocking(work).await {
        tracing::warn!(%error, directory = DIRECTORY, "failed to remove network namespaces left by a containerd crash");
    }
}

fn sweep(directory: &Path, since: SystemTime, wait: impl FnOnce()) -> io::Result<()> {
    let entries = match fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        entries => entries?.flatten(),
    };
    let is_lost = |path: &PathBuf| is_new_and_unused(path, since).unwrap_or(false);
    let of_pods = entries.filter(|entry| entry.file_name().as_encoded_bytes().starts_with(b"cni-"));
    let suspects: Vec<PathBuf> = of_pods.map(|entry| entry.path()).filter(is_lost).collect();
    if !suspects.is_empty() {
        wait();
    }

    for path in suspects.into_iter().filter(is_lost) {
        umount2(&path, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW)?;
        fs::remove_file(&path)?;
        tracing::info!(path = %path.display(), "removed a network namespace that containerd never set up");
    }
    Ok(())
}

fn is_new_and_unused(path: &Path, since: SystemTime) -> io::Result<bool> {
    let metadata = fs::symlink_metadata(path)?;
    if !metadata.is_file() || metadata.modified()? < since {
        return Ok(false);
    }

    let namespace = File::open(path)?;
    let inside = std::thread::Builder::new().spawn(move || {
        setns(namespace, CloneFlags::CLONE_NEWNET)?;
        Ok(nix::ifaddrs::getifaddrs()?.all(|interface| !interface.flags.contains(InterfaceFlags::IFF_UP)))
    })?;
    inside.join().unwrap_or(Ok(false))
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn only_new_namespaces_of_pods_that_stay_unused_are_removed() {
        if !(prerequisites::root() && prerequisites::program("ip")) {
            return;
        }
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path();
        let sh = |script| {
            assert!(Command::new("sh").args(["-ec", script]).current_dir(path).status().unwrap().success())
        };
        let names = ["cni-lost", "cni-used", "cni-late", "other"];
        let remaining = || names.map(|name| path.join(name).exists());

        std::thread::scope(|scope| {
            scope.spawn(|| {
                nix::sched::unshare(CloneFlags::CLONE_NEWNS).unwrap();
                let before = path.metadata().unwrap().modified().unwrap();
                sh("mount --make-rprivate /
                    for name in cni-lost cni-used cni-late other; do touch $name; unshare --net=$name true; done
                    nsenter --net=cni-used ip link set lo up");

                sweep(path, SystemTime::now() + GRACE, || {}).unwrap();
                assert_eq!(remaining(), [true; 4]);

                sweep(path, before, || sh("nsenter --net=cni-late ip link set lo up")).unwrap();
                assert_eq!(remaining(), [false, true, true, true]);
                sh("umount cni-used cni-late other");
            });
        });
    }
}
