//! Isopod's dealings with the Linux machine and with its own process: directories, locks, systemd, namespaces, kernel
//! settings, memory and command-line arguments.

mod backtrace;
pub mod departure;
pub mod descriptors;
pub mod dns_relay;
pub mod forwarding;
pub mod go_flags;
pub mod heap;
pub mod isolation;
pub mod limits;
pub mod log_files;
pub mod namespaces;
pub mod node_cleanup;
pub mod node_lock;
mod notification;
pub mod on_trial;
pub mod panics;
pub mod privileges;
pub mod process;
pub mod progress;
pub mod purge;
#[cfg(test)]
mod rerun;
pub mod restart;
pub mod run_dir;
pub mod unit;
pub mod unit_variables;
pub mod witness;

/// The default directory for persistent state, for a cluster without `--name`.
pub const DATA_DIR: &str = "/var/lib/isopod";
/// The default directory for sockets and PID files, for a cluster without `--name`.
pub const RUN_DIR: &str = "/run/isopod";
