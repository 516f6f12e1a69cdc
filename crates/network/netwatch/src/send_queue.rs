//! What the kernel has yet to deliver for a TCP socket.

use std::os::fd::RawFd;

use nix::sys::socket::{SockaddrStorage, getpeername};

/// Whether a socket is still connected, and holds data that its peer has not acknowledged.
pub fn is_sending(socket: RawFd) -> bool {
    let mut queued: libc::c_int = 0;
    // SAFETY: this request writes one int, and changes nothing else. If it fails, `queued` stays 0.
    unsafe { libc::ioctl(socket, libc::TIOCOUTQ, &raw mut queued) };
    queued > 0 && getpeername::<SockaddrStorage>(socket).is_ok()
}
