//! Runs other programs, turns their failures into errors, and finds their processes.

use std::io::{Read, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

/// How long a background process may take to get ready.
const READY_WITHIN: Duration = Duration::from_secs(60);

/// Runs a command and returns its standard output.
pub fn run(command: &mut Command) -> Result<String> {
    let output = command.stdin(Stdio::null()).output();
    let output = output.with_context(|| format!("run {}", command.get_program().display()))?;
    standard_output(command, &output)
}

/// Runs a command with `input`, which must be so short that the command's output fits into a pipe.
pub fn feed(command: &mut Command, input: &str) -> Result<()> {
    let child = command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped()).spawn();
    let mut child = child.with_context(|| format!("run {}", command.get_program().display()))?;
    let written = child.stdin.take().context("open the program's input")?.write_all(input.as_bytes());

    // If the program ends early, its complaint says more than the failed write.
    standard_output(command, &child.wait_with_output()?)?;
    written.with_context(|| format!("write to {}", command.get_program().display()))
}

/// Waits until `child` writes to `pipe`, by which it says that it is ready. False if it has ended instead.
pub fn await_readiness(child: &mut Child, pipe: impl Read + AsFd) -> Result<bool> {
    await_readiness_within(child, pipe, READY_WITHIN)
}

fn await_readiness_within(child: &mut Child, mut pipe: impl Read + AsFd, limit: Duration) -> Result<bool> {
    let wait = || {
        poll(
            &mut [PollFd::new(pipe.as_fd(), PollFlags::POLLIN)],
            PollTimeout::try_from(limit).unwrap_or(PollTimeout::MAX),
        )
    };
    let answer = std::iter::repeat_with(wait).find(|answer| *answer != Err(Errno::EINTR));
    if answer.transpose()? == Some(0) {
        child.kill()?;
        child.wait()?;
        bail!("it was not ready after {} s", limit.as_secs());
    }

    // The whole line is taken, so that its writer does not find the pipe closed.
    Ok(pipe.read(&mut [0; 64])? > 0)
}

/// The process of this user whose command line ends with these `arguments`, each of which a zero byte follows.
pub fn find_process(arguments: &str) -> Option<i32> {
    let is_meant = |pid: &i32| {
        let owner = std::fs::metadata(format!("/proc/{pid}")).map(|process| process.uid());
        owner.is_ok_and(|owner| owner == nix::unistd::geteuid().as_raw())
            && std::fs::read(format!("/proc/{pid}/cmdline"))
                .is_ok_and(|line| line.ends_with(arguments.as_bytes()))
    };
    process_ids().find(is_meant)
}

pub fn process_ids() -> impl Iterator<Item = i32> {
    let entries = std::fs::read_dir("/proc").into_iter().flatten();
    entries.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok())
}

fn standard_output(command: &Command, output: &Output) -> Result<String> {
    let complaint = String::from_utf8_lossy(&output.stderr);
    let complaint = complaint.trim().replace("isopod: ", "");
    ensure!(
        output.status.success(),
        "{}",
        if complaint.is_empty() {
            format!("{}: {}", command.get_program().display(), output.status)
        } else {
            complaint
        }
    );
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_is_ready_or_has_ended_or_is_given_up() {
        let outcome = |script: &str, limit| {
            let mut child = Command::new("sh").args(["-c", script]).stdout(Stdio::piped()).spawn().unwrap();
            let pipe = child.stdout.take().unwrap();
            let outcome = await_readiness_within(&mut child, pipe, limit).ok();
            child.wait().unwrap();
            outcome
        };

        assert_eq!(outcome("echo ready", READY_WITHIN), Some(true));
        assert_eq!(outcome("exit 1", READY_WITHIN), Some(false));
        assert_eq!(outcome("exec sleep 600", Duration::from_millis(10)), None);
    }
}
