//! Frees space in the repository. Restic can be interrupted at any point of that.

use std::path::Path;
use std::process::Stdio;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, SystemTime};
use std::{fs, io};

use anyhow::Result;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::{Restic, Watched};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

impl Restic {
    /// Deletes the data that no snapshot needs, which includes that of interrupted uploads.
    pub fn prune(&self) -> Result<()> {
        self.prune_until(&[], || false).map(drop)
    }

    /// Deletes what failed uploads have left. Unlike [`Restic::prune`], this needs next to no room.
    pub fn discard_failed_uploads(&self, must_stop: impl Fn() -> bool) -> Result<()> {
        let began = SystemTime::now();
        self.remove_stale_locks()?;

        // The prune had the repository to itself, so nobody still writes to a file from before it.
        if self.prune_until(&["--max-repack-size", "0"], must_stop)? && self.is_local() {
            remove_unfinished_packs(Path::new(&self.location), began)?;
        }
        Ok(())
    }

    /// Like [`Restic::prune`]. Returns false if it had to stop.
    pub fn prune_until(&self, options: &[&str], must_stop: impl Fn() -> bool) -> Result<bool> {
        let arguments = [&["prune"], options].concat();
        self.retry_while_locked(|| {
            Ok(!must_stop() && run_until(self.start(&arguments, Stdio::null())?, &must_stop)?)
        })
    }
}

/// A restic that is killed leaves the file that it was writing, which no prune deletes.
fn remove_unfinished_packs(repository: &Path, before: SystemTime) -> io::Result<()> {
    for directory in fs::read_dir(repository.join("data"))? {
        for file in fs::read_dir(directory?.path()).into_iter().flatten().flatten() {
            if file.file_name().to_string_lossy().contains("-tmp-") && file.metadata()?.modified()? < before {
                fs::remove_file(file.path())?;
            }
        }
    }
    Ok(())
}

/// Returns once the process has ended, and false if it had to stop.
fn run_until(process: Watched, must_stop: impl Fn() -> bool) -> Result<bool> {
    let id = Pid::from_raw(process.id() as i32);
    let (ended, end) = mpsc::channel();

    std::thread::scope(|scope| {
        let reader = scope.spawn(move || ended.send(io::read_to_string(process)));
        loop {
            match end.recv_timeout(POLL_INTERVAL) {
                Err(RecvTimeoutError::Timeout) => {}
                output => return Ok(output?.map(|_| true)?),
            }
            if must_stop() && !reader.is_finished() {
                // This signal lets restic remove its lock.
                let _ = kill(id, Signal::SIGINT);
                return Ok(false);
            }
        }
    })
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn a_stopped_process_has_neither_finished_nor_failed() {
        for (seconds, must_stop, expected) in
            [("0", false, Some(true)), ("x", false, None), ("20", true, Some(false))]
        {
            let mut command = Command::new("sleep");
            command.arg(seconds);

            let process = crate::restic::spawn(command, Stdio::null()).unwrap();
            assert_eq!(run_until(process, || must_stop).ok(), expected);
        }
    }
}
