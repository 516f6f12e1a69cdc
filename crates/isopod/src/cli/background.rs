//! Starts and stops a server or an agent in the background, and prints the progress of its start.

use std::collections::VecDeque;
use std::fs::OpenOptions;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use host::run_dir::{self, Progress};
use host::{process, unit};
use terminal::print_line;

use super::down::SERVER_ENDS_WITHIN;
use crate::settings::ServerFlags;
use crate::settings::catalogue::Catalogue;

/// How long `up` waits for a server or an agent to start, or to restart.
pub const READY_WITHIN: Duration = Duration::from_secs(120);
/// How long startup may show no progress before `up` prints the latest warning, which may explain the delay.
const SHOW_WARNING_AFTER: Duration = Duration::from_secs(3);

/// This program with a subcommand. It inherits no flag's variable, so it has only the flags that are passed to it.
pub fn own_command(subcommand: &str) -> Result<Command> {
    let mut command = Command::new(std::env::current_exe().context("find the isopod executable")?);
    for variable in Catalogue::new().variables() {
        command.env_remove(variable);
    }
    command.arg(subcommand);
    Ok(command)
}

/// Starts `command`, a server or an agent, in the background with its output appended to the log file. Returns its PID,
/// and the offset in that file at which its output begins.
pub fn spawn(mut command: Command, flags: &ServerFlags) -> Result<(i32, Log)> {
    let log_path = flags.log_file();
    std::fs::create_dir_all(&flags.data_dir)
        .with_context(|| format!("create {}", flags.data_dir.display()))?;
    let log = OpenOptions::new()
        .create(true)
        .append(true)
        .mode(0o600)
        .open(&log_path)
        .with_context(|| format!("open {}", log_path.display()))?;
    let log_begins = log.metadata()?.len();

    command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
    process::detach(&mut command);
    let child = command.spawn().context("start isopod in the background")?;
    Ok((child.id() as i32, Log::File(log_begins)))
}

/// Stops whatever runs with this run directory or is about to, and disables its unit. The pods keep running.
pub async fn stop_any(run_dir: &Path) -> Result<()> {
    unit::stop(run_dir, run_dir::server(run_dir)).await?;
    match run_dir::server(run_dir) {
        Some(pid) => process::end(pid, SERVER_ENDS_WITHIN, || run_dir::server(run_dir) == Some(pid)).await,
        None => Ok(()),
    }
}

/// Where a server or an agent logs to.
pub enum Log {
    /// systemd's journal.
    Journal,
    /// The log file, from this byte offset on.
    File(u64),
}

/// Prints the startup progress of the server `pid` until startup completes.
pub async fn follow(flags: &ServerFlags, pid: i32, log: Log) -> Result<()> {
    follow_process("server", flags, pid, log).await
}

/// Prints the startup progress of the agent `pid` until startup completes.
pub async fn follow_agent(flags: &ServerFlags, pid: i32, log: Log) -> Result<()> {
    follow_process("agent", flags, pid, log).await
}

/// Prints the startup progress of the process `pid` until it is ready. Fails if the process refuses its flags, exits or
/// takes too long. `noun` is "server" or "agent", for messages.
async fn follow_process(noun: &str, flags: &ServerFlags, pid: i32, log: Log) -> Result<()> {
    let began = Instant::now();
    let (mut steps, mut shown, mut quiet_since) = (0, None, began);
    loop {
        // Checked first, so that progress written just before the server exited is not missed.
        let alive = process::alive(pid);
        let progress =
            Progress::read(&flags.run_dir).filter(|progress| progress.pid == pid).unwrap_or_default();
        for step in progress.steps.iter().skip(steps) {
            print_line!("  {:>6.2} s  {}", step.seconds, step.what);
            quiet_since = Instant::now();
        }
        steps = progress.steps.len().max(steps);

        if progress.ready {
            return Ok(());
        }
        if !alive {
            let last = match log {
                Log::Journal => unit::log_tail().await,
                Log::File(begins) => log_tail(&flags.log_file(), begins),
            };
            bail!("the {noun} exited during startup:\n{last}");
        }

        if progress.warning.is_some()
            && progress.warning != shown
            && quiet_since.elapsed() > SHOW_WARNING_AFTER
        {
            print_line!(
                "  {:>6.2} s  {}",
                began.elapsed().as_secs_f64(),
                progress.warning.as_deref().unwrap_or_default()
            );
            shown = progress.warning;
            quiet_since = Instant::now();
        }
        if began.elapsed() > READY_WITHIN {
            bail!(not_ready(noun, shown.as_deref().unwrap_or("none")));
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// The error message for a start that has timed out, with advice that depends on the latest `warning`.
fn not_ready(noun: &str, warning: &str) -> String {
    // A damaged value is noticed only when it is read, which is after the store has opened.
    let next = match warning.contains(&storage::Error::Corrupt(String::new()).to_string()) {
        true => "If another server is intact, run isopod server rejoin; otherwise restore a snapshot",
        false => "See isopod logs",
    };
    let seconds = READY_WITHIN.as_secs();
    format!("not ready after {seconds} s; the {noun} is still running. Its latest warning: {warning}. {next}")
}

/// The last lines of the log file at `path`, after the byte offset `from`. Empty if the file cannot be read.
fn log_tail(path: &Path, from: u64) -> String {
    use std::io::{BufRead, BufReader, Seek, SeekFrom};
    const LINES: usize = 15;
    let mut last = VecDeque::with_capacity(LINES);
    if let Ok(mut file) = std::fs::File::open(path)
        && file.seek(SeekFrom::Start(from)).is_ok()
    {
        for line in BufReader::new(file).split(b'\n').map_while(Result::ok) {
            if last.len() == LINES {
                last.pop_front();
            }
            last.push_back(String::from_utf8_lossy(&line).into_owned());
        }
    }
    Vec::from(last).join("\n")
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_start_that_hangs_on_a_damaged_value_names_the_repair() {
        let damage = storage::Error::Corrupt("a value does not match its checksum".into());
        assert!(
            super::not_ready("server", &format!("relisting error={damage}")).contains("isopod server rejoin")
        );
        assert!(!super::not_ready("server", "waiting for a quorum").contains("rejoin"));
    }
}
