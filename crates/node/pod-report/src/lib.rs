//! Collects a diagnostic [`Report`] of what a node sees of one container and its pod. The kubelet sends the report to
//! `isopod why`.
//!
//! Whoever may read the pod's log may ask for a report, so a report holds no value of an environment variable, no
//! command line and no content of a volume. Apart from the pod worker's [`Progress`], everything is read when the
//! report is requested.
//!
//! The kubelet sends the report through `pods/log`. `files` resolves every path inside the container. It runs on a
//! thread that `bounded` can abandon if a file system hangs.
//!
//! # Invariants
//!
//! - A field that was not observed is `None`, never an empty value.

#![forbid(unsafe_code)]

mod bounded;
mod cgroup;
mod collect;
mod devices;
mod files;
mod names;
mod process;
mod progress;
mod query;
mod report;
mod sockets;
mod usage;
mod variables;

pub use cgroup::oom_kills;
pub use collect::Sources;
pub use progress::{Progress, Underway};
pub use query::{InvalidQuery, PARAMETER, Query};
pub use report::*;

/// The waiting message of a container whose program runs, but whose postStart hook has not ended. The pod's status has
/// no other field that tells such a container from one that has not started.
pub const POST_START_RUNS: &str = "the container has started, and its postStart hook has not ended";
