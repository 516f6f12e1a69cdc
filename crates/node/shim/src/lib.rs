//! Isopod's containerd shim: one single-threaded process for each pod.

use std::process::ExitCode;

/// Runs the shim with the arguments of this process.
pub fn main() -> ExitCode {
    eprintln!("this build of the shim does not serve the task API");
    ExitCode::FAILURE
}

pub mod cgroup;
pub mod pause;
