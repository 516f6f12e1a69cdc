//! Runs other programs, and turns their failures into errors.

use std::io::Write;
use std::process::{Command, Output, Stdio};

use anyhow::{Context, Result, ensure};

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
