//! Relays `exec` and `attach` over SPDY, and reports a session that is cut short as failed.
//!
//! Clients of SPDY take a connection that closes without an exit status for success, and exit with 0.

use std::io;
use std::pin::pin;
use std::time::Duration;

use bytes::{BufMut, BytesMut};
use http::{HeaderMap, header};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio_util::sync::CancellationToken;
use transport::relay::{BACKEND_DRAIN_TIMEOUT, relay};

/// The stream of the exit status. It is the first that client-go opens.
const STATUS_STREAM: u32 = 1;
const HEADER_BYTES: usize = 8;
const BUFFER_BYTES: usize = 32 << 10;
/// How long a server that is stopping waits for the client to read the status.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

const INTERRUPTED: &str = concat!(
    r#"{"metadata":{},"status":"Failure","message":"the session ended without an exit status: its credentials "#,
    r#"were revoked, the API server stopped, or the node went away; the output may be incomplete"}"#
);

/// Whether a response upgrades to SPDY, with a protocol in which every session ends with a status.
pub fn is_negotiated(response: &HeaderMap) -> bool {
    let text = |name: &str| response.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
    text(header::UPGRADE.as_str()).eq_ignore_ascii_case("SPDY/3.1")
        && matches!(text("x-stream-protocol-version"), "v4.channel.k8s.io" | "v5.channel.k8s.io")
}

/// Relays a session. At `ending` the backend is disconnected at once, whether or not the client reads.
pub async fn run(
    client: impl AsyncRead + AsyncWrite + Unpin,
    backend: impl AsyncRead + AsyncWrite,
    ending: impl Future<Output = ()>,
    shutdown: &CancellationToken,
) {
    let (near, far) = tokio::io::duplex(BUFFER_BYTES);
    let mut client_side = pin!(relay(client, near));
    let mut backend_side = pin!(exchange(far, backend, ending));

    let session = async {
        tokio::select! {
            () = &mut backend_side => client_side.await,
            () = &mut client_side => {
                let _ = tokio::time::timeout(BACKEND_DRAIN_TIMEOUT, backend_side).await;
            }
        }
    };
    let stopped = async {
        shutdown.cancelled().await;
        tokio::time::sleep(SHUTDOWN_TIMEOUT).await;
    };
    tokio::select! {
        () = session => {}
        () = stopped => {}
    }
}

async fn exchange(
    client: impl AsyncRead + AsyncWrite,
    backend: impl AsyncRead + AsyncWrite,
    ending: impl Future<Output = ()>,
) {
    let (mut from_client, mut to_client) = tokio::io::split(client);
    let (mut from_backend, mut to_backend) = tokio::io::split(backend);
    let mut frames = Frames::default();

    let input = async {
        // The output goes on after the input has ended or was refused.
        let _ = tokio::io::copy(&mut from_client, &mut to_backend).await;
        let _ = to_backend.shutdown().await;
        let _ = tokio::io::copy(&mut from_client, &mut tokio::io::sink()).await;
        std::future::pending::<()>().await;
    };
    tokio::select! {
        biased;
        () = ending => {}
        _ = frames.copy(&mut from_backend, &mut to_client) => {}
        () = input => {}
    }
    drop((from_backend, to_backend));

    // This fails only if the client has left.
    let _ = to_client.write_all(&frames.into_rest()).await;
}

/// The backend's output. Only whole frames are passed on, so that a status can follow at any time.
#[derive(Default)]
struct Frames {
    received: BytesMut,
    /// What is left of the frame that is being written.
    unsent: BytesMut,
    has_status: bool,
}

impl Frames {
    /// Copies until the output ends. It loses nothing if it is cancelled.
    async fn copy(
        &mut self,
        from: &mut (impl AsyncRead + Unpin),
        to: &mut (impl AsyncWrite + Unpin),
    ) -> io::Result<()> {
        loop {
            while let Some(frame) = self.next_frame() {
                self.unsent = frame;
                to.write_all_buf(&mut self.unsent).await?;
            }

            self.received.reserve(BUFFER_BYTES);
            if from.read_buf(&mut self.received).await? == 0 {
                return Ok(());
            }
        }
    }

    fn next_frame(&mut self) -> Option<BytesMut> {
        let [stream @ .., _flags, high, middle, low] = *self.received.first_chunk::<HEADER_BYTES>()?;
        let length = u32::from_be_bytes([0, high, middle, low]) as usize;
        if self.received.len() < HEADER_BYTES + length {
            return None;
        }

        self.has_status |= u32::from_be_bytes(stream) == STATUS_STREAM && length > 0;
        Some(self.received.split_to(HEADER_BYTES + length))
    }

    /// The last bytes for the client.
    fn into_rest(mut self) -> BytesMut {
        if !self.has_status {
            self.unsent.put_u32(STATUS_STREAM);
            self.unsent.put_u32(INTERRUPTED.len() as u32);
            self.unsent.put_slice(INTERRUPTED.as_bytes());
        }
        self.unsent
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{DuplexStream, duplex};

    use super::*;

    fn frame(stream: u32, data: &str) -> Vec<u8> {
        [&stream.to_be_bytes()[..], &(data.len() as u32).to_be_bytes()[..], data.as_bytes()].concat()
    }

    /// The client's and the backend's end of a session.
    fn session(ending: CancellationToken) -> (DuplexStream, DuplexStream) {
        let (client, near) = duplex(64);
        let (backend, far) = duplex(1024);
        tokio::spawn(async move { run(near, far, ending.cancelled(), &CancellationToken::new()).await });
        (client, backend)
    }

    #[tokio::test]
    async fn output_that_ends_without_a_status_gets_one() {
        let status = frame(1, r#"{"status":"Success"}"#);
        let failure = frame(1, INTERRUPTED);
        for (last, want) in [(&status[..], &status), (&status[..10], &failure), (&status[..0], &failure)] {
            let (mut client, mut backend) = session(CancellationToken::new());
            backend.write_all(&frame(3, "output")).await.unwrap();
            backend.write_all(last).await.unwrap();
            drop(backend);

            let mut received = Vec::new();
            client.read_to_end(&mut received).await.unwrap();
            assert_eq!(received, [frame(3, "output"), want.clone()].concat());
        }
    }

    #[tokio::test]
    async fn a_revoked_session_is_disconnected_at_once_and_fails_after_its_current_frame() {
        let revoked = CancellationToken::new();
        let (mut client, mut backend) = session(revoked.clone());
        let output = frame(3, &"x".repeat(4 * BUFFER_BYTES));
        backend.write_all(&output).await.unwrap();
        let mut received = vec![client.read_u8().await.unwrap()];

        revoked.cancel();
        client.write_all(b"input").await.unwrap();
        assert_eq!(backend.read(&mut [0]).await.unwrap(), 0);

        client.read_to_end(&mut received).await.unwrap();
        assert!(received == [output, frame(1, INTERRUPTED)].concat());
    }
}
