//! A netlink socket subscribed to multicast groups.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::task::{Context, Poll, Waker};

use netlink::{DATAGRAM_BYTES_MAX, Message, Protocol, messages, open_socket};
use nix::sys::socket::{MsgFlags, SockFlag, recv, setsockopt, sockopt};
use socket2::{SockFilter, SockRef};
use tokio::io::unix::AsyncFd;

/// The receive buffer size. Only a limit: just the queued events use memory.
const BACKLOG_BYTES: usize = 8 << 20;

/// Where a message about a link, an address or a neighbour has the link's index, counted from the netlink header.
const LINK_INDEX_OFFSET: u32 = 20;

pub struct Events {
    socket: AsyncFd<OwnedFd>,
    buffer: Vec<u8>,
}

impl Events {
    /// Subscribes to the groups (by number) in the network namespace of the calling thread.
    pub fn open(protocol: Protocol, groups: &[u32]) -> io::Result<Events> {
        let mask = groups.iter().fold(0, |mask, group| mask | 1 << (group - 1));
        let fd = open_socket(protocol, SockFlag::SOCK_NONBLOCK, mask)?;
        // Exceeding the system limit needs privileges; without them the size is capped at that limit.
        if setsockopt(&fd, sockopt::RcvBufForce, &BACKLOG_BYTES).is_err() {
            setsockopt(&fd, sockopt::RcvBuf, &BACKLOG_BYTES)?;
        }
        // SAFETY: the descriptor is owned by what is registered, which neither replaces nor closes it.
        let socket = unsafe { AsyncFd::register(fd) }?;
        Ok(Events { socket, buffer: vec![0; DATAGRAM_BYTES_MAX] })
    }

    /// Has the kernel drop the events of all other links, so that they wake nobody. For groups of links, addresses and
    /// neighbours only.
    pub fn keep_only_links(&self, indexes: &[u32]) -> io::Result<()> {
        let load = (libc::BPF_LD | libc::BPF_W | libc::BPF_ABS) as u16;
        let jump_if_equal = (libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K) as u16;
        let keep_bytes = libc::BPF_RET as u16;

        let mut program = vec![SockFilter::new(load, 0, 0, LINK_INDEX_OFFSET)];
        for index in indexes {
            // A filter loads words in network order, but netlink writes them in the host's.
            program.push(SockFilter::new(jump_if_equal, 0, 1, index.to_be()));
            program.push(SockFilter::new(keep_bytes, 0, 0, u32::MAX));
        }
        program.push(SockFilter::new(keep_bytes, 0, 0, 0));
        SockRef::from(self.socket.get_ref()).attach_filter(&program)
    }

    /// Waits until there are events. Safe to cancel.
    pub async fn ready(&mut self) -> io::Result<()> {
        self.socket.readable().await.map(drop)
    }

    /// Passes every queued event to `each`. Returns `false` if the buffer overflowed and the kernel dropped events.
    pub fn drain(&mut self, mut each: impl FnMut(Message<'_>)) -> io::Result<bool> {
        let mut complete = true;
        // Poll before reading, so that events arriving meanwhile make the socket ready again.
        let mut context = Context::from_waker(Waker::noop());
        let ready = self.socket.poll_read_ready(&mut context);
        loop {
            match recv(self.socket.get_ref().as_raw_fd(), &mut self.buffer, MsgFlags::empty()) {
                Ok(length) => {
                    for (_, message) in messages(&self.buffer[..length]).flatten() {
                        each(message);
                    }
                }
                Err(nix::Error::EAGAIN) => break,
                Err(nix::Error::ENOBUFS) => complete = false,
                Err(nix::Error::EINTR) => {}
                Err(error) => return Err(error.into()),
            }
        }
        if let Poll::Ready(Ok(mut ready)) = ready {
            ready.clear_ready();
        }
        Ok(complete)
    }
}
