//! Relays and closes upgraded connections without losing their last bytes.
//!
//! A socket that is closed answers the peer's next byte with a reset, and the kernel then discards what it has not sent
//! yet. Clients of exec send pings, and on a slow line megabytes are still unsent when the command ends. So a
//! connection stays open until its peer has closed it.

use std::os::fd::{AsRawFd, RawFd};
use std::pin::pin;
use std::time::Duration;

use futures::FutureExt;
use futures::future::{Either, maybe_done, select};
use netwatch::send_queue::is_sending;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::timeout;

/// How long a client may take to read what the kernel still holds when the output has ended.
pub const CLIENT_DRAIN_TIMEOUT: Duration = Duration::from_secs(600);
/// How long a backend may take to read the last input of a client that has left.
pub const BACKEND_DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// The kernel has no event for a send queue that has become empty.
const SEND_QUEUE_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A buffer grows to its maximum only under load, because a proxy holds thousands of quiet connections.
const BUFFER_BYTES_MIN: usize = 4 << 10;
const BUFFER_BYTES_MAX: usize = 32 << 10;

/// Signals the end of the stream, then discards what the peer sends until it closes too, or until `limit`.
pub async fn drain_and_close(mut stream: impl AsyncRead + AsyncWrite + Unpin, limit: Duration) {
    let draining = async {
        stream.shutdown().await?;
        tokio::io::copy(&mut stream, &mut tokio::io::sink()).await
    };
    // After an error or the timeout, closing is all that is left to do.
    let _ = timeout(limit, draining).await;
}

/// Copies bytes both ways. The client gets all of the backend's output, also if the backend refuses further input.
pub async fn relay(
    mut client: impl AsyncRead + AsyncWrite + Unpin,
    mut backend: impl AsyncRead + AsyncWrite + Unpin,
) {
    if exchange(&mut client, &mut backend).await == End::ReadFailed {
        drop(backend);
        drain_and_close(client, CLIENT_DRAIN_TIMEOUT).await;
    }
}

/// Copies bytes both ways, for any protocol over TCP. When one side fails, the other gets all that it had sent, and is
/// then closed. Unlike [`relay`] it discards no input meanwhile: a peer that only writes, as a log shipper does, would
/// not notice that.
pub async fn relay_tcp(
    client: impl AsyncRead + AsyncWrite + AsRawFd,
    backend: impl AsyncRead + AsyncWrite + AsRawFd,
) {
    let sockets = [client.as_raw_fd(), backend.as_raw_fd()];
    relay_wrapped_tcp(client, backend, &sockets).await;
}

/// Like [`relay_tcp`], for streams that hide their sockets. It waits for the delivery of the last bytes only on `sockets`.
pub async fn relay_wrapped_tcp(
    client: impl AsyncRead + AsyncWrite,
    backend: impl AsyncRead + AsyncWrite,
    sockets: &[RawFd],
) {
    let (mut from_client, mut to_client) = tokio::io::split(client);
    let (mut from_backend, mut to_backend) = tokio::io::split(backend);

    let input = pin!(copy_and_shut_down(&mut from_client, &mut to_backend));
    let output = pin!(copy_and_shut_down(&mut from_backend, &mut to_client));
    let (first, other) = match select(input, output).await {
        Either::Left((end, other)) => (end, Either::Left(other)),
        Either::Right((end, other)) => (end, Either::Right(other)),
    };
    match first {
        End::Complete => {
            if other.await == End::Complete {
                return;
            }
        }
        End::WriteFailed => {
            let _ = timeout(CLIENT_DRAIN_TIMEOUT, other).await;
        }
        End::ReadFailed => {}
    }

    let delivered = async {
        while sockets.iter().any(|socket| is_sending(*socket)) {
            tokio::time::sleep(SEND_QUEUE_POLL_INTERVAL).await;
        }
    };
    let _ = timeout(CLIENT_DRAIN_TIMEOUT, delivered).await;
}

async fn copy_and_shut_down(from: &mut (impl AsyncRead + Unpin), to: &mut (impl AsyncWrite + Unpin)) -> End {
    let end = copy(from, to).await;
    if end == End::Complete && to.shutdown().await.is_err() {
        return End::WriteFailed;
    }
    end
}

/// Why one direction ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum End {
    Complete,
    ReadFailed,
    WriteFailed,
}

/// Runs both directions, and returns why the backend's output ended.
async fn exchange(client: impl AsyncRead + AsyncWrite, backend: impl AsyncRead + AsyncWrite) -> End {
    let (mut from_client, mut to_client) = tokio::io::split(client);
    let (mut from_backend, mut to_backend) = tokio::io::split(backend);

    let mut input = pin!(maybe_done(async {
        match copy(&mut from_client, &mut to_backend).await {
            End::WriteFailed => copy(&mut from_client, &mut tokio::io::sink()).await,
            End::Complete => to_backend.shutdown().map(|_| End::Complete).await,
            // After an orderly shutdown, the next relay would go on waiting for output that nobody reads.
            End::ReadFailed => End::ReadFailed,
        }
    }));
    let client_lost = async {
        input.as_mut().await;
        match input.as_mut().output_mut().copied() {
            Some(End::ReadFailed) => tokio::time::sleep(BACKEND_DRAIN_TIMEOUT).await,
            _ => std::future::pending().await,
        }
    };
    let end = tokio::select! {
        end = copy(&mut from_backend, &mut to_client) => end,
        () = client_lost => return End::WriteFailed,
    };

    let limit = match end {
        End::Complete => CLIENT_DRAIN_TIMEOUT,
        End::WriteFailed => BACKEND_DRAIN_TIMEOUT,
        End::ReadFailed => return end,
    };
    let _ = timeout(limit, futures::future::join(to_client.shutdown(), input)).await;
    end
}

async fn copy(from: &mut (impl AsyncRead + Unpin), to: &mut (impl AsyncWrite + Unpin)) -> End {
    let mut buffer = vec![0; BUFFER_BYTES_MIN];
    loop {
        let length = match from.read(&mut buffer).await {
            Ok(0) => return End::Complete,
            Ok(length) => length,
            Err(_) => return End::ReadFailed,
        };
        if to.write_all(&buffer[..length]).await.is_err() || to.flush().await.is_err() {
            return End::WriteFailed;
        }
        if length == buffer.len() {
            buffer.resize(BUFFER_BYTES_MAX, 0);
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::duplex;
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    #[tokio::test]
    async fn a_client_that_keeps_sending_gets_all_output_of_a_backend_that_has_closed() {
        const SIZE: usize = 8 << 20;
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (mut backend, far) = duplex(SIZE);
        backend.write_all(&vec![0; SIZE]).await.unwrap();
        drop(backend);
        let relaying = tokio::spawn(relay(listener.accept().await.unwrap().0, far));

        let mut received = 0;
        while let length @ 1.. = client.read(&mut [0; 8192]).await.unwrap() {
            received += length;
            client.write_all(b"ping").await.unwrap();
        }

        assert_eq!(received, SIZE);
        drop(client);
        relaying.await.unwrap();
    }

    #[tokio::test]
    async fn either_side_may_answer_after_the_other_has_closed_its_half() {
        for client_first in [true, false] {
            let (client, near) = duplex(64);
            let (backend, far) = duplex(64);
            let relaying = tokio::spawn(relay(near, far));
            let (mut first, mut second) = if client_first { (client, backend) } else { (backend, client) };

            first.shutdown().await.unwrap();
            second.read_to_end(&mut Vec::new()).await.unwrap();
            second.write_u8(7).await.unwrap();
            drop(second);

            assert_eq!(first.read_u8().await.unwrap(), 7);
            relaying.await.unwrap();
        }
    }

    #[tokio::test]
    async fn endless_output_ends_when_the_client_leaves() {
        let (client, near) = duplex(64);
        drop(client);
        relay(near, tokio::io::join(tokio::io::repeat(0), tokio::io::sink())).await;
    }

    async fn tcp_pair() -> (TcpStream, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let near = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        (near, listener.accept().await.unwrap().0)
    }

    #[tokio::test]
    async fn a_tcp_peer_gets_the_last_bytes_of_a_closed_one_and_then_its_writes_fail() {
        const SIZE: usize = 512 << 10;
        for client_closes in [false, true] {
            let (client, near) = tcp_pair().await;
            let (backend, far) = tcp_pair().await;
            let relaying = tokio::spawn(relay_tcp(near, far));
            let (mut closing, mut slow) = if client_closes { (client, backend) } else { (backend, client) };
            slow.set_nodelay(true).unwrap();

            closing.write_all(&vec![0; SIZE]).await.unwrap();
            while is_sending(closing.as_raw_fd()) {
                tokio::task::yield_now().await;
            }
            drop(closing);

            let mut received = 0;
            while let Ok(length @ 1..) = slow.read(&mut [0; 1024]).await {
                received += length;
                let _ = slow.write_all(b"ping").await;
                tokio::task::yield_now().await;
            }

            assert_eq!(received, SIZE);
            relaying.await.unwrap();
            assert!(slow.write_all(&vec![0; 16 * SIZE]).await.is_err());
        }
    }
}
