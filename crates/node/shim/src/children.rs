//! Starts, signals and reaps child processes. As a subreaper, the shim inherits those that a runtime leaves.

use std::cell::{Cell, RefCell};
use std::fs::{self, File};
use std::io::{self, Read, Seek, Write};
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::process::CommandExt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::Command;
use std::rc::{Rc, Weak};

use nix::errno::Errno;
use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::sys::prctl;
use nix::sys::resource::{Resource, getrlimit, rlim_t, setrlimit};
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::sys::wait::{Id, WaitPidFlag, waitid};
use nix::unistd::{ForkResult, Pid, fork};

use crate::error::{Code, Context, Result};
use crate::executor;
use crate::messages::Timestamp;

const MAX_CAPTURED: u64 = 4 << 20;

type ExitLog = RefCell<Vec<(i32, Exit)>>;

thread_local! {
    static WATCHED: RefCell<Vec<Rc<Child>>> = RefCell::default();
    static ADOPTIONS: RefCell<Vec<Weak<ExitLog>>> = RefCell::default();
    /// The limits on open files that the shim was started with, and that containers inherit.
    static FILE_LIMITS: Cell<Option<(rlim_t, rlim_t)>> = const { Cell::new(None) };
}

#[derive(Clone, Copy)]
pub struct Exit {
    /// The exit code, or 128 plus the number of the fatal signal.
    pub status: u32,
    pub at: Timestamp,
}

impl Exit {
    /// For a process that never ran, which must not look successful.
    pub fn unknown() -> Self {
        Self { status: 255, at: Timestamp::now() }
    }
}

pub struct Child {
    pub pid: i32,
    exit: Cell<Option<Exit>>,
}

impl Child {
    /// Watches a child that was started since the caller's last `await`, and so cannot have been reaped.
    pub fn watch(pid: i32) -> Rc<Self> {
        let child = Rc::new(Self { pid, exit: Cell::new(None) });
        WATCHED.with_borrow_mut(|watched| watched.push(child.clone()));
        child
    }

    pub fn has_exited(&self) -> bool {
        self.exit.get().is_some()
    }

    pub async fn wait(&self) -> Exit {
        executor::until_some(|| self.exit.get()).await
    }

    /// Never reaches a stranger: the ID is not reused before the child is reaped.
    pub fn signal(&self, signal: i32) -> Result<()> {
        if self.has_exited() {
            return Err(already_finished());
        }
        // SAFETY: the call takes only numbers. nix's wrapper lacks the real-time signals.
        let result = unsafe { libc::kill(self.pid, signal) };
        Errno::result(result).map(drop).context(format_args!("failed to send the signal {signal}"))
    }
}

pub fn already_finished() -> crate::error::Error {
    Code::NotFound.error("process already finished")
}

/// Records exits while a runtime starts a process, which may end before the shim learns its ID.
pub struct Adoption(Rc<ExitLog>);

impl Adoption {
    pub fn begin() -> Self {
        let exits = Rc::default();
        ADOPTIONS.with_borrow_mut(|adoptions| {
            adoptions.retain(|adoption| adoption.strong_count() > 0);
            adoptions.push(Rc::downgrade(&exits));
        });
        Self(exits)
    }

    pub fn finish(self, pid: i32) -> Result<Rc<Child>> {
        // Asked first, because a recorded exit may be that of an earlier process with the same ID.
        let peek = WaitPidFlag::WEXITED | WaitPidFlag::WNOHANG | WaitPidFlag::WNOWAIT;
        if waitid(Id::Pid(Pid::from_raw(pid)), peek) != Err(Errno::ECHILD) {
            return Ok(Child::watch(pid));
        }

        match self.0.borrow().iter().rfind(|(exited, _)| *exited == pid) {
            Some((_, exit)) => Ok(Rc::new(Child { pid, exit: Cell::new(Some(*exit)) })),
            None => {
                Err(Code::Unknown.error(format!("the runtime did not leave the process {pid} to the shim")))
            }
        }
    }
}

pub fn start_reaping() -> Result<()> {
    let signals = SigSet::from(Signal::SIGCHLD);
    let notices = prctl::set_child_subreaper(true)
        .and_then(|()| signals.thread_block())
        .and_then(|()| SignalFd::with_flags(&signals, SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK))
        .context("failed to watch child processes")?;

    executor::spawn(async move {
        loop {
            executor::readable(&notices).await;
            let _ = notices.read_signal();
            while let Some((pid, exit)) = reap() {
                record(pid, exit);
            }
        }
    });
    Ok(())
}

fn reap() -> Option<(i32, Exit)> {
    let mut raw = 0;
    // SAFETY: the pointer is to a local. nix's wrapper would lose a child that a real-time signal ended.
    let pid = unsafe { libc::waitpid(-1, &mut raw, libc::WNOHANG) };
    let status = if libc::WIFEXITED(raw) { libc::WEXITSTATUS(raw) } else { 128 + libc::WTERMSIG(raw) };
    (pid > 0).then(|| (pid, Exit { status: status as u32, at: Timestamp::now() }))
}

fn record(pid: i32, exit: Exit) {
    match WATCHED.with_borrow_mut(|watched| watched.extract_if(.., |child| child.pid == pid).next()) {
        Some(child) => child.exit.set(Some(exit)),
        None => ADOPTIONS.with_borrow(|adoptions| {
            for exits in adoptions.iter().filter_map(Weak::upgrade) {
                exits.borrow_mut().push((pid, exit));
            }
        }),
    }
}

/// Raises the limit on open files for the shim alone. Each running process takes up to seven.
pub fn raise_file_limit() -> nix::Result<()> {
    let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, hard, hard)?;
    FILE_LIMITS.set(Some((soft, hard)));
    Ok(())
}

/// Starts a program, which gets `death_signal` if the shim dies. Closes the descriptors that `command` holds.
pub fn spawn(mut command: Command, death_signal: Option<Signal>) -> Result<Rc<Child>> {
    let file_limits = FILE_LIMITS.get();
    let prepare = move || {
        SigSet::empty().thread_set_mask()?;
        prctl::set_pdeathsig(death_signal)?;
        if let Some((soft, hard)) = file_limits {
            setrlimit(Resource::RLIMIT_NOFILE, soft, hard)?;
        }
        Ok(())
    };
    // SAFETY: the closure only makes system calls.
    unsafe { command.pre_exec(prepare) };

    let child = command.spawn().context(format_args!("failed to run {}", command.get_program().display()))?;
    Ok(Child::watch(child.id() as i32))
}

/// A file in memory for a child's output. Unlike a pipe, it needs no reader while the child runs.
pub struct Capture(File);

impl Capture {
    pub fn new() -> Result<Self> {
        let file =
            memfd_create("output", MFdFlags::MFD_CLOEXEC).context("failed to make a file for output")?;
        Ok(Self(file.into()))
    }

    pub fn writer(&self) -> Result<File> {
        self.0.try_clone().context("failed to share a file for output")
    }

    pub fn text(mut self) -> Result<String> {
        let mut bytes = Vec::new();
        let read = self.0.rewind().and_then(|()| self.0.take(MAX_CAPTURED).read_to_end(&mut bytes));
        read.context("failed to read a child's output")?;
        Ok(String::from_utf8_lossy(&bytes).trim().to_owned())
    }
}

/// Runs `work` in a copy of this process, which dies with it and exits with 0 if `work` returns true.
pub fn fork_with(work: impl FnOnce() -> bool) -> nix::Result<Pid> {
    // SAFETY: the shim has a single thread, so the copy holds no lock of another.
    if let ForkResult::Parent { child } = unsafe { fork() }? {
        return Ok(child);
    }

    let succeeded = prctl::set_pdeathsig(Signal::SIGKILL).is_ok()
        && catch_unwind(AssertUnwindSafe(work)).unwrap_or(false);
    // SAFETY: ends the copy without running the destructors of the original's state.
    unsafe { libc::_exit(i32::from(!succeeded)) }
}

/// Runs blocking work in a child process. The work cannot use descriptors that are open now.
pub async fn offload(work: impl FnOnce() -> Result<()>) -> Result<()> {
    let mut failure = Capture::new()?;
    let pid = fork_with(|| {
        let closed = close_all_but(failure.0.as_raw_fd()).context("failed to close inherited files");
        closed.and_then(|()| work()).map_err(|error| write!(failure.0, "{error}")).is_ok()
    });

    match Child::watch(pid.context("failed to fork")?.as_raw()).wait().await.status {
        0 => Ok(()),
        1 => Err(Code::Unknown.error(failure.text()?)),
        status => Err(Code::Unknown.error(format!("a child of the shim ended with the status {status}"))),
    }
}

/// An inherited pipe would keep its reader from seeing the end.
fn close_all_but(kept: RawFd) -> io::Result<()> {
    for fd in open_descriptors()?.into_iter().filter(|fd| *fd != kept) {
        let _ = nix::unistd::close(fd);
    }
    Ok(())
}

/// Keeps the descriptors that the shim has inherited from reaching the OCI runtime. Some runtimes hold them open while
/// they enter a container's working directory, which an image can point at `/proc/self/fd`.
pub fn close_inherited_on_exec() -> io::Result<()> {
    for fd in open_descriptors()? {
        // SAFETY: the call takes only numbers. It fails only for a descriptor that is closed already.
        unsafe { libc::fcntl(fd, libc::F_SETFD, libc::FD_CLOEXEC) };
    }
    Ok(())
}

/// This process's descriptors other than the standard streams, including the one that was used to list them.
fn open_descriptors() -> io::Result<Vec<RawFd>> {
    let entries = fs::read_dir("/proc/self/fd")?.flatten();
    let numbers = entries.filter_map(|entry| entry.file_name().to_str()?.parse::<RawFd>().ok());
    Ok(numbers.filter(|fd| *fd > libc::STDERR_FILENO).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// CVE-2024-21626.
    #[test]
    fn an_inherited_descriptor_does_not_reach_children() {
        let directory = tempfile::tempdir().unwrap();
        let inherited = nix::unistd::dup(File::open(directory.path()).unwrap()).unwrap();
        let path = format!("/proc/self/fd/{}", inherited.as_raw_fd());
        let reaches_child = || Command::new("test").args(["-d", &path]).status().unwrap().success();
        assert!(reaches_child());

        close_inherited_on_exec().unwrap();
        assert!(!reaches_child());
    }

    #[test]
    fn an_exit_before_the_id_is_known_is_kept() {
        let pid = i32::MAX;
        let adoption = Adoption::begin();
        record(pid, Exit { status: 7, at: Timestamp::now() });
        let later_adoption = Adoption::begin();

        let child = adoption.finish(pid).unwrap();
        assert_eq!(executor::block_on(child.wait()).status, 7);
        assert_eq!(child.signal(0), Err(already_finished()));
        assert!(later_adoption.finish(pid).is_err());
    }
}
