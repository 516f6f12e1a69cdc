//! A helper program that runs inside the pods of `isopod compose`, and does there what Docker's engine does from
//! outside a container, such as filling a new volume. It brings its own loader and C library, so it runs in any image,
//! even an image without a shell.
//!
//! Stored pod templates hold the program's command lines. Each command line is a list of these steps:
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
//! The program is a part of the pod helper. A node imports the program's image when a pod first needs it.
//!
//! # Invariants
//!
//! - The program deletes nothing but its own unfinished copy.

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

/// The name of the image that contains this program. Nodes import the image only if they lack this name, so a change of
/// the program needs a new tag.
pub const IMAGE: &str = "isopod.local/compose-init:1";
/// The name of this program's image for the pods that need the step `gate`, which waits for a client to attach; an
/// image under the older name may lack that step. The pods of Compose services keep [`IMAGE`], because another image
/// name would restart them.
pub const GATE_IMAGE: &str = "isopod.local/compose-init:2";
/// The directory in [`IMAGE`] that holds [`PROGRAM`], [`LOADER`] and the libraries.
pub const DIRECTORY: &str = "/helper";
/// The file name of this program in [`DIRECTORY`].
pub const PROGRAM: &str = "compose-init";
/// The file name of the dynamic loader in [`DIRECTORY`].
pub const LOADER: &str = "ld.so";

/// How long the step `gate` waits for a client to attach and send its first byte.
const GATE_TIMEOUT_MILLISECONDS: u16 = 60_000;

/// Returns the command line that runs this program through its own loader. `steps` are the program's arguments, such as
/// `["seed", FROM, VOLUME]`. `directory` is [`DIRECTORY`] or a copy of it.
pub fn command(directory: &str, steps: &[&str]) -> Vec<String> {
    let start =
        [&format!("{directory}/{LOADER}"), "--library-path", directory, &format!("{directory}/{PROGRAM}")];
    start.iter().chain(steps).map(|word| (*word).to_owned()).collect()
}

/// Whether this process was started under the name [`PROGRAM`].
pub fn is_this_process() -> bool {
    std::env::args_os().next().is_some_and(|program| Path::new(&program).ends_with(PROGRAM))
}

/// Runs the steps in the process's arguments in order, and stops at the first step that fails.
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

/// Runs the first step in `steps`, which is a command word such as `seed` with its arguments. Returns the remaining
/// arguments.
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

/// Waits for one byte on standard input, by which a client shows that it has attached to the container. Fails after a
/// timeout, or if the input ends.
fn wait_for_client() -> io::Result<()> {
    let input = io::stdin();
    let is_readable =
        poll(&mut [PollFd::new(input.as_fd(), PollFlags::POLLIN)], GATE_TIMEOUT_MILLISECONDS)? > 0;
    // Read without a buffer, because the rest of the input belongs to the program that runs next.
    if !is_readable || nix::unistd::read(&input, &mut [0])? == 0 {
        return Err(io::Error::other("no client has attached"));
    }

    // The runtime connects a client's input just before its output.
    std::thread::sleep(Duration::from_millis(100));
    Ok(())
}

/// Replaces this process with `program`, setting `LD_PRELOAD` unless `preload` is empty. If that fails, exits as a
/// shell would: with 127 if the program is missing, and otherwise with 126.
fn run_in_place(program: &str, arguments: &[&str], preload: &str) -> ! {
    let variables = (!preload.is_empty()).then_some(("LD_PRELOAD", preload));
    let error = Command::new(program).args(arguments).envs(variables).exec();
    eprintln!("failed to run {program}: {error}");
    std::process::exit(if error.kind() == io::ErrorKind::NotFound { 127 } else { 126 })
}

/// Sends `signal` to the container's main process, and waits until that process ends. The main process is the first
/// one, from `lowest_pid` on, whose parent is outside the PID namespace. `lowest_pid` serves to skip the sandbox
/// process, which comes first in a shared namespace.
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
