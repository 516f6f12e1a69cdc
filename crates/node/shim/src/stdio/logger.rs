//! A logging program. It reads output from its descriptors 3 and 4, and reports readiness on 5.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::rc::Rc;
use std::time::Duration;

use nix::errno::Errno;

use super::target::Program;
use crate::children::{self, Child};
use crate::error::{Code, Context, Result};
use crate::executor;

const READY_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a logger may read on before it gets SIGTERM.
const EXIT_TIMEOUT: Duration = Duration::from_secs(1);
const TERMINATION_TIMEOUT: Duration = Duration::from_secs(12);

/// Kills the program on drop.
pub struct Logger(Rc<Child>);

impl Logger {
    /// Returns once the program is ready, with the non-blocking pipes for standard output and error.
    pub async fn start(program: &Program, namespace: &str, id: &str) -> Result<(Self, [OwnedFd; 2])> {
        let mut command = Command::new(&program.path);
        command.args(&program.arguments).stderr(Stdio::null());
        command.env_clear().env("CONTAINER_ID", id).env("CONTAINER_NAMESPACE", namespace);
        let [stdout, stderr, ready] =
            attach_pipes(&mut command).context("failed to make the logger's pipes")?;
        let logger = Self(children::spawn(command, None)?);

        match executor::timeout(READY_TIMEOUT, executor::read(ready, 1)).await {
            Some(Ok(sign)) if !(program.must_confirm && sign.is_empty()) => Ok((logger, [stdout, stderr])),
            _ => Err(Code::Unknown.error(format!("the logger {} did not become ready", program.path))),
        }
    }

    pub async fn stop(self) {
        executor::timeout(EXIT_TIMEOUT, self.0.wait()).await;
        if self.0.signal(libc::SIGTERM).is_ok() {
            executor::timeout(TERMINATION_TIMEOUT, self.0.wait()).await;
        }
    }
}

impl Drop for Logger {
    fn drop(&mut self) {
        let _ = self.0.signal(libc::SIGKILL);
    }
}

/// Returns the shim's ends.
fn attach_pipes(command: &mut Command) -> io::Result<[OwnedFd; 3]> {
    // Takes the numbers up to 5 if they are free, so that no pipe is overwritten before it is moved.
    let placeholders = (io::pipe()?, io::pipe()?);
    let stdout = io::pipe()?;
    let stderr = io::pipe()?;
    let ready = io::pipe()?;
    let theirs: [OwnedFd; 3] = [stdout.0.into(), stderr.0.into(), ready.1.into()];
    let ours: [OwnedFd; 3] = [stdout.1.into(), stderr.1.into(), ready.0.into()];
    ours.iter().try_for_each(executor::set_nonblocking)?;

    let renumber = move || {
        let _held = &placeholders;
        for (pipe, number) in theirs.iter().zip(3..) {
            // SAFETY: the child executes the logger next, and never uses the descriptor that this replaces.
            Errno::result(unsafe { libc::dup2(pipe.as_raw_fd(), number) })?;
        }
        Ok(())
    };
    // SAFETY: the closure only makes system calls.
    unsafe { command.pre_exec(renumber) };
    Ok(ours)
}
