//! Finds the files that pods can change without an inotify event: through a memory mapping or asynchronous I/O.
//!
//! Such a file causes an event when it is closed, so only those that are still open need to be found.

use std::collections::HashSet;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use rustix::fs::{AtFlags, FileType, StatxFlags};

/// Inode numbers without their devices, which btrfs reports in two ways. A wrong match only costs a look at a file.
pub type Inodes = HashSet<u64>;

/// The files that the processes in these cgroups have open for writing, or in a shared mapping.
pub fn find(cgroups: &[PathBuf]) -> io::Result<Inodes> {
    let mut inodes = Inodes::new();
    cgroups.iter().try_for_each(|cgroup| unless_gone(add_cgroup(cgroup, &mut inodes)))?;
    Ok(inodes)
}

fn add_cgroup(cgroup: &Path, inodes: &mut Inodes) -> io::Result<()> {
    for process in fs::read_to_string(cgroup.join("cgroup.procs"))?.lines() {
        unless_gone(add_process(&Path::new("/proc").join(process), inodes))?;
    }
    for entry in fs::read_dir(cgroup)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            unless_gone(add_cgroup(&entry.path(), inodes))?;
        }
    }
    Ok(())
}

fn add_process(process: &Path, inodes: &mut Inodes) -> io::Result<()> {
    for mapping in String::from_utf8_lossy(&fs::read(process.join("maps"))?).lines() {
        let mut fields = mapping.split(' ');
        if fields.nth(1).is_some_and(|permissions| permissions.ends_with('s')) {
            inodes.extend(fields.nth(2).and_then(|inode| inode.parse::<u64>().ok()));
        }
    }

    for descriptor in fs::read_dir(process.join("fd"))? {
        let descriptor = descriptor?;
        // The link's own mode says how the file was opened.
        if !descriptor.metadata().is_ok_and(|link| link.mode() & 0o200 != 0) {
            continue;
        }
        // The file may be on a server that is down, so that must not be asked.
        let wanted = StatxFlags::TYPE | StatxFlags::INO;
        if let Ok(file) =
            rustix::fs::statx(rustix::fs::CWD, descriptor.path(), AtFlags::STATX_DONT_SYNC, wanted)
            && FileType::from_raw_mode(file.stx_mode.into()) == FileType::RegularFile
        {
            inodes.insert(file.stx_ino);
        }
    }
    Ok(())
}

/// Processes and cgroups end at any time. A threaded cgroup refuses the question, as its parent lists its processes.
fn unless_gone(outcome: io::Result<()>) -> io::Result<()> {
    match outcome.as_ref().err().and_then(io::Error::raw_os_error) {
        Some(libc::ENOENT | libc::ESRCH | libc::ENODEV | libc::EOPNOTSUPP) => Ok(()),
        _ => outcome,
    }
}
