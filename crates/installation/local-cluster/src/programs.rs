//! Runs other programs, turns their failures into errors, and finds their processes.

use std::io::Write;
use std::os::unix::fs::MetadataExt;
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
