//! Runs other programs.

use std::ffi::OsStr;
use std::process::Stdio;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use tokio::process::Command;

/// A program that ends with this process, so that it cannot interfere with the command that resumes or reverts.
pub fn command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    command.stdin(Stdio::null()).kill_on_drop(true);
    // SAFETY: prctl is async-signal-safe and touches nothing of the parent's.
    unsafe {
        command.pre_exec(|| Ok(nix::sys::prctl::set_pdeathsig(Signal::SIGKILL)?));
    }
    command
}

/// What the program prints. If it fails, the error has its message.
pub async fn output(command: &mut Command) -> Result<String> {
    tracing::debug!(command = ?command.as_std(), "running");
    let name = command.as_std().get_program().to_string_lossy().into_owned();
    let output = command.output().await.with_context(|| format!("run {name}"))?;
    ensure!(output.status.success(), "{name} failed: {}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

pub async fn systemctl(arguments: &[&str]) -> Result<()> {
    output(command("systemctl").args(arguments)).await.with_context(|| arguments.join(" ")).map(drop)
}
