//! Listening sockets.

use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};

use nix::sys::stat::fstat;
use serde::{Deserialize, Serialize};
use socket2::{Domain, SockRef, Socket, Type};

/// Connections that may wait to be accepted, as they do while a child is restarted.
const BACKLOG: i32 = 4096;
/// Connections that the parent has accepted for the child, and that may wait in either process.
pub const PASSED_MAX: usize = 16;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Port {
    pub address: SocketAddr,
    pub is_udp: bool,
}

impl Port {
    pub fn bind(self) -> io::Result<OwnedFd> {
        let kind = if self.is_udp { Type::DGRAM } else { Type::STREAM };
        let socket = Socket::new(Domain::for_address(self.address), kind, None)?;
        socket.set_nonblocking(true)?;
        // For UDP it would let two programs have the port.
        socket.set_reuse_address(!self.is_udp)?;
        socket.bind(&self.address.into())?;
        if !self.is_udp {
            socket.listen(BACKLOG)?;
        }
        Ok(socket.into())
    }

    /// What the kernel says of a socket.
    pub fn of(socket: &OwnedFd) -> Option<Port> {
        let socket = SockRef::from(socket);
        let address = socket.local_addr().ok()?.as_socket()?;
        Some(Port { address, is_udp: socket.r#type().ok()? == Type::DGRAM })
    }
}

/// Refers to a socket without keeping it open: its user closes the port by dropping it.
pub struct WeakSocket {
    number: RawFd,
    inode: libc::ino_t,
}

impl WeakSocket {
    pub fn new(socket: &OwnedFd) -> io::Result<WeakSocket> {
        Ok(WeakSocket { number: socket.as_raw_fd(), inode: fstat(socket)?.st_ino })
    }

    pub fn upgrade(&self) -> Option<OwnedFd> {
        // SAFETY: the call fails if the number is not open, and changes nothing of what it may stand for by now.
        let copy = unsafe { libc::fcntl(self.number, libc::F_DUPFD_CLOEXEC, 0) };
        // SAFETY: nothing else knows the copy.
        let copy = (copy >= 0).then(|| unsafe { OwnedFd::from_raw_fd(copy) })?;
        fstat(&copy).is_ok_and(|status| status.st_ino == self.inode).then_some(copy)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_weak_socket_ends_with_its_socket_even_if_the_number_is_used_again() {
        let port = Port { address: ([127, 0, 0, 1], 0).into(), is_udp: true };
        let socket = port.bind().unwrap();
        let weak = WeakSocket::new(&socket).unwrap();
        assert_eq!(Port::of(&weak.upgrade().unwrap()).unwrap(), Port::of(&socket).unwrap());
        drop(socket);
        let _next = port.bind().unwrap();
        assert!(weak.upgrade().is_none());
    }
}
