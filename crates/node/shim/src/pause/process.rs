//! Creates the pause process, which confines itself and executes the program.
//!
//! The C library does not know of the new process. So the code that runs in it neither allocates nor locks, and
//! changes its credentials with plain system calls.

use std::convert::Infallible;
use std::ffi::CStr;
use std::io::{self, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;
use std::ptr::null;

use libc::{c_long, sock_filter};
use nix::errno::Errno;
use nix::fcntl::{OFlag, open};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::prctl;
use nix::sys::resource::setrlimit;
use nix::sys::signal::{SigSet, Signal, kill};
use nix::sys::stat::{Mode, umask};
use nix::sys::wait::waitpid;
use nix::unistd::{Pid, chdir, pivot_root, read, sethostname, setsid, write};

use super::filter;
use super::plan::Plan;
use super::spec::User;

/// A process that has not executed the program yet. It ends when this value is dropped or the shim dies.
pub struct Child {
    pid: Pid,
    /// The process waits for a byte here. It answers with a failure, or closes its end by executing the program.
    channel: UnixStream,
    has_executed: bool,
}

impl Child {
    pub fn spawn(plan: &Plan) -> io::Result<Child> {
        let (channel, childs_end) = UnixStream::pair()?;
        let filter = filter::instructions();

        let flags = (libc::CLONE_NEWPID | libc::SIGCHLD) as usize;
        // SAFETY: with these flags the call is a fork. The child only makes system calls, and never returns.
        let pid = unsafe { system_call(libc::SYS_clone, [flags, 0, 0]) }?;
        if pid == 0 {
            let Err((step, errno)) = become_pause(plan, &childs_end, &filter);
            let _ = write(&childs_end, &[errno as u8]);
            let _ = write(&childs_end, step.to_bytes());
            // SAFETY: this ends the process without running the shim's exit handlers.
            unsafe { libc::_exit(1) }
        }
        Ok(Child { pid: Pid::from_raw(pid as i32), channel, has_executed: false })
    }

    pub fn pid(&self) -> i32 {
        self.pid.as_raw()
    }

    /// Lets the process go on. Returns its PID when it has executed the program.
    pub fn execute(mut self) -> io::Result<i32> {
        let mut answer = Vec::new();
        let sent = self.channel.write_all(&[1]);
        let received = self.channel.read_to_end(&mut answer);

        if let [errno, step @ ..] = &answer[..] {
            let cause = io::Error::from_raw_os_error((*errno).into());
            return Err(io::Error::other(format!(
                "failed to set up {}: {cause}",
                String::from_utf8_lossy(step)
            )));
        }
        sent.and(received)?;
        self.has_executed = true;
        Ok(self.pid())
    }
}

impl Drop for Child {
    fn drop(&mut self) {
        if !self.has_executed {
            let _ = kill(self.pid, Signal::SIGKILL);
            let _ = waitpid(self.pid, None);
        }
    }
}

/// What could not be set up, and why.
type Failure<'a> = (&'a CStr, Errno);

fn step<T>(what: &CStr, outcome: nix::Result<T>) -> Result<T, Failure<'_>> {
    outcome.map_err(|errno| (what, errno))
}

fn become_pause<'a>(
    plan: &'a Plan,
    channel: &UnixStream,
    filter: &[sock_filter],
) -> Result<Infallible, Failure<'a>> {
    // Until the program is executed, /proc leads from this process to the shim's binary and memory.
    step(c"the protection from tracing", prctl::set_dumpable(false))?;
    if let Some(network) = &plan.namespaces.network {
        step(c"the network namespace", setns(network, CloneFlags::CLONE_NEWNET))?;
    }
    step(c"the descriptors", close_all_except(channel))?;
    if read(channel, &mut [0]) != Ok(1) {
        return Err((c"the cgroup", Errno::EPIPE));
    }

    step(c"the session", setsid())?;
    step(c"the namespaces", unshare(plan.namespaces.new - CloneFlags::CLONE_NEWPID))?;
    if !plan.hostname.is_empty() {
        step(c"the hostname", sethostname(&plan.hostname))?;
    }
    // The files of /proc/sys act on the writer's namespaces, wherever they are mounted.
    for (path, value) in &plan.parameters {
        let file = open(path.as_c_str(), OFlag::O_WRONLY | OFlag::O_CLOEXEC, Mode::empty());
        step(path, file.and_then(|file| write(file, value.as_bytes())))?;
    }
    step(c"the root directory", enter_root(&plan.root))?;

    for (resource, soft, hard) in &plan.rlimits {
        step(c"the resource limits", setrlimit(*resource, *soft, *hard))?;
    }
    umask(Mode::S_IWGRP | Mode::S_IWOTH);
    step(c"the signals", reset_signals())?;
    step(c"the credentials", drop_privileges(&plan.user))?;
    step(c"the seccomp filter", install_filter(filter))?;

    let arguments = [c"/pause".as_ptr(), null()];
    // SAFETY: both lists end with a null pointer, and the string is static.
    unsafe { libc::execve(arguments[0], arguments.as_ptr(), [null()].as_ptr()) };
    Err((c"the program", Errno::last()))
}

/// Passes every argument at the width of a register, and zero for the remaining ones.
///
/// # Safety
/// The arguments must be valid for the call.
unsafe fn system_call(number: c_long, [first, second, third]: [usize; 3]) -> nix::Result<c_long> {
    // SAFETY: the caller guarantees it.
    Errno::result(unsafe { libc::syscall(number, first, second, third, 0_usize, 0_usize) })
}

fn close_all_except(channel: &UnixStream) -> nix::Result<()> {
    let kept = channel.as_raw_fd() as usize;
    // SAFETY: the values that own the other descriptors are never used or dropped in this process.
    unsafe {
        if kept > 0 {
            system_call(libc::SYS_close_range, [0, kept - 1, 0])?;
        }
        system_call(libc::SYS_close_range, [kept + 1, u32::MAX as usize, 0]).map(drop)
    }
}

/// Leaves `root`, read-only, as the only mount of the namespace.
fn enter_root(root: &CStr) -> nix::Result<()> {
    const NONE: Option<&CStr> = None;
    mount(NONE, c"/", NONE, MsFlags::MS_REC | MsFlags::MS_PRIVATE, NONE)?;
    mount(Some(root), root, NONE, MsFlags::MS_BIND, NONE)?;

    // The old root ends up on top of the new one, from where it is detached.
    chdir(root)?;
    pivot_root(c".", c".")?;
    umount2(c".", MntFlags::MNT_DETACH)?;
    chdir(c"/")?;

    let restrictions = MsFlags::MS_RDONLY | MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
    mount(NONE, c"/", NONE, MsFlags::MS_REMOUNT | MsFlags::MS_BIND | restrictions, NONE)
}

/// Ignored and blocked signals would stay so in the program.
fn reset_signals() -> nix::Result<()> {
    for signal in Signal::iterator() {
        // SAFETY: the default action runs no code. The call fails only for signals that cannot be changed.
        unsafe { libc::signal(signal as i32, libc::SIG_DFL) };
    }
    SigSet::empty().thread_set_mask()
}

fn drop_privileges(user: &User) -> nix::Result<()> {
    const CAPABILITY_VERSION_3: u32 = 0x2008_0522;

    for capability in 0.. {
        // SAFETY: the call has no pointers.
        match unsafe { system_call(libc::SYS_prctl, [libc::PR_CAPBSET_DROP as usize, capability, 0]) } {
            // The kernel has no further capabilities.
            Err(Errno::EINVAL) => break,
            outcome => outcome?,
        };
    }

    // A change of user can make the process traceable again. Its capabilities protect it until that is undone.
    prctl::set_keepcaps(true)?;
    let groups = &user.additional_gids;
    // SAFETY: the pointer and the length describe `groups`.
    unsafe {
        system_call(libc::SYS_setgroups, [groups.len(), groups.as_ptr() as usize, 0])?;
        system_call(libc::SYS_setresgid, [user.gid as usize; 3])?;
        system_call(libc::SYS_setresuid, [user.uid as usize; 3])?;
    }
    prctl::set_dumpable(false)?;

    let mut header = [CAPABILITY_VERSION_3, 0];
    let empty_sets = [0_u32; 6];
    // SAFETY: version 3 takes a header of two words and three sets of two words each.
    unsafe { system_call(libc::SYS_capset, [header.as_mut_ptr() as usize, empty_sets.as_ptr() as usize, 0]) }
        .map(drop)
}

pub(super) fn install_filter(filter: &[sock_filter]) -> nix::Result<()> {
    prctl::set_no_new_privs()?;
    let program = libc::sock_fprog { len: filter.len() as u16, filter: filter.as_ptr().cast_mut() };
    let arguments = [libc::SECCOMP_SET_MODE_FILTER as usize, 0, &raw const program as usize];
    // SAFETY: `program` describes `filter`, which the kernel only reads.
    unsafe { system_call(libc::SYS_seccomp, arguments) }.map(drop)
}
