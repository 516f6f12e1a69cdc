//! Stops the processes of cgroups for a limited time.
//!
//! Three things end a freeze: dropping [`Frozen`]; a guard process, when the time is up or this process dies; and
//! [`thaw_recorded`] at the next start, if the guard was killed too.

use std::fs;
use std::io::{self, Read, Write};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// Its arguments are the seconds to wait, then pairs of a value and the file to write it to. `cat` ends when this process
/// closes the pipe or dies.
const GUARD: &str =
    r#"trap : HUP INT TERM; timeout "$1" cat; shift; while [ $# -gt 0 ]; do echo "$1" >"$2"; shift 2; done"#;
const RECORD: &str = "frozen";

/// The freezer of one cgroup.
struct Freezer {
    control: PathBuf,
    freeze: &'static str,
    thaw: &'static str,
    state: PathBuf,
    /// The line in `state` once all processes have stopped.
    frozen: &'static str,
}

impl Freezer {
    fn of(cgroup: &Path) -> Freezer {
        let version_1 = cgroup.join("freezer.state");
        if version_1.exists() {
            let control = version_1.clone();
            return Freezer { control, freeze: "FROZEN", thaw: "THAWED", state: version_1, frozen: "FROZEN" };
        }
        let control = cgroup.join("cgroup.freeze");
        Freezer { control, freeze: "1", thaw: "0", state: cgroup.join("cgroup.events"), frozen: "frozen 1" }
    }

    fn set(&self, value: &str) -> io::Result<()> {
        fs::OpenOptions::new().write(true).open(&self.control)?.write_all(value.as_bytes())
    }

    fn is_frozen(&self) -> bool {
        fs::read_to_string(&self.state).is_ok_and(|state| state.lines().any(|line| line == self.frozen))
    }

    fn thaw(&self) {
        if let Err(error) = self.set(self.thaw)
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::error!(
                file = %self.control.display(),
                %error,
                "failed to resume a pod after copying its volume; to resume it, write {} to this cgroup file", self.thaw
            );
        }
    }
}

pub struct Frozen {
    freezers: Vec<Freezer>,
    guard: Child,
    record: PathBuf,
}

impl Frozen {
    /// Returns when all processes have stopped. They continue after `limit` at the latest.
    pub fn new(cgroups: &[PathBuf], limit: Duration, work_dir: &Path) -> io::Result<Frozen> {
        let deadline = Instant::now() + limit;
        let record = work_dir.join(RECORD);
        fs::write(&record, serde_json::to_vec(cgroups)?)?;

        let freezers: Vec<Freezer> = cgroups.iter().map(|cgroup| Freezer::of(cgroup)).collect();
        let mut guard = Command::new("sh");
        guard.args(["-c", GUARD, "thaw"]).arg(limit.as_secs().max(1).to_string());
        for freezer in &freezers {
            guard.arg(freezer.thaw).arg(&freezer.control);
        }
        guard.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).process_group(0);
        let mut frozen = Frozen { freezers, guard: guard.spawn()?, record };
        frozen.await_guard().map_err(|_| io::Error::other("sh, timeout or cat does not run"))?;

        loop {
            // Version 1 can miss a process that is forking, unless it is asked again.
            frozen.freezers.iter().try_for_each(|freezer| freezer.set(freezer.freeze))?;
            if frozen.holds() {
                return Ok(frozen);
            }
            // Well before the guard ends, so that nothing is frozen after it.
            if Instant::now() + limit / 2 > deadline {
                return Err(io::Error::new(io::ErrorKind::TimedOut, "a process did not stop in time"));
            }
            std::thread::sleep(Duration::from_millis(2));
        }
    }

    fn await_guard(&mut self) -> io::Result<()> {
        self.guard.stdin.as_mut().ok_or(io::ErrorKind::BrokenPipe)?.write_all(b"\n")?;
        self.guard.stdout.as_mut().ok_or(io::ErrorKind::BrokenPipe)?.read_exact(&mut [0])
    }

    /// Whether all processes are still stopped.
    pub fn holds(&self) -> bool {
        self.freezers.iter().all(Freezer::is_frozen)
    }

    /// Does to the guard what the death of this process would.
    #[cfg(test)]
    pub fn abandon(&mut self) {
        self.guard.stdin = None;
    }
}

impl Drop for Frozen {
    fn drop(&mut self) {
        self.freezers.iter().for_each(Freezer::thaw);
        // This closes its pipe. A guard that was left running could end the next freeze.
        let _ = self.guard.wait();
        let _ = fs::remove_file(&self.record);
    }
}

/// Thaws what a killed process froze with this work directory.
pub fn thaw_recorded(work_dir: &Path) {
    let record = fs::read(work_dir.join(RECORD)).unwrap_or_default();
    for cgroup in serde_json::from_slice::<Vec<PathBuf>>(&record).unwrap_or_default() {
        Freezer::of(&cgroup).thaw();
    }
}
