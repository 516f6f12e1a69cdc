//! Creates, fills and removes a cgroup.

use std::fs;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::path::Path;
use std::time::{Duration, Instant};

use nix::errno::Errno;

use super::files::{self, failure, text};
use super::{Cgroup, Directory};

/// containerd waits five seconds for the cleanup after a dead shim.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(3);
const REMOVAL_RETRY: Duration = Duration::from_millis(5);

impl Cgroup {
    pub(crate) fn is_unified(&self) -> bool {
        self.unified().is_some()
    }

    pub(crate) fn exists(&self) -> bool {
        self.directories.iter().any(|directory| directory.path.exists())
    }

    /// Creates the cgroup and its missing ancestors.
    pub(crate) fn create(&self) -> io::Result<()> {
        for directory in &self.directories {
            fs::create_dir_all(&directory.path).map_err(|error| failure("create", &directory.path, error))?;
            if directory.has("cpuset") {
                inherit_cpuset(directory)?;
            }
        }
        Ok(())
    }

    /// Enables every available controller for a version 2 cgroup, so that its statistics are complete. A controller
    /// that the kernel refuses does not keep the others from being enabled.
    pub fn enable_controllers(&self) -> io::Result<()> {
        let Some(directory) = self.unified() else { return Ok(()) };
        let mut outcome = Ok(());

        for ancestor in directory.lineage().into_iter().filter(|path| *path != directory.path) {
            let enabled = text(ancestor, "cgroup.subtree_control")?;
            for name in text(ancestor, "cgroup.controllers")?.split_whitespace() {
                if !enabled.split_whitespace().any(|other| other == name) {
                    outcome =
                        outcome.and(files::write(ancestor, "cgroup.subtree_control", &format!("+{name}\n")));
                }
            }
        }
        outcome
    }

    /// Gives the cgroup the smallest share of CPU time and, with version 1, no devices.
    pub(crate) fn restrict(&self) -> io::Result<()> {
        if let Some(directory) = self.unified() {
            // Only the CPU controller is required, and without it the weight cannot be written.
            let enabled = self.enable_controllers();
            return files::write(&directory.path, "cpu.weight", "1")
                .map_err(|error| enabled.err().unwrap_or(error));
        }

        for (controller, name, value) in [("cpu", "cpu.shares", "2"), ("devices", "devices.deny", "a")] {
            let missing = || io::Error::other(format!("the {controller} controller is not mounted"));
            files::write(self.controller(controller).ok_or_else(missing)?, name, value)?;
        }
        Ok(())
    }

    pub(crate) fn add(&self, pid: i32) -> io::Result<()> {
        let pid = pid.to_string();
        self.directories.iter().try_for_each(|directory| files::write(&directory.path, "cgroup.procs", &pid))
    }

    /// The processes that are in the cgroup, once for each hierarchy.
    pub(crate) fn processes(&self) -> io::Result<Vec<i32>> {
        let lists = self.directories.iter().map(|directory| processes(&directory.path));
        Ok(lists.collect::<io::Result<Vec<_>>>()?.concat())
    }

    /// Kills the cgroup's processes and removes it, if it exists.
    pub(crate) fn destroy(&self) -> io::Result<()> {
        let deadline = Instant::now() + REMOVAL_TIMEOUT;
        for Directory { path, .. } in &self.directories {
            while let Err(error) = fs::remove_dir(path) {
                match error.raw_os_error() {
                    Some(libc::ENOENT | libc::ENODEV) => break,
                    Some(libc::EROFS) if !path.exists() => break,
                    Some(libc::EBUSY) if Instant::now() < deadline => kill_all(path)?,
                    _ => return Err(failure("remove", path, error)),
                }
                std::thread::sleep(REMOVAL_RETRY);
            }
        }
        Ok(())
    }
}

/// A new cpuset of version 1 has no processors and no memory nodes, and so accepts no process.
fn inherit_cpuset(directory: &Directory) -> io::Result<()> {
    for name in ["cpuset.cpus", "cpuset.mems"] {
        let mut inherited = String::new();
        for path in directory.lineage() {
            match text(path, name)? {
                own if own.trim().is_empty() => files::write(path, name, &inherited)?,
                own => inherited = own,
            }
        }
    }
    Ok(())
}

/// Leaves out the processes of other PID namespaces, which are listed as 0.
fn processes(directory: &Path) -> io::Result<Vec<i32>> {
    let list = text(directory, "cgroup.procs")?;
    Ok(list.lines().filter_map(|line| line.parse().ok()).filter(|pid| *pid > 0).collect())
}

fn kill_all(directory: &Path) -> io::Result<()> {
    for pid in processes(directory)? {
        match kill_member(directory, pid) {
            Err(error) if error.raw_os_error() == Some(libc::ESRCH) => {}
            outcome => outcome?,
        }
    }
    Ok(())
}

/// Pins the process before checking that it is in the cgroup, so that a reused PID is never signalled.
fn kill_member(directory: &Path, pid: i32) -> io::Result<()> {
    // SAFETY: the call has no pointers, and returns a new descriptor.
    let process =
        unsafe { OwnedFd::from_raw_fd(Errno::result(libc::syscall(libc::SYS_pidfd_open, pid, 0))? as i32) };
    if processes(directory)?.contains(&pid) {
        let no_info = std::ptr::null::<libc::siginfo_t>();
        // SAFETY: the descriptor is open, and the kernel accepts a null pointer.
        let sent = unsafe {
            libc::syscall(libc::SYS_pidfd_send_signal, process.as_raw_fd(), libc::SIGKILL, no_info, 0)
        };
        Errno::result(sent)?;
    }
    Ok(())
}
