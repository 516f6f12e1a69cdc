//! Privilege separation: runs a component that faces the network in a confined child process.
//!
//! The child has no credentials and no files but `scratch`. Over a Unix socket its parent binds ports for it, records its events, and
//! feeds its informers with what a [`Gate`] lets through. The child listens on that socket, so it outlives its parent,
//! keeps its informers' last state, and is found by the next one.
//!
//! In the parent, `keeper` adopts, starts and replaces the child, and `session` answers it. In the child, `confine` drops
//! the privileges, `seccomp` limits the system calls, and `child` is the other end of the session.
//! `directory` is what both see of the file system. The parent's `watchdog` checks that the child's `roll_call` answers.
//!
//! A child of another release is only asked for its sockets. A system call that is new to a child needs a line in
//! `seccomp.rs`.
//!
//! # Invariants
//!
//! - The parent trusts nothing that the child says.
//! - A child that only waits for a processor or a disk is not restarted.

mod child;
mod confine;
mod directory;
mod error;
mod gate;
mod keeper;
mod messages;
mod outbox;
mod output;
mod roll_call;
mod scratch;
mod seccomp;
mod session;
mod silence;
mod sockets;
mod tcp_info;
mod watchdog;
mod wire;

pub use child::{bind_udp, connect, listen_tcp, serving};
pub use confine::confine;
pub use directory::Directory;
pub use error::Error;
pub use gate::{Gate, WatchId};
pub use keeper::{Keeper, Role};
pub use roll_call::{RollCall, report_upstream_down};
pub use scratch::scratch_file;
pub use silence::silent_nodes;
pub use tcp_info::{TcpInfo, tcp_info};
pub use watchdog::Health;
