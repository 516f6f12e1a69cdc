//! Ends a restic that is waited for and makes no progress. Every restic process is started here.
//!
//! Progress is what the process reads and writes, be that files, the network or our pipes. So an upload or a check may
//! take any time, as long as it moves. Nodes have a bound of their own, which is [`volume_copy::STALLED`].

use std::io::{self, Read, Write};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use parking_lot::Mutex;
use volume_copy::process::Process;

use super::retries::Retries;

const TICK: Duration = Duration::from_secs(1);
/// Longer than the 30 minutes after which a node reports its own stall, so that restic is not blamed for that.
const IDLE_TICKS_MAX: u32 = 35 * 60;
/// No command can succeed once an upload has failed for good. Yet if that was one of the last uploads, restic 0.18
/// waits for ever to hand the next one to the threads that have just ended.
const IDLE_TICKS_AFTER_FAILURE_MAX: u32 = 3;
/// More than an idle restic transfers to renew its lock, and what the slowest upload takes a few seconds for.
const PROGRESS_BYTES_MIN: u64 = 256 << 10;

/// A running restic. Reading gives its output, and writing feeds its input.
pub struct Watched {
    process: Process,
    state: Arc<Mutex<State>>,
    _watching: mpsc::Sender<()>,
}

#[derive(Default)]
struct State {
    /// Time counts only then. Otherwise it may be restic that waits for us.
    is_awaited: bool,
    /// Counted and not read from a clock, so that a suspended command is not taken for a stalled one.
    idle_ticks: u32,
    /// How many bytes the process had transferred at its last progress.
    transferred: u64,
    has_failed_upload: bool,
    was_killed: bool,
}

impl State {
    /// Returns whether the process is to be killed. `transferred` is `None` if the kernel does not count bytes.
    fn tick(&mut self, transferred: Option<u64>) -> bool {
        let has_moved = match transferred {
            Some(bytes) => bytes.abs_diff(self.transferred) >= PROGRESS_BYTES_MIN,
            None => !self.has_failed_upload,
        };
        if has_moved || !self.is_awaited {
            self.transferred = transferred.unwrap_or_default();
            self.idle_ticks = 0;
            return false;
        }

        self.idle_ticks += 1;
        self.idle_ticks > if self.has_failed_upload { IDLE_TICKS_AFTER_FAILURE_MAX } else { IDLE_TICKS_MAX }
    }
}

impl Watched {
    pub fn start(command: Command, input: Stdio, mut retries: Retries) -> io::Result<Watched> {
        let state = Arc::<Mutex<State>>::default();
        let reported = state.clone();
        let process = Process::start_watched(command, input, move |message| {
            reported.lock().has_failed_upload |= is_failed_upload(message);
            if let Some(cause) = retries.observe(message, Instant::now())? {
                terminal::note!("warning: restic tries again after an error: {cause}");
            }
            Ok(())
        })?;

        let (watching, dropped) = mpsc::channel();
        let id = process.id();
        let watched = state.clone();
        std::thread::spawn(move || watch(id, &watched, &dropped));
        Ok(Watched { process, state, _watching: watching })
    }

    pub fn id(&self) -> u32 {
        self.process.id()
    }

    fn wait_for<T>(&mut self, call: impl FnOnce(&mut Process) -> io::Result<T>) -> io::Result<T> {
        self.state.lock().is_awaited = true;
        let outcome = call(&mut self.process);

        let mut state = self.state.lock();
        state.is_awaited = false;
        state.idle_ticks = 0;
        if outcome.is_err() && state.was_killed && !state.has_failed_upload {
            let minutes = (TICK * IDLE_TICKS_MAX).as_secs() / 60;
            let why = format!(
                "restic made no progress for {minutes} minutes; check the repository's disk or server"
            );
            return Err(io::Error::new(io::ErrorKind::TimedOut, why));
        }
        outcome
    }
}

impl Read for Watched {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.wait_for(|process| process.read(buffer))
    }
}

impl Write for Watched {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.wait_for(|process| process.input()?.write(bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn watch(id: u32, state: &Mutex<State>, dropped: &Receiver<()>) {
    while dropped.recv_timeout(TICK) == Err(RecvTimeoutError::Timeout) {
        let transferred = transferred_bytes(id);
        let mut state = state.lock();
        if state.tick(transferred) {
            state.was_killed = kill(Pid::from_raw(id as i32), Signal::SIGKILL).is_ok();
            return;
        }
    }
}

/// Includes the children, because the program may be a script that runs restic.
fn transferred_bytes(id: u32) -> Option<u64> {
    let counters = std::fs::read_to_string(format!("/proc/{id}/io")).ok()?;
    let counter = |name| counters.lines().find_map(|line| line.strip_prefix(name)?.parse::<u64>().ok());
    let own = counter("rchar: ")? + counter("wchar: ")?;

    let children = std::fs::read_to_string(format!("/proc/{id}/task/{id}/children")).unwrap_or_default();
    let children = children.split_whitespace().filter_map(|child| transferred_bytes(child.parse().ok()?));
    Some(own + children.sum::<u64>())
}

/// Such as `Save(<data/e7f5c422a6>) failed: no space left on device`.
fn is_failed_upload(message: &str) -> bool {
    message
        .strip_prefix("Save(<data/")
        .and_then(|rest| rest.split_once(' '))
        .is_some_and(|(_, rest)| rest.starts_with("failed: "))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn start(script: &str) -> Watched {
        let mut command = Command::new("sh");
        command.args(["-c", script]);
        Watched::start(command, Stdio::piped(), Retries::default()).unwrap()
    }

    #[test]
    fn a_restic_that_hangs_after_a_failed_upload_is_ended_with_that_failure() {
        let restic = start("echo 'Save(<data/e7f5>) failed: no space left on device' >&2; exec sleep 600");
        let error = io::read_to_string(restic).unwrap_err();
        assert_eq!(error.to_string(), "sh: Save(<data/e7f5>) failed: no space left on device");

        assert!(!is_failed_upload(
            "Save(<data/e7f5>) returned error, retrying after 1s: dial failed: refused"
        ));
        assert!(!is_failed_upload("Save(<lock/e7f5>) failed: no space left on device"));
    }

    #[test]
    fn neither_a_read_nor_a_write_waits_for_ever() {
        for is_write in [false, true] {
            let mut restic = start("exec sleep 600");
            let state = restic.state.clone();
            let waiting = std::thread::spawn(move || match is_write {
                true => restic.write_all(&vec![0; 8 << 20]),
                false => io::read_to_string(restic).map(drop),
            });

            let has_ended = || {
                state.lock().idle_ticks = IDLE_TICKS_MAX;
                Ok(waiting.is_finished())
            };
            recovery::wait::wait_until("the wait has ended", Duration::from_secs(300), has_ended).unwrap();
            assert!(waiting.join().unwrap().unwrap_err().to_string().contains("no progress for 35 minutes"));
        }
    }

    #[test]
    fn only_an_awaited_process_that_transfers_next_to_nothing_is_killed() {
        for (case, is_awaited, bytes_per_tick, is_killed) in [
            ("the slowest upload", true, Some(100_000), false),
            ("a dump that nobody reads", false, Some(0), false),
            ("a kernel without counters", true, None, false),
            ("only the lock is renewed", true, Some(50), true),
        ] {
            let mut state = State { is_awaited, ..State::default() };
            let mut day = 0..24 * 3600;
            assert_eq!(
                day.any(|tick| state.tick(bytes_per_tick.map(|bytes| bytes * tick))),
                is_killed,
                "{case}"
            );
        }
    }
}
