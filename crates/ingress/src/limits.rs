//! What clients and endpoints may take up. docs/networking.md lists these.

use std::os::fd::AsRawFd;
use std::time::Duration;

use nix::sys::resource::{Resource, getrlimit};

pub const HEADERS_MAX: usize = 256;
pub const HEADER_BYTES_MAX: u32 = 128 << 10;
/// Connections of clients, on both ports together.
pub const CONNECTIONS_MAX: usize = 40_000;
pub const HANDSHAKE_WITHIN: Duration = Duration::from_secs(10);
pub const HEADERS_WITHIN: Duration = Duration::from_secs(30);
/// How long a client may send nothing of a request's body, or take nothing of a response.
pub const STALLED_MAX: Duration = Duration::from_secs(120);

/// The shares of the process's file descriptors, in percent, beyond which no more connections of clients and to
/// endpoints are kept. The rest is left to the other components.
pub const CLIENTS_SHARE: u64 = 50;
pub const ENDPOINTS_SHARE: u64 = 80;

/// Whether so many descriptors were in use when `socket` was opened. The kernel gives out the lowest free number.
pub fn exceeds(socket: &impl AsRawFd, percent: u64) -> bool {
    let limit = getrlimit(Resource::RLIMIT_NOFILE).map_or(u64::MAX, |(soft, _)| soft);
    u64::from(socket.as_raw_fd().unsigned_abs()) >= limit / 100 * percent
}
