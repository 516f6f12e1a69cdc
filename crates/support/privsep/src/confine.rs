//! Drops the privileges of a child that has just started.

use std::ffi::CString;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, RawFd};
use std::os::unix::net::UnixListener;
use std::path::Path;

use nix::errno::Errno;
use nix::sys::prctl;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::unistd::{Gid, Uid, chdir, chroot, dup2_stdin, setgroups, setresgid, setresuid, setuid};

use crate::directory::Directory;
use crate::error::{Error, doing};
use crate::{scratch, seccomp};

const LIMITS: [(Resource, u64); 3] = [
    (Resource::RLIMIT_NOFILE, 1 << 17),
    // Threads count, those of the user's other processes too.
    (Resource::RLIMIT_NPROC, 4096),
    // Its memory has private keys.
    (Resource::RLIMIT_CORE, 0),
];

/// Continues as `user` without capabilities, in the root of `directory` and under a seccomp filter.
/// Returns the socket at which parents connect. With `scratch_dir`, the process has a [`crate::scratch_file`] there.
///
/// # Safety
/// No other thread may run, and no file may have been opened that is still in use.
pub unsafe fn confine(
    directory: &Directory,
    name: &str,
    user: u32,
    scratch_dir: Option<&Path>,
) -> Result<UnixListener, Error> {
    // SAFETY: by the caller's promise.
    unsafe { close_inherited() }.map_err(doing("close inherited files"))?;
    let control = take_control_socket().map_err(doing("take the parent's socket"))?;
    if let Some(directory) = scratch_dir {
        scratch::prepare(directory);
    }
    // The kubelet exempts its process, and so this one, from being killed for memory.
    let _ = fs::write("/proc/self/oom_score_adj", "0");
    for library in [c"libnss_files.so.2", c"libnss_dns.so.2"] {
        // SAFETY: glibc before 2.34 loads these itself at the first lookup of a name, when it would not find them.
        unsafe { libc::dlopen(library.as_ptr(), libc::RTLD_LAZY) };
    }
    for (resource, limit) in LIMITS {
        let lower = |(_, hard): (u64, u64)| setrlimit(resource, limit.min(hard), limit.min(hard));
        getrlimit(resource).and_then(lower).map_err(doing("set limits"))?;
    }
    let name = CString::new(name).map_err(doing("name the process"))?;
    prctl::set_name(&name).map_err(doing("name the process"))?;
    chroot(&directory.root()).and_then(|()| chdir("/")).map_err(doing("change the root directory"))?;
    become_user(user).map_err(doing(format!("become user {user}")))?;
    seccomp::restrict().map_err(doing("install the seccomp filter"))?;
    Ok(control)
}

/// # Safety
/// Nothing may use a descriptor but the standard ones.
unsafe fn close_inherited() -> io::Result<()> {
    let entries = fs::read_dir("/proc/self/fd")?.flatten();
    let open: Vec<RawFd> = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect();
    for number in open.into_iter().filter(|number| *number > libc::STDERR_FILENO) {
        // SAFETY: the caller promises that nothing uses these descriptors. The descriptor of `read_dir` is already
        // closed, and closing it again does no harm.
        unsafe { libc::close(number) };
    }
    Ok(())
}

fn take_control_socket() -> io::Result<UnixListener> {
    let control = UnixListener::from(io::stdin().as_fd().try_clone_to_owned()?);
    control.set_nonblocking(true)?;
    dup2_stdin(File::open("/dev/null")?)?;
    Ok(control)
}

fn become_user(user: u32) -> nix::Result<()> {
    const NONE: libc::c_ulong = 0;
    for capability in NONE.. {
        // SAFETY: takes integers only.
        match Errno::result(unsafe { libc::prctl(libc::PR_CAPBSET_DROP, capability, NONE, NONE, NONE) }) {
            Err(Errno::EINVAL) => break,
            outcome => outcome.map(drop)?,
        }
    }
    let (user, group) = (Uid::from_raw(user), Gid::from_raw(user));
    setgroups(&[])?;
    setresgid(group, group, group)?;
    setresuid(user, user, user)?;
    // Capabilities survive the change of user under some securebits.
    if setuid(Uid::from_raw(0)).is_ok() {
        return Err(Errno::EPERM);
    }
    prctl::set_dumpable(false)?;
    prctl::set_no_new_privs()
}
