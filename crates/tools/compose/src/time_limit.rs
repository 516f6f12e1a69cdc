//! Bounds the wait for Compose and the engines. A few nested YAML aliases keep Compose's parser busy until the machine's memory is full.

use std::io::Write;
use std::process::{Child, Output};
use std::sync::mpsc;
use std::time::Duration;

use anyhow::{Context, Result};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::child_input::allow_unread;

/// A file with 100 services takes about a second. The rest is for slow machines, and for includes from the network.
pub const PARSER_TIMEOUT: Duration = Duration::from_secs(30);

/// Writes `input` to Compose, if its standard input is a pipe, and waits for its end. It is killed after `limit`.
pub fn finish(compose: Child, input: String, limit: Duration) -> Result<Output> {
    output_within(compose, input, limit).context("run Compose")?.with_context(|| {
        format!(
            "Compose has not read the project within {} seconds. Look for YAML aliases that nest deeply, and for an \
             include that does not answer",
            limit.as_secs()
        )
    })
}

/// As [`finish`], for any program. `None` if it was killed after `limit`.
pub fn output_within(mut child: Child, input: String, limit: Duration) -> Result<Option<Output>> {
    let pid = i32::try_from(child.id())?;
    let (sender, receiver) = mpsc::channel();
    std::thread::spawn(move || {
        let written = child.stdin.take().map_or(Ok(()), |mut stdin| stdin.write_all(input.as_bytes()));
        let output = child.wait_with_output();
        sender.send(allow_unread(written).and(output)).ok();
    });

    let Ok(output) = receiver.recv_timeout(limit) else {
        kill_with_descendants(pid);
        return Ok(None);
    };
    Ok(Some(output?))
}

/// `docker compose` parses in a child process. A process group of its own would keep Ctrl-C from both.
fn kill_with_descendants(pid: i32) {
    let processes = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    let children: Vec<i32> = processes
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
        .filter(|other| parent_of(*other) == Some(pid))
        .collect();

    // It may just have ended by itself.
    kill(Pid::from_raw(pid), Signal::SIGKILL).ok();
    children.into_iter().for_each(kill_with_descendants);
}

fn parent_of(pid: i32) -> Option<i32> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    status.lines().find_map(|line| line.strip_prefix("PPid:"))?.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Read};
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn a_parser_that_does_not_end_is_killed_with_its_children() {
        let mut command = Command::new("sh");
        command.args(["-c", "(sleep 60; echo survived) & echo started; wait"]);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let mut output = BufReader::new(child.stdout.take().unwrap());
        let mut said = String::new();
        output.read_line(&mut said).unwrap();

        let more_than_a_pipe_holds = "x".repeat(2 << 20);
        let error = finish(child, more_than_a_pipe_holds, Duration::from_millis(10)).unwrap_err();
        assert!(error.to_string().contains("has not read the project within"), "{error}");

        // The pipe ends with the last of the processes.
        output.read_to_string(&mut said).unwrap();
        assert_eq!(said, "started\n");
    }
}
