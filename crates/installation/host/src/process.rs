//! Finds programs, checks and terminates processes by PID, and receives the signals that end this one.

use std::os::unix::process::CommandExt;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

/// Whether the process exists and is no zombie.
pub fn alive(pid: i32) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    match stat.rsplit_once(')') {
        Some((_, rest)) => !rest.trim_start().starts_with('Z'),
        None => false,
    }
}

/// The parent of a process, its parent, and so on.
pub fn ancestors(pid: i32) -> impl Iterator<Item = i32> {
    let parent = |pid: &i32| {
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
        stat.rsplit_once(')')?.1.split_whitespace().nth(1)?.parse().ok().filter(|parent| *parent > 0)
    };
    std::iter::successors(Some(pid), parent).skip(1)
}

/// Terminates a process gracefully, and kills it after a timeout. `is_it` guards against PID reuse.
pub async fn end(pid: i32, within: Duration, is_it: impl Fn() -> bool) -> Result<()> {
    let target = Pid::from_raw(pid);
    kill(target, Signal::SIGTERM).with_context(|| format!("stop process {pid}"))?;
    if gone(pid, within).await {
        return Ok(());
    }
    if is_it() {
        let _ = kill(target, Signal::SIGKILL);
    }
    if gone(pid, Duration::from_secs(5)).await {
        return Ok(());
    }
    bail!("process {pid} did not exit")
}

/// Makes `command` start in a session of its own, which the signals of the caller's terminal do not reach.
pub fn detach(command: &mut Command) {
    // SAFETY: setsid is async-signal-safe and touches nothing of the parent's.
    unsafe {
        command.pre_exec(|| nix::unistd::setsid().map(drop).map_err(std::io::Error::from));
    }
}

async fn gone(pid: i32, within: Duration) -> bool {
    let deadline = Instant::now() + within;
    while alive(pid) {
        if Instant::now() > deadline {
            return false;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    true
}

/// Cancelled by SIGTERM and SIGINT.
pub fn shutdown_on_signal() -> Result<CancellationToken> {
    let (mut terminate, mut interrupt) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
    let shutdown = CancellationToken::new();
    let signalled = shutdown.clone();
    // Lives as long as the process does.
    erased::spawn(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
        signalled.cancel();
    });
    Ok(shutdown)
}

/// Looks a program up on PATH, to which `main` added the usual system directories.
pub use search_path::find as find_program;
