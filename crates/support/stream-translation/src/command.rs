//! Exec and attach: translates between the channels of `v5.channel.k8s.io` and SPDY streams.
//!
//! The runtime and the kubelet end a session that is idle for too long. So the client of a quiet session is pinged, and
//! each of its pings and pongs becomes a ping of the runtime: only a client that has vanished reaches those limits.

use std::time::Duration;

use bytes::Bytes;
use futures::{SinkExt, StreamExt};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::{Instant, timeout};
use tokio_tungstenite::tungstenite::Message;

use crate::spdy::{self, Event};
use crate::websocket::{Socket, Violation};

/// Answers to pings that wait while the runtime takes no input; further ones are dropped.
const REPLIES_MAX: usize = 16;
/// After this long without output, the client is pinged. Browsers and Python's client send no pings of their own.
const QUIET: Duration = Duration::from_secs(5);
/// The least time between two pings of the runtime, however many the client sends.
const RUNTIME_PING_GAP: Duration = Duration::from_secs(1);

/// Which streams a session has.
#[derive(Clone, Copy, Debug, Default)]
pub struct Streams {
    pub stdin: bool,
    pub stdout: bool,
    pub stderr: bool,
    pub tty: bool,
}

mod channel {
    pub const STDIN: u8 = 0;
    pub const STDOUT: u8 = 1;
    pub const STDERR: u8 = 2;
    pub const ERROR: u8 = 3;
    pub const RESIZE: u8 = 4;
    /// Signals that the channel named in its payload is closed.
    pub const CLOSE: u8 = 255;
}

/// Why a session has ended without the command's exit status.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    #[error(
        "the connection to the container runtime ended without an exit status; the output may be incomplete"
    )]
    Interrupted,
    #[error("failed to open the streams of the container runtime: {0}")]
    Open(#[from] std::io::Error),
    #[error(transparent)]
    Client(#[from] Violation),
}

impl Failure {
    /// The message that stands in for the exit status, because clients take a missing one for success.
    pub fn status(&self) -> Message {
        let status = serde_json::json!({"metadata": {}, "status": "Failure", "message": self.to_string()});
        Message::binary([&[channel::ERROR], status.to_string().as_bytes()].concat())
    }

    pub fn into_violation(self) -> Option<Violation> {
        match self {
            Failure::Client(violation) => Some(violation),
            Failure::Interrupted | Failure::Open(_) => None,
        }
    }
}

/// Translates until the command or the client ends.
pub async fn translate<C, R>(socket: &mut Socket<C>, backend: R, streams: Streams) -> Result<(), Failure>
where
    C: AsyncRead + AsyncWrite + Unpin,
    R: AsyncRead + AsyncWrite,
{
    let (mut reader, mut writer) = spdy::client(backend)?;
    let mut channels: Vec<(u8, u32)> = Vec::new();
    let wanted = [
        (true, channel::ERROR, "error"),
        (streams.stdin, channel::STDIN, "stdin"),
        (streams.stdout, channel::STDOUT, "stdout"),
        (streams.stderr && !streams.tty, channel::STDERR, "stderr"),
        (streams.tty, channel::RESIZE, "resize"),
    ];
    for (_, number, kind) in wanted.into_iter().filter(|(is, ..)| *is) {
        channels.push((number, writer.open(&[("streamType", kind)]).await?));
    }

    let stream_of = |number: u8| channels.iter().find(|(n, _)| *n == number).map(|(_, s)| *s);
    let channel_of = |stream: u32| channels.iter().find(|(_, s)| *s == stream).map(|(n, _)| *n);
    // The streams that the peer has not closed yet.
    let mut open: Vec<u8> = channels
        .iter()
        .map(|(n, _)| *n)
        .filter(|n| matches!(*n, channel::STDOUT | channel::STDERR | channel::ERROR))
        .collect();

    // An empty message signals that the connection is established.
    let first = [channel::STDOUT, channel::STDERR].into_iter().find(|n| open.contains(n));
    let greeting = Message::binary(vec![first.unwrap_or(channel::ERROR)]);
    let (mut to_client, mut from_client) = socket.split();
    let (replies, mut unsent) = tokio::sync::mpsc::channel::<Bytes>(REPLIES_MAX);

    // Neither direction waits for the other: a command may take no input until its output is read.
    let outward = async {
        let mut client_gone = to_client.send(greeting).await.is_err();
        let mut has_status = false;
        while !open.is_empty() {
            let Ok(event) = timeout(QUIET, reader.next()).await else {
                client_gone |= to_client.send(Message::Ping(Bytes::new())).await.is_err();
                continue;
            };
            let event = event.unwrap_or_else(|error| {
                tracing::debug!(%error, "failed to read a stream of the runtime");
                Event::Closed
            });
            match event {
                Event::Data { stream, data, fin } => {
                    let Some(number) = channel_of(stream) else { continue };
                    has_status |= number == channel::ERROR && (fin || !data.is_empty());
                    if !data.is_empty() && !client_gone {
                        let mut message = Vec::with_capacity(data.len() + 1);
                        message.push(number);
                        message.extend_from_slice(&data);
                        client_gone = to_client.send(Message::binary(message)).await.is_err();
                    }
                    if fin {
                        open.retain(|n| *n != number);
                    }
                }
                Event::Reset { stream } => open.retain(|n| Some(*n) != channel_of(stream)),
                Event::Reply(bytes) => {
                    let _ = replies.try_send(bytes);
                }
                Event::Closed => break,
            }
        }

        if has_status { Ok(()) } else { Err(Failure::Interrupted) }
    };

    // A failed write ends nothing: the rest of the output and the exit status are still to be read.
    let inward = async {
        let mut next_ping = Instant::now();
        loop {
            let message = tokio::select! {
                Some(reply) = unsent.recv() => {
                    let _ = writer.raw(&reply).await;
                    continue;
                }
                message = from_client.next() => message,
            };
            // Without a message, the client has disconnected; the runtime terminates the command.
            let Some(message) = message.transpose()? else { return Ok(()) };
            if message.is_ping() || message.is_pong() {
                if Instant::now() >= next_ping {
                    let _ = writer.ping().await;
                    next_ping = Instant::now() + RUNTIME_PING_GAP;
                }
                continue;
            }

            // Clients send text or binary frames, depending on their language.
            let data = message.into_data();
            let Some((number, payload)) = data.split_first() else { continue };
            if *number == channel::CLOSE {
                if let Some(stream) = payload.first().and_then(|n| stream_of(*n)) {
                    let _ = writer.data(stream, &[], true).await;
                }
            } else if let Some(stream) = stream_of(*number) {
                // A message may be longer than a frame can say.
                for part in payload.chunks(32 << 10) {
                    let _ = writer.data(stream, part, false).await;
                }
            }
        }
    };

    tokio::select! {
        result = outward => result,
        result = inward => result,
    }
}

#[cfg(test)]
mod tests {
    use tokio_tungstenite::WebSocketStream;
    use tokio_tungstenite::tungstenite::protocol::Role;

    use super::*;
    use crate::Session;

    #[tokio::test(start_paused = true)]
    async fn text_messages_are_treated_as_binary() {
        let (near, far) = tokio::io::duplex(4096);
        let (runtime, container) = tokio::io::duplex(4096);
        let streams = Streams { stdin: true, stdout: true, ..Streams::default() };
        let work = tokio::spawn(Session::Command(streams).run(far, runtime));
        let mut client = WebSocketStream::from_raw_socket(near, Role::Client, None).await;
        let (mut reader, mut writer) = spdy::client(container).unwrap();
        let greeting = client.next().await.unwrap().unwrap();
        assert_eq!(greeting, Message::binary(vec![channel::STDOUT]));
        // Streams are opened in this order: error, stdin, stdout.
        let (error, stdin, stdout) = (1, 3, 5);
        for message in [Message::text("\0words\n"), Message::binary(b"\0words\n".to_vec())] {
            client.send(message).await.unwrap();
            let event = reader.next().await.unwrap();
            assert_eq!(event, Event::Data { stream: stdin, data: "words\n".into(), fin: false });
        }
        writer.data(stdout, b"words\n", true).await.unwrap();
        writer.data(error, b"", true).await.unwrap();
        assert_eq!(client.next().await.unwrap().unwrap(), Message::binary(b"\x01words\n".to_vec()));
        std::assert_matches!(client.next().await, Some(Ok(Message::Close(Some(_)))));
        drop((client, reader, writer));
        work.await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn output_and_the_exit_status_arrive_while_input_is_not_taken() {
        for hangs_up in [false, true] {
            let (near, far) = tokio::io::duplex(1 << 20);
            let (runtime, container) = tokio::io::duplex(4096);
            let streams = Streams { stdin: true, stdout: true, ..Streams::default() };
            let work = tokio::spawn(Session::Command(streams).run(far, runtime));
            let mut client = WebSocketStream::from_raw_socket(near, Role::Client, None).await;
            let (mut reader, mut writer) = spdy::client(container).unwrap();
            let exchange = async move {
                client.next().await.unwrap().unwrap();
                client.send(Message::binary(vec![channel::STDIN; 256 << 10])).await.unwrap();
                // The command takes the first part only.
                reader.next().await.unwrap();
                writer.data(5, b"out", true).await.unwrap();
                writer.data(1, b"status", true).await.unwrap();
                let connection = (!hangs_up).then_some((reader, writer));
                assert_eq!(client.next().await.unwrap().unwrap(), Message::binary(b"\x01out".to_vec()));
                assert_eq!(client.next().await.unwrap().unwrap(), Message::binary(b"\x03status".to_vec()));
                drop((client, connection));
                work.await.unwrap();
            };
            tokio::time::timeout(std::time::Duration::from_secs(60), exchange).await.unwrap();
        }
    }

    #[tokio::test(start_paused = true)]
    async fn output_that_ends_without_an_exit_status_is_a_failure() {
        let (near, far) = tokio::io::duplex(4096);
        let (runtime, container) = tokio::io::duplex(4096);
        let work =
            tokio::spawn(Session::Command(Streams { stdout: true, ..Streams::default() }).run(far, runtime));
        let mut client = WebSocketStream::from_raw_socket(near, Role::Client, None).await;
        client.next().await.unwrap().unwrap();

        drop(container);

        assert_eq!(client.next().await.unwrap().unwrap(), Failure::Interrupted.status());
        client
            .send(Message::Ping(Bytes::new()))
            .await
            .expect("the connection stays until the client closes it");
        drop(client);
        work.await.unwrap();
    }
}
