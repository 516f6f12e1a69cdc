//! A client's socket, with fewer and cheaper system calls than hyper and rustls would make.

use std::io::{self, IoSlice};
use std::os::fd::{AsRawFd, RawFd};
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};

use bytes::{Buf, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

/// rustls would read an upload in pieces of 4 KiB.
const AHEAD_BYTES: usize = 64 << 10;

pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

pub struct Socket {
    stream: TcpStream,
    /// Exists from a read that fills the reader's buffer until the socket is empty.
    ahead: Option<BytesMut>,
}

impl Socket {
    pub fn new(stream: TcpStream) -> Socket {
        Socket { stream, ahead: None }
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let is_small = buffer.remaining() < AHEAD_BYTES;
        let Some(ahead) = this.ahead.as_mut().filter(|ahead| is_small || !ahead.is_empty()) else {
            this.ahead = None;
            ready!(Pin::new(&mut this.stream).poll_read(context, buffer))?;
            this.ahead = (buffer.remaining() == 0).then(BytesMut::new);
            return Poll::Ready(Ok(()));
        };

        if ahead.is_empty() {
            ahead.reserve(AHEAD_BYTES);
            if pin!(this.stream.read_buf(ahead)).poll(context)?.is_pending() {
                this.ahead = None;
                return Poll::Pending;
            }
        }

        let length = ahead.len().min(buffer.remaining());
        buffer.put_slice(&ahead[..length]);
        ahead.advance(length);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let stream = Pin::new(&mut self.get_mut().stream);
        match slices {
            // Unlike `writev`, `send` takes no detour through the kernel's checks for files.
            [bytes] => stream.poll_write(context, bytes),
            _ => stream.poll_write_vectored(context, slices),
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

impl AsRawFd for Socket {
    fn as_raw_fd(&self) -> RawFd {
        self.stream.as_raw_fd()
    }
}
