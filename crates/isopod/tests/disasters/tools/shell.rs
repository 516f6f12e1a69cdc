//! The owner's terminal on the server. It answers every question with "y", and records all commands as a script.

use std::cell::RefCell;
use std::fs::File;
use std::io::{Read, Write};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::signal::{SigHandler, Signal, kill, killpg, signal};
use nix::sys::time::TimeValLike;
use nix::unistd::Pid;

use super::plan::{Interruption, Seat};
use crate::machine::Machine;
use crate::sandbox::{TEST_TOOLS, path_with};

/// The Compose project's directory. Commands run there once it exists.
pub const PROJECT: &str = "/srv/blog";
const COMMAND_TIMEOUT: Duration = Duration::from_secs(400);
const UNDECIDED_STATUS: i32 = 3;
const POLL_INTERVAL: Duration = Duration::from_millis(25);
const PREAMBLE: &str = "#!/bin/bash
# For root on a throwaway machine at 192.0.2.10. The registry at 192.0.2.1:5000 needs the image busybox:base, which
# tests/disasters/tools/home.rs describes. Lines that begin with #> are what the commands printed.
export PATH=~/bin:$PATH KUBECONFIG=/etc/isopod/kubeconfig.yaml ISOPOD_NODE_NAME=a
";

pub struct Shell {
    /// The server comes first.
    pub machines: Vec<Machine>,
    script: RefCell<String>,
}

#[derive(Clone)]
pub struct Outcome {
    pub line: String,
    pub printed: String,
    pub has_succeeded: bool,
    pub is_undecided: bool,
    pub was_interrupted: bool,
}

impl Shell {
    pub fn new(machines: Vec<Machine>) -> Shell {
        Shell { machines, script: RefCell::new(PREAMBLE.to_owned()) }
    }

    pub fn server(&self) -> &Machine {
        &self.machines[0]
    }

    pub fn script(&self) -> String {
        self.script.borrow().clone()
    }

    pub fn comment(&self, text: &str) {
        self.record("# ", text);
    }

    fn record(&self, prefix: &str, text: &str) {
        self.script.borrow_mut().extend(text.lines().flat_map(|line| [prefix, line, "\n"]));
    }

    /// Runs a command that must succeed, and returns what it printed.
    pub fn must(&self, line: &str) -> String {
        let outcome = self.run(line);
        assert!(outcome.has_succeeded, "`{line}` failed:\n{}", outcome.printed);
        outcome.printed
    }

    pub fn on_all_machines(&self, line: &str) {
        self.record("", &format!("{line} # on each machine"));
        self.machines.iter().for_each(|machine| machine.sh(line));
    }

    pub fn write(&self, path: &str, text: &str) {
        self.must(&format!("cat >{path} <<'END'\n{}\nEND", text.trim_end()));
    }

    pub fn run(&self, line: &str) -> Outcome {
        self.run_until(line, None, || false)
    }

    pub fn run_at(&self, seat: Seat, line: &str) -> Outcome {
        match seat {
            Seat::Server => self.run(line),
            Seat::Laptop => Outcome { line: line.to_owned(), ..self.run(&format!("laptop {line}")) },
        }
    }

    /// Runs a command until it ends, by itself or after the interruption.
    pub fn run_until(
        &self,
        line: &str,
        interruption: Option<Interruption>,
        has_changed_pods: impl Fn() -> bool,
    ) -> Outcome {
        let (command, mut terminal) = self.command_with_terminal(line);
        let child = self.server().spawn(command);
        let pid = Pid::from_raw(child.borrow().id() as i32);
        let began = Instant::now();
        let cpu_before = cpu_of_ended_commands();
        let mut bytes = Vec::new();
        let mut triggered = None;
        let mut sent = None;

        let status = loop {
            let status = child.borrow_mut().try_wait().expect("ask for a command's status");
            let known = bytes.len();
            // This always ends with an error, when the terminal has nothing more to read.
            let _ = terminal.read_to_end(&mut bytes);
            if status.is_some() || began.elapsed() > COMMAND_TIMEOUT {
                break status;
            }
            if bytes.len() > known && bytes.ends_with(b"[y/N] ") {
                terminal.write_all(b"y\n").expect("answer a question");
            }

            if let Some(Interruption { signal, lines, delay }) = interruption.filter(|_| sent.is_none()) {
                if bytes.split(|byte| *byte == b'\n').count() > lines || has_changed_pods() {
                    triggered.get_or_insert_with(Instant::now);
                }
                if triggered.is_some_and(|time| time.elapsed() >= delay) {
                    // A terminal signals the whole group, whereas a kill leaves the command's children running.
                    let _ = if signal == Signal::SIGKILL { kill(pid, signal) } else { killpg(pid, signal) };
                    sent =
                        Some(format!("timeout -s {signal} {:.3} ", began.elapsed().as_secs_f64().max(0.001)));
                }
            }
            std::thread::sleep(POLL_INTERVAL);
        };

        let printed = String::from_utf8_lossy(&bytes).replace('\r', "");
        self.record(sent.as_deref().unwrap_or_default(), line);
        self.record("#> ", &printed);
        let status = status.unwrap_or_else(|| panic!("`{line}` has not ended in {COMMAND_TIMEOUT:?}"));
        self.comment(&format!(
            "{status} after {:.1?} with {:.2?} of CPU, at {}",
            began.elapsed(),
            cpu_of_ended_commands() - cpu_before,
            jiff::Timestamp::now().strftime("%T")
        ));

        Outcome {
            line: line.to_owned(),
            printed,
            has_succeeded: status.success(),
            is_undecided: status.code() == Some(UNDECIDED_STATUS),
            was_interrupted: sent.is_some(),
        }
    }

    /// Also returns the side of the terminal at which the owner sits.
    fn command_with_terminal(&self, line: &str) -> (Command, File) {
        let server = self.server();
        let mut command = server.command(Path::new("bash"));
        command.args(["-ec", line]).env("TERM", "dumb").env("NO_COLOR", "1");
        command.env("PATH", path_with(&[&server.home.join("bin"), Path::new(TEST_TOOLS)]));
        command.env("KUBECONFIG", "/etc/isopod/kubeconfig.yaml");
        if server.mounted(PROJECT).exists() {
            command.current_dir(PROJECT);
        }

        // Unlike the original descriptors, their clones are not inherited.
        let pair = nix::pty::openpty(None, None).expect("open a terminal");
        let [input, output, errors, terminal] = [&pair.slave, &pair.slave, &pair.slave, &pair.master]
            .map(|side| side.try_clone().expect("share the terminal"));
        fcntl(&terminal, FcntlArg::F_SETFL(OFlag::O_NONBLOCK)).expect("configure the terminal");
        command.stdin(input).stdout(output).stderr(errors).process_group(0);

        // A test that runs in the background inherits these signals as ignored.
        // SAFETY: these are single system calls, which install no handler and touch nothing of the parent's.
        unsafe {
            command.pre_exec(|| {
                signal(Signal::SIGINT, SigHandler::SigDfl)?;
                signal(Signal::SIGHUP, SigHandler::SigDfl)?;
                Ok(())
            })
        };
        (command, terminal.into())
    }
}

fn cpu_of_ended_commands() -> Duration {
    let usage = getrusage(UsageWho::RUSAGE_CHILDREN).expect("read the CPU time");
    Duration::from_millis((usage.user_time() + usage.system_time()).num_milliseconds() as u64)
}
