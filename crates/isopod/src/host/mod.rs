//! The machine and this process on it: directories, locks, systemd, kernel settings, memory and output.

pub mod allocator;
pub mod forwarding;
pub mod heap;
pub mod isolation;
pub mod limits;
pub mod log_files;
pub mod namespaces;
pub mod node_cleanup;
pub mod node_lock;
pub mod output;
pub mod panics;
pub mod process;
pub mod progress;
pub mod purge;
pub mod release;
pub mod requirements;
#[cfg(test)]
pub mod rerun;
pub mod restart;
pub mod run_dir;
pub mod unit;
pub mod watchdog;
pub mod witness;
