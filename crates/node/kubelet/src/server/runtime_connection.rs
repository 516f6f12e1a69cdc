//! The connection to the runtime's streaming server.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use netwatch::local_peer::LocalPeer;
use tokio::io::{AsyncWrite, Join};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};

pub async fn connect(address: &str) -> io::Result<Join<OwnedReadHalf, RuntimeInput>> {
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    let peer = LocalPeer::of(stream.local_addr()?, stream.peer_addr()?).inspect_err(log_unknown_state).ok();

    let (output, input) = stream.into_split();
    Ok(tokio::io::join(output, RuntimeInput { stream: input, peer }))
}

/// The sending half of the connection, which refuses writes once the runtime has closed its end.
///
/// A runtime closes its socket as soon as the command ends, with megabytes of output still queued if the client is slow.
/// One more ping or keystroke would make the kernel discard them. The FIN waits behind that output, so only the state
/// of the runtime's socket shows the close in time.
pub struct RuntimeInput {
    stream: OwnedWriteHalf,
    peer: Option<LocalPeer>,
}

impl RuntimeInput {
    fn is_closing(&mut self) -> bool {
        let Some(peer) = &mut self.peer else { return false };
        peer.is_closing().unwrap_or_else(|error| {
            log_unknown_state(&error);
            self.peer = None;
            false
        })
    }
}

fn log_unknown_state(error: &io::Error) {
    tracing::debug!(%error, "cannot read the state of the runtime's streaming socket");
}

impl AsyncWrite for RuntimeInput {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        if self.is_closing() {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        // A TCP stream has no buffer of its own.
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn input_after_the_runtime_has_closed_costs_no_output() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let mut connection = connect(&address).await.unwrap();
        let (mut runtime, _) = listener.accept().await.unwrap();
        connection.write_u8(1).await.unwrap();
        runtime.read_u8().await.unwrap();

        let mut sent = runtime.write(b"output").await.unwrap();
        while let Ok(length) = runtime.try_write(&[0; 65536]) {
            sent += length;
        }
        drop(runtime);

        connection.write_u8(2).await.unwrap_err();
        assert_eq!(connection.read_to_end(&mut Vec::new()).await.unwrap(), sent);
    }
}
