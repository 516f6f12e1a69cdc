//! What clients and endpoints may take up. docs/reference/ingress.md lists these.

use std::os::fd::AsRawFd;
use std::time::Duration;

use nix::sys::resource::{Resource, getrlimit};

pub const HEADERS_MAX: usize = 256;
pub const HEADER_BYTES_MAX: u32 = 128 << 10;
/// Connections of clients, on both ports together.
const CONNECTIONS_MAX: u64 = 40_000;
pub const HANDSHAKE_WITHIN: Duration = Duration::from_secs(10);
pub const HEADERS_WITHIN: Duration = Duration::from_secs(30);
/// How long a client may send nothing of a request's body, or take nothing of a response.
pub const STALLED_MAX: Duration = Duration::from_secs(120);
pub const CONNECT_WITHIN: Duration = Duration::from_secs(5);
/// The memory of one buffered body, a power of two, and how many bodies get any.
pub const SPOOL_MEMORY_BYTES: usize = 256 << 10;
pub const SPOOLS_IN_MEMORY_MAX: usize = 128;
/// The disk space of all buffered bodies.
pub const SPOOL_BYTES_MAX: u64 = 16 << 30;
/// With less free space, they get only [`SPOOL_BYTES_ASSURED`], so that visitors cannot have pods evicted.
pub const DISK_FREE_PERCENT_MIN: u64 = 16;
pub const SPOOL_BYTES_ASSURED: u64 = 256 << 20;
pub const BUFFERED_WITHIN: Duration = Duration::from_secs(6 * 3600);
/// Clients of one UDP listener.
pub const FLOWS_MAX: usize = 4096;
pub const FLOW_IDLE_MAX: Duration = Duration::from_secs(120);

/// The share of the process's file descriptors, in percent, that clients may hold.
const CLIENTS_SHARE: u64 = 50;
/// With so many in use, no further connection to an endpoint is kept. The rest is left to the other components.
const ENDPOINTS_SHARE: u64 = 80;

fn descriptors(percent: u64) -> u64 {
    getrlimit(Resource::RLIMIT_NOFILE).map_or(u64::MAX, |(soft, _)| soft) / 100 * percent
}

/// How many connections of clients are kept.
pub fn connections_max() -> usize {
    descriptors(CLIENTS_SHARE).min(CONNECTIONS_MAX) as usize
}

/// Whether descriptors were scarce when `socket` was opened. The kernel gives out the lowest free number.
pub fn is_one_too_many(socket: &impl AsRawFd) -> bool {
    u64::from(socket.as_raw_fd().unsigned_abs()) >= descriptors(ENDPOINTS_SHARE)
}
