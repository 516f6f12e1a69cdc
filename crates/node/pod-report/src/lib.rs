//! What a node sees of one container and its pod: the [`Report`] that a kubelet sends, and how it is collected.
//!
//! Whoever may read the pod's log may ask, so a report holds no value of a variable, no command line and no content of
//! a volume. Apart from the worker's [`Progress`], everything is read when it is asked for.
//!
//! The kubelet sends it through `pods/log`. `files` resolves every path inside the container, on a thread that
//! `bounded` can leave behind.
//!
//! # Invariants
//!
//! - What was not observed is `None`, never empty.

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
mod variables;

pub use cgroup::oom_kills;
pub use collect::Sources;
pub use progress::{Progress, Underway};
pub use query::{InvalidQuery, PARAMETER, Query};
pub use report::*;
