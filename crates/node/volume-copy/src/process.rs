//! Runs a program, and never takes the end of its output for success.

use std::io::{self, BufRead, BufReader, Read};
use std::os::fd::AsFd;
use std::os::unix::process::CommandExt;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::sync::Arc;
use std::thread::JoinHandle;

use nix::fcntl::{FcntlArg, fcntl};
use nix::sys::signal::Signal;
use parking_lot::Mutex;

use crate::background::{self, MemoryWatch};

/// How many of the first and of the last lines of standard error go into a message.
const ERROR_LINES: usize = 3;
/// The most that Linux grants by default. With a pipe's usual 64 KiB, the two ends mostly wait for each other.
const PIPE_BYTES: i32 = 1 << 20;

/// Killed when it is dropped, when the thread that started it ends, and when the machine runs short of memory.
pub struct Process {
    name: String,
    child: Arc<Mutex<Child>>,
    input: Option<ChildStdin>,
    output: Option<ChildStdout>,
    errors: Option<JoinHandle<String>>,
    memory: MemoryWatch,
}

/// Makes a program end with the thread that starts it, also if that is killed.
pub(crate) fn end_with_thread(command: &mut Command) {
    // SAFETY: this is a plain system call, which touches no memory of the parent.
    unsafe { command.pre_exec(|| Ok(nix::sys::prctl::set_pdeathsig(Signal::SIGKILL)?)) };
}

/// Gives a program a low priority, and makes it end with the thread that starts it.
pub fn run_in_background(command: &mut Command) {
    end_with_thread(command);
    background::mark(command);
    // SAFETY: these are plain system calls, which touch no memory of the parent.
    unsafe {
        command.pre_exec(|| {
            crate::priority::lower();
            Ok(())
        });
    }
}

impl Process {
    pub fn start(command: Command, input: Stdio) -> io::Result<Process> {
        Process::start_watched(command, input, |_| Ok(()))
    }

    /// `watch` gets each message on standard error as it arrives. If it returns an error, the program is killed, and
    /// reading its output fails with that error.
    pub fn start_watched(
        mut command: Command,
        input: Stdio,
        watch: impl FnMut(&str) -> Result<(), String> + Send + 'static,
    ) -> io::Result<Process> {
        end_with_thread(&mut command);
        background::mark(&mut command);
        let mut child = command.stdin(input).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
        let pipes = [child.stdin.as_ref().map(AsFd::as_fd), child.stdout.as_ref().map(AsFd::as_fd)];
        for pipe in pipes.into_iter().flatten() {
            let _ = fcntl(pipe, FcntlArg::F_SETPIPE_SZ(PIPE_BYTES));
        }

        let input = child.stdin.take();
        let output = child.stdout.take();
        let errors = child.stderr.take();
        let child = Arc::new(Mutex::new(child));

        let watched = child.clone();
        let give_up = move |why| {
            let _ = watched.lock().kill();
            why
        };
        let errors =
            errors.map(|errors| std::thread::spawn(|| summarize(errors, watch).unwrap_or_else(give_up)));

        let hungry = child.clone();
        let memory = MemoryWatch::start(move || drop(hungry.lock().kill()));
        Ok(Process {
            name: command.get_program().display().to_string(),
            child,
            input,
            output,
            errors,
            memory,
        })
    }

    pub fn id(&self) -> u32 {
        self.child.lock().id()
    }

    /// It stays open until the output is read, so that a program that is dropped never sees its end.
    pub fn input(&mut self) -> io::Result<&mut ChildStdin> {
        Ok(self.input.as_mut().ok_or(io::ErrorKind::BrokenPipe)?)
    }
}

impl Read for Process {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.input = None;
        let length = self.output.as_mut().ok_or(io::ErrorKind::BrokenPipe)?.read(buffer)?;
        if length > 0 || buffer.is_empty() {
            return Ok(length);
        }

        let status = self.child.lock().wait()?;
        if status.success() {
            return Ok(0);
        }
        self.memory
            .check()
            .map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", self.name)))?;

        let errors = self.errors.take().and_then(|errors| errors.join().ok()).filter(|text| !text.is_empty());
        Err(io::Error::other(format!("{}: {}", self.name, errors.unwrap_or_else(|| status.to_string()))))
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.lock().kill();
        let _ = self.child.lock().wait();
    }
}

fn summarize(errors: impl Read, mut watch: impl FnMut(&str) -> Result<(), String>) -> Result<String, String> {
    let mut lines: Vec<String> = Vec::new();
    for line in BufReader::new(errors).split(b'\n').map_while(Result::ok) {
        // With --json, newer releases of restic report errors as JSON too.
        let json: serde_json::Value = serde_json::from_slice(&line).unwrap_or_default();
        let line = String::from_utf8_lossy(&line);
        let text = json["message"].as_str().unwrap_or(&line).trim().trim_start_matches("Fatal: ");
        // Neither an empty line nor one of a Go stack trace has several words.
        if text.contains(' ') {
            watch(text)?;
            lines.push(format!("{:.500}", text.replace('\n', "; ")));
        }
        if lines.len() > 2 * ERROR_LINES {
            lines.remove(ERROR_LINES);
        }
    }
    Ok(lines.join("; "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_that_fails_after_its_output_is_an_error_without_its_stack_trace() {
        let mut command = Command::new("sh");
        command.args(["-c", "echo data; echo 'Fatal: no space left' >&2; echo main.run >&2; exit 1"]);

        let output = io::read_to_string(Process::start(command, Stdio::null()).unwrap());
        assert_eq!(output.unwrap_err().to_string(), "sh: no space left");
    }
}
