//! A connection to an endpoint that fails when the endpoint's machine is dead, which TCP takes 15 minutes to conclude.
//!
//! It needs two signs: the connection gets no acknowledgements, and [`Health`] has the endpoint as dead.
//! `TCP_USER_TIMEOUT` would also end an upload to an application that is only slow to read.

use std::borrow::Borrow;
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::os::fd::{AsRawFd, RawFd};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use privsep::tcp_info;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Sleep, sleep};

use crate::confined::connecting;
use crate::confined::health::Health;

const LOOK_AGAIN: Duration = Duration::from_millis(500);
/// With nine probes, the kernel ends an idle connection to a dead machine after 28 seconds.
const USUAL_KEEPALIVE: TcpKeepalive =
    TcpKeepalive::new().with_time(Duration::from_secs(10)).with_interval(Duration::from_secs(2));
const URGENT_KEEPALIVE: TcpKeepalive =
    TcpKeepalive::new().with_time(Duration::from_secs(1)).with_interval(Duration::from_secs(1));
/// Retransmissions or keepalive probes in a row. Three retransmissions take 1.4 seconds on a local network.
const UNANSWERED_MAX: u8 = 3;

pub struct Monitored {
    stream: TcpStream,
    address: SocketAddr,
    health: Arc<Health>,
    /// An idle connection has none.
    timer: Option<Pin<Box<Sleep>>>,
    /// Whether nothing was read since the last write.
    awaits_reply: bool,
    is_urgent: bool,
    is_broken: bool,
}

impl Monitored {
    pub fn new(stream: TcpStream, address: SocketAddr, health: Arc<Health>) -> Monitored {
        // The socket still works if this fails.
        let _ = SockRef::from(&stream).set_tcp_keepalive(&USUAL_KEEPALIVE);
        Monitored {
            stream,
            address,
            health,
            timer: None,
            awaits_reply: false,
            is_urgent: false,
            is_broken: false,
        }
    }

    fn before_write(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        self.awaits_reply = true;
        self.timer.get_or_insert_with(|| Box::pin(sleep(LOOK_AGAIN)));
        self.monitor(context)
    }

    fn monitor(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        while self.timer.as_mut().is_some_and(|timer| timer.as_mut().poll(context).is_ready()) {
            self.timer = self.look().then(|| Box::pin(sleep(LOOK_AGAIN)));
        }
        if self.is_broken { Err(io::ErrorKind::HostUnreachable.into()) } else { Ok(()) }
    }

    /// Returns whether to look again.
    fn look(&mut self) -> bool {
        let info = tcp_info(&self.stream);
        let unanswered = info.retransmits.max(info.probes);
        let is_dead = self.health.is_dead(self.address);
        let socket = SockRef::from(&self.stream);

        if is_dead && unanswered >= UNANSWERED_MAX {
            // Discards what is queued, so that a request that was given up does not arrive when the machine returns.
            let _ = socket.set_linger(Some(Duration::ZERO));
            // A relay waits for the delivery of the last bytes until the kernel gives up too.
            let _ = socket.set_tcp_user_timeout(Some(Duration::from_millis(1)));
            self.is_broken = true;
            return false;
        }
        if !is_dead && unanswered > 1 {
            connecting::check(&self.health, self.address);
        }

        // If the machine died after it acknowledged the request, only keepalive probes go unanswered.
        let is_waiting = self.awaits_reply || info.unacked > 0;
        if self.is_urgent != (is_dead && is_waiting) {
            self.is_urgent = !self.is_urgent;
            let _ =
                socket.set_tcp_keepalive(if self.is_urgent { &URGENT_KEEPALIVE } else { &USUAL_KEEPALIVE });
        }
        is_waiting
    }
}

impl Drop for Monitored {
    fn drop(&mut self) {
        // The visitor has given up, and the next one may be no more patient.
        if self.awaits_reply && !self.is_broken && tcp_info(&self.stream).unacked > 0 {
            connecting::check(&self.health, self.address);
        }
    }
}

impl AsyncRead for Monitored {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let outcome = Pin::new(&mut self.stream).poll_read(context, buffer);
        if outcome.is_ready() {
            self.awaits_reply = false;
        } else {
            self.monitor(context)?;
        }
        outcome
    }
}

impl AsyncWrite for Monitored {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.before_write(context)?;
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.before_write(context)?;
        Pin::new(&mut self.stream).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

impl Borrow<TcpStream> for Monitored {
    fn borrow(&self) -> &TcpStream {
        &self.stream
    }
}

impl AsRawFd for Monitored {
    fn as_raw_fd(&self) -> RawFd {
        self.stream.as_raw_fd()
    }
}
