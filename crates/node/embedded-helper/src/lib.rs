//! Embeds the program `pod-helper` (containerd's shim and the CNI plugins) in Isopod's binary, and installs it on a
//! node.

#![forbid(unsafe_code)]

#[cfg(test)]
mod rustflags;
#[cfg(test)]
mod tests;

use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use nix::sys::statvfs::{FsFlags, statvfs};

/// The bytes of the `pod-helper` executable, which is containerd's shim and the CNI plugins in one program. Like
/// Isopod, it needs the C library of the host.
pub static PROGRAM: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/pod-helper"));
const MODE: u32 = 0o755;
/// How long to retry running a newly written file while that fails with "text file busy".
const BUSY_TIMEOUT: Duration = Duration::from_secs(2);

/// Installs `pod-helper` in the first of `directories` in which it can run, and returns the program's path.
///
/// An identical file is left alone. A different file is replaced atomically, and its running processes are not
/// disturbed.
pub fn install(directories: &[PathBuf]) -> io::Result<PathBuf> {
    let mut failures = Vec::new();
    for directory in directories {
        match install_in(directory) {
            Ok(program) => return Ok(program),
            Err(error) => failures.push(format!("{}: {error}", directory.display())),
        }
    }
    Err(io::Error::other(format!("failed to install {} in {}", pod_helper::NAME, failures.join(", and in "))))
}

fn install_in(directory: &Path) -> io::Result<PathBuf> {
    fs::DirBuilder::new().recursive(true).mode(0o711).create(directory)?;
    if statvfs(directory)?.flags().contains(FsFlags::ST_NOEXEC) {
        return Err(io::Error::other("the file system is mounted noexec"));
    }

    let program = std::path::absolute(directory.join(pod_helper::NAME))?;
    if !is_current(&program) {
        atomic_file::write(&program, PROGRAM, MODE)?;
    }
    check_runs(&program)?;
    Ok(program)
}

/// Whether the file at `program` already has the embedded program's bytes and mode.
fn is_current(program: &Path) -> bool {
    program.symlink_metadata().is_ok_and(|file| file.is_file() && file.mode() & 0o7777 == MODE)
        && fs::read(program).is_ok_and(|present| present == PROGRAM)
}

/// Checks that the installed program can run, by running it once. A security policy may forbid programs that no package
/// has installed.
fn check_runs(program: &Path) -> io::Result<()> {
    let deadline = Instant::now() + BUSY_TIMEOUT;
    loop {
        match Command::new(program).arg0("loopback").env("CNI_COMMAND", "VERSION").output() {
            Ok(output) if output.status.success() => return Ok(()),
            Ok(output) => return Err(io::Error::other(format!("a trial run ended with {}", output.status))),
            // A child that another thread forked during the write has the file open until it executes its program.
            Err(error) if error.kind() == ErrorKind::ExecutableFileBusy && Instant::now() < deadline => {
                std::thread::sleep(Duration::from_millis(10));
            }
            Err(error) => return Err(error),
        }
    }
}
