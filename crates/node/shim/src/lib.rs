//! Isopod's containerd shim: one single-threaded process for each pod, in place of `containerd-shim-runc-v2`.
//!
//! containerd runs the program with `start` for each container and gets the address of the pod's server
//! (`bootstrap`). The server (`server`) answers the task API (`task`) by running an OCI runtime (`runtime`).
//! When a container's connection to the server ends, containerd runs the program with `delete` (`cleanup`).
//!
//! Options, socket names and bundle files are the same as in containerd's own shim. `stdio` copies the containers'
//! streams, `cgroup` reads statistics and OOM kills, and `pause` starts a sandbox without the OCI runtime. The tests
//! with containerd are in `pod-helper/tests/shim`.
//!
//! A container's exit is announced after its start, its OOM kills and the exits of its other processes. The
//! announcement waits up to five seconds for the container's output to be read.
//!
//! The shim does not use containerd's Rust crates. With a pod's two connections, an empty shim on `containerd-shim`
//! 0.12 (synchronous, unoptimized) has 20 threads and 0.49 MB of private memory. This one has one thread and 0.12
//! MB, or 0.19 to 0.26 MB with a running pod. Its messages are declared by hand, so that the pod helper's build
//! needs no code generator.
//!
//! # Invariants
//!
//! - A slow runtime call or mount blocks no other container.
//! - An unknown exit code is never reported as 0.

mod bootstrap;
mod bundle;
mod cgroup;
mod children;
mod cleanup;
mod deadline;
mod error;
mod events;
mod exec_fifo;
mod executor;
mod exits;
mod flags;
mod log;
mod messages;
mod options;
mod pause;
mod rootfs;
mod runtime;
mod server;
mod socket;
mod stdio;
mod task;
mod ttrpc;

use std::io::Write;
use std::process::ExitCode;

use error::{Context, Result};
use flags::{Action, Flags};

const PROGRAM: &str = "containerd-shim-isopod-v2";
const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Runs the shim with the arguments of this process, which must have a single thread.
pub fn main() -> ExitCode {
    match run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            let _ = writeln!(std::io::stderr(), "{PROGRAM}: {error}");
            ExitCode::FAILURE
        }
    }
}

fn run() -> Result<()> {
    let flags = Flags::parse(std::env::args().skip(1))?;
    log::set_debug(flags.debug);

    let answer = match flags.action {
        Action::Serve => return server::run(&flags),
        Action::Start => bootstrap::start(&flags)?,
        Action::Delete => cleanup::run(&flags)?,
        Action::Info => bootstrap::info()?,
        Action::Version => format!("{PROGRAM}:\n  Version:  {VERSION}\n").into_bytes(),
    };

    let mut stdout = std::io::stdout();
    stdout.write_all(&answer).and_then(|()| stdout.flush()).context("failed to answer containerd")
}
