//! Does inside the pods of `isopod compose` what Docker's engine does from outside. It brings its own loader and C
//! library, so it runs in any image, also one without a shell.
//!
//! Stored pod templates hold its command lines. Each is a list of these steps:
//!
//! | step | effect |
//! | --- | --- |
//! | `install TO` | copies this program, for the pod's other containers |
//! | `seed FROM VOLUME` | fills an empty volume from a directory |
//! | `place FROM TO UID GID` | copies a file and sets its owner |
//! | `write PATH TEXT` | sets a kernel parameter |
//! | `stop SIGNAL LOWEST_PID` | signals the container's main process, and waits for its end |
//! | `idle` | waits for SIGTERM |
//! | `gate PRELOAD PROGRAM ARGUMENT…` | waits for one byte of input, and becomes the program, with that `LD_PRELOAD` |
//!
//! It is a part of the pod helper. A node imports its image when a pod first needs it.
//!
//! # Invariants
//!
//! - It deletes nothing but its own unfinished copy.

#![forbid(unsafe_code)]

mod seed;

use std::os::fd::AsFd;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, ExitCode};
use std::time::Duration;
use std::{fs, io};

use nix::poll::{PollFd, PollFlags, poll};
use nix::sys::signal::{SigSet, Signal, kill};
use nix::unistd::Pid;

/// Nodes import the image only if they lack this name, so a change of the program needs a new tag.
pub const IMAGE: &str = "isopod.local/compose-init:1";
/// The first image with the step `gate`. Services keep [`IMAGE`], because another name would restart them.
pub const GATE_IMAGE: &str = "isopod.local/compose-init:2";
/// Where [`IMAGE`] has [`PROGRAM`], [`LOADER`] and the libraries.
pub const DIRECTORY: &str = "/helper";
pub const PROGRAM: &str = "compose-init";
pub const LOADER: &str = "ld.so";

/// How long `gate` waits for its client.
const GATE_TIMEOUT_MILLISECONDS: u16 = 60_000;

/// The command line for [`DIRECTORY`] or a copy of it.
pub fn command(directory: &str, steps: &[&str]) -> Vec<String> {
    let start =
        [&format!("{directory}/{LOADER}"), "--library-path", directory, &format!("{directory}/{PROGRAM}")];
    start.iter().chain(steps).map(|word| (*word).to_owned()).collect()
}

pub fn is_this_process() -> bool {
    std::env::args_os().next().is_some_and(|program| Path::new(&program).ends_with(PROGRAM))
}

pub fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();

    let mut steps = &arguments[..];
    while !steps.is_empty() {
        match run_step(steps) {
            Ok(rest) => steps = rest,
            Err(error) => {
                eprintln!("failed to {}: {error}", steps[..steps.len().min(2)].join(" "));
                return ExitCode::FAILURE;
            }
        }
    }
    ExitCode::SUCCESS
}

/// Runs the first step, and returns the others.
fn run_step<'a>(steps: &'a [&'a str]) -> io::Result<&'a [&'a str]> {
    let number = |text: &str| text.parse::<u32>().map_err(io::Error::other);
    match steps {
        ["install", to, rest @ ..] => seed::seed(Path::new(DIRECTORY), Path::new(to)).map(|()| rest),
        ["seed", from, volume, rest @ ..] => seed::seed(Path::new(from), Path::new(volume)).map(|()| rest),
        ["place", from, to, uid, gid, rest @ ..] => {
            fs::copy(from, to)?;
            std::os::unix::fs::chown(to, Some(number(uid)?), Some(number(gid)?)).map(|()| rest)
        }
        ["write", path, text, rest @ ..] => fs::write(path, text).map(|()| rest),
        ["stop", signal, lowest_pid, rest @ ..] => stop(signal.parse()?, number(lowest_pid)?).map(|()| rest),
        ["gate", preload, program, arguments @ ..] => {
            wait_for_client().map(|()| run_in_place(program, arguments, preload))
        }
        ["idle", rest @ ..] => {
            let signals = SigSet::from(Signal::SIGTERM);
            signals.thread_block()?;
            signals.wait()?;
            Ok(rest)
        }
        _ => Err(io::Error::other("unknown step, or too few arguments")),
    }
}

fn wait_for_client() -> io::Result<()> {
    let input = io::stdin();
    let is_readable =
        poll(&mut [PollFd::new(input.as_fd(), PollFlags::POLLIN)], GATE_TIMEOUT_MILLISECONDS)? > 0;
    // Without a buffer, because the rest of the input is the program's.
    if !is_readable || nix::unistd::read(&input, &mut [0])? == 0 {
        return Err(io::Error::other("no client has attached"));
    }

    // The runtime connects a client's input just before its output.
    std::thread::sleep(Duration::from_millis(100));
    Ok(())
}

/// Fails with a shell's exit codes.
fn run_in_place(program: &str, arguments: &[&str], preload: &str) -> ! {
    let variables = (!preload.is_empty()).then_some(("LD_PRELOAD", preload));
    let error = Command::new(program).args(arguments).envs(variables).exec();
    eprintln!("failed to run {program}: {error}");
    std::process::exit(if error.kind() == io::ErrorKind::NotFound { 127 } else { 126 })
}

/// The main process is the first whose parent is outside the namespace. A shared namespace has the sandbox before it.
fn stop(signal: Signal, lowest_pid: u32) -> io::Result<()> {
    let has_outside_parent = |pid: &u32| {
        fs::read_to_string(format!("/proc/{pid}/status")).is_ok_and(|status| status.contains("\nPPid:\t0\n"))
    };
    let pids = fs::read_dir("/proc")?.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
    let main = pids.filter(has_outside_parent).filter(|pid| *pid >= lowest_pid).min();
    let main = Pid::from_raw(main.ok_or(io::ErrorKind::NotFound)?.cast_signed());

    kill(main, signal)?;
    // The runtime sends SIGTERM as soon as this returns.
    while kill(main, None).is_ok() {
        std::thread::sleep(Duration::from_millis(100));
    }
    Ok(())
}
