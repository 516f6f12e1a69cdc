//! ID-mapped mounts, which show an image's files with the owners of a user namespace.

use std::ffi::CString;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::path::Path;

use nix::errno::Errno;
use nix::sched::{CloneFlags, unshare};
use nix::sys::signal::{Signal, kill, raise};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};

use crate::children;

const MOVE_MOUNT_F_EMPTY_PATH: libc::c_uint = 4;

/// Binds `source` to `target` with the maps for users and groups, and with further `MOUNT_ATTR_` attributes.
pub fn bind(source: &Path, target: &Path, maps: &(String, String), attributes: u64) -> io::Result<()> {
    let namespace = user_namespace(maps)?;
    let source = CString::new(source.as_os_str().as_encoded_bytes())?;
    let target = CString::new(target.as_os_str().as_encoded_bytes())?;

    let flags = libc::OPEN_TREE_CLONE | libc::OPEN_TREE_CLOEXEC | libc::AT_RECURSIVE as libc::c_uint;
    // SAFETY: the path is a C string.
    let tree =
        Errno::result(unsafe { libc::syscall(libc::SYS_open_tree, libc::AT_FDCWD, source.as_ptr(), flags) })?;
    // SAFETY: the call has returned a new descriptor.
    let tree = unsafe { OwnedFd::from_raw_fd(tree as RawFd) };

    let change = libc::mount_attr {
        attr_set: libc::MOUNT_ATTR_IDMAP | attributes,
        attr_clr: 0,
        propagation: libc::MS_PRIVATE as _,
        userns_fd: namespace.as_raw_fd() as u64,
    };
    let flags = libc::AT_EMPTY_PATH | libc::AT_RECURSIVE;
    // SAFETY: the path is a C string, and the structure is passed with its size.
    Errno::result(unsafe {
        libc::syscall(
            libc::SYS_mount_setattr,
            tree.as_raw_fd(),
            c"".as_ptr(),
            flags,
            &change,
            size_of_val(&change),
        )
    })?;

    // SAFETY: both paths are C strings.
    Errno::result(unsafe {
        libc::syscall(
            libc::SYS_move_mount,
            tree.as_raw_fd(),
            c"".as_ptr(),
            libc::AT_FDCWD,
            target.as_ptr(),
            MOVE_MOUNT_F_EMPTY_PATH,
        )
    })?;
    Ok(())
}

/// A namespace needs a process only until it is open.
fn user_namespace((users, groups): &(String, String)) -> io::Result<File> {
    let pid = children::fork_with(|| {
        unshare(CloneFlags::CLONE_NEWUSER).and_then(|()| raise(Signal::SIGSTOP)).is_ok()
    })?;
    if !matches!(waitpid(pid, Some(WaitPidFlag::WUNTRACED))?, WaitStatus::Stopped(..)) {
        return Err(io::Error::other("the kernel refused a user namespace"));
    }

    let write =
        |file, map: &str| fs::write(format!("/proc/{pid}/{file}"), map.replace(':', " ").replace(',', "\n"));
    let namespace = write("uid_map", users)
        .and_then(|()| write("gid_map", groups))
        .and_then(|()| File::open(format!("/proc/{pid}/ns/user")));

    kill(pid, Signal::SIGKILL)?;
    waitpid(pid, None)?;
    namespace
}
