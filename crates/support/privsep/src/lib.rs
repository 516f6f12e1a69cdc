//! Privilege separation: runs a component that faces the network in a confined child process.
//!
//! The child has no credentials, and no files except a `scratch` file. Over a Unix socket, the parent binds ports for
//! the child, records the child's events, and feeds the child's informers with the objects that a [`Gate`] lets
//! through. The child is the listening end of that socket. So the child outlives its parent, keeps its informers' last
//! state, and is found by the next parent.
//!
//! In the parent, `keeper` adopts, starts and replaces the child, and `session` answers the child's requests. In the
//! child, `confine` drops the privileges, `seccomp` limits the system calls, and `child` is the other end of the
//! session. `directory` holds the children's sockets and their root directory. The parent's `watchdog` checks that the
//! child's `roll_call` answers.
//!
//! If the running child belongs to another release of Isopod, the parent only asks it to hand over its sockets. A
//! system call that children have not made before needs a line in `seccomp.rs`.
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

pub use child::{bind_udp, connect, listen_tcp, passed_connections, serving};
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
