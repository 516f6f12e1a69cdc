//! Background work, such as a backup, gives up its memory before any application has to.
//!
//! Its processes are marked. The kernel prefers to kill them, and the kubelet counts their memory as available
//! ([`held_memory`]), so it evicts no pod for their sake. In return, the work ends by itself when memory runs short.

use std::fs;
use std::io;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use rustix::fs::{Mode, OFlags};

/// The variable that marks a process.
const MARK: &str = "ISOPOD_BACKGROUND_WORK";
const OOM_SCORE: &str = "1000";
/// With less than this left, programs are read from the disk again and again.
const MEMORY_MIN: u64 = 32 << 20;
/// How fast memory is assumed to fill at most. The more is left, the later it is checked again.
const BYTES_PER_MILLISECOND: u64 = 2 << 20;
const CHECK_MILLISECONDS: (u64, u64) = (100, 5000);

/// The memory that programs can still get without swapping, in bytes.
pub fn available_memory() -> Option<u64> {
    kilobytes_field(&fs::read_to_string("/proc/meminfo").ok()?, "MemAvailable")
}

/// The memory that the marked processes of this machine would free by ending, in bytes. Looks at every process.
pub fn held_memory() -> u64 {
    let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
    let processes = processes.filter(|entry| entry.file_name().to_string_lossy().parse::<u32>().is_ok());
    processes.filter_map(|entry| held_by(&entry.path())).sum()
}

/// `None` unless the process, given by its directory in `/proc`, is marked.
fn held_by(process: &Path) -> Option<u64> {
    if fs::read_to_string(process.join("oom_score_adj")).ok()?.trim() != OOM_SCORE {
        return None;
    }

    // Neither a container nor another user can have its memory overlooked by setting the variable.
    let origin = |process: &Path| {
        let status = fs::read_to_string(process.join("status")).ok()?;
        let user = status.lines().find(|line| line.starts_with("Uid:"))?.to_owned();
        Some((user, fs::read_link(process.join("ns/pid")).ok()?))
    };
    if origin(process)? != origin(Path::new("/proc/self"))? {
        return None;
    }

    let variables = fs::read(process.join("environ")).ok()?;
    variables.split(|byte| *byte == 0).find(|variable| variable.starts_with(MARK.as_bytes()))?;
    kilobytes_field(&fs::read_to_string(process.join("status")).ok()?, "RssAnon")
}

/// The bytes in a line such as `MemAvailable:  1024 kB`.
fn kilobytes_field(text: &str, name: &str) -> Option<u64> {
    let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))?;
    Some(value.split_whitespace().next()?.parse::<u64>().ok()? * 1024)
}

/// Marks a program as background work. Otherwise it would inherit the server's exemption from being killed for memory.
pub(crate) fn mark(command: &mut Command) {
    command.env(MARK, "1");

    let raise_score = || {
        let flags = OFlags::WRONLY | OFlags::CLOEXEC;
        if let Ok(score) = rustix::fs::open(c"/proc/self/oom_score_adj", flags, Mode::empty()) {
            let _ = rustix::io::write(score, OOM_SCORE.as_bytes());
        }
        Ok(())
    };
    // SAFETY: the function makes system calls only, and does not allocate.
    unsafe { command.pre_exec(raise_score) };
}

/// Watches the machine's memory until it is dropped.
pub(crate) struct MemoryWatch {
    /// The bytes that were left when memory ran short.
    shortage: Arc<OnceLock<u64>>,
    _watching: mpsc::Sender<()>,
}

impl MemoryWatch {
    /// Calls `stop` when memory runs short.
    pub(crate) fn start(stop: impl FnOnce() + Send + 'static) -> MemoryWatch {
        let left = || {
            let text = fs::read_to_string("/proc/meminfo").ok()?;
            Some(kilobytes_field(&text, "MemAvailable")? + kilobytes_field(&text, "SwapFree").unwrap_or(0))
        };
        MemoryWatch::start_with(left, stop)
    }

    fn start_with(
        left: impl Fn() -> Option<u64> + Send + 'static,
        stop: impl FnOnce() + Send + 'static,
    ) -> MemoryWatch {
        let (watching, dropped) = mpsc::channel();
        let shortage = Arc::new(OnceLock::new());

        let found = shortage.clone();
        std::thread::spawn(move || {
            while let Some(bytes) = left() {
                if bytes < MEMORY_MIN {
                    found.get_or_init(|| bytes);
                    return stop();
                }

                let pause = (bytes / BYTES_PER_MILLISECOND).clamp(CHECK_MILLISECONDS.0, CHECK_MILLISECONDS.1);
                if dropped.recv_timeout(Duration::from_millis(pause)) != Err(RecvTimeoutError::Timeout) {
                    return;
                }
            }
        });
        MemoryWatch { shortage, _watching: watching }
    }

    /// Fails once memory has run short.
    pub(crate) fn check(&self) -> io::Result<()> {
        let Some(bytes) = self.shortage.get() else { return Ok(()) };
        let message = format!(
            "stopped, because the machine has only {} MiB of memory left, which its applications need. Stop \
             something or add swap space, and try again",
            bytes >> 20
        );
        Err(io::Error::new(io::ErrorKind::OutOfMemory, message))
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::process::Stdio;
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::*;

    #[test]
    fn only_marked_processes_count_as_background_work() {
        for is_marked in [false, true] {
            let mut command = Command::new("sh");
            command.args(["-c", "echo 1000 >/proc/self/oom_score_adj; echo; read line"]);
            command.env_remove(MARK).stdin(Stdio::piped()).stdout(Stdio::piped());
            if is_marked {
                mark(&mut command);
            }
            let mut child = command.spawn().unwrap();
            child.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();

            let held = held_by(&Path::new("/proc").join(child.id().to_string()));
            assert_eq!(held.is_some(), is_marked);
            child.wait().unwrap();
        }
    }

    #[test]
    fn the_kernel_prefers_to_kill_background_work() {
        let mut command = Command::new("cat");
        mark(command.arg("/proc/self/oom_score_adj"));
        assert_eq!(command.output().unwrap().stdout, b"1000\n");
    }

    #[test]
    fn work_is_stopped_with_a_reason_when_memory_runs_short() {
        let left = Arc::new(AtomicU64::new(MEMORY_MIN));
        let (measured, (stop, stopped)) = (left.clone(), mpsc::channel());
        let watch = MemoryWatch::start_with(
            move || Some(measured.load(Ordering::Relaxed)),
            move || stop.send(()).unwrap(),
        );
        watch.check().unwrap();

        left.store(20 << 20, Ordering::Relaxed);
        stopped.recv().unwrap();
        assert!(watch.check().unwrap_err().to_string().contains("only 20 MiB of memory left"));
    }
}
