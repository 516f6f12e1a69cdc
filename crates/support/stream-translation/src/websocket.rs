//! The server's end of a WebSocket, with limits on the memory that a client can make it hold.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures::{Sink, SinkExt, Stream, StreamExt};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::error::ProtocolError;
use tokio_tungstenite::tungstenite::protocol::frame::coding::CloseCode;
use tokio_tungstenite::tungstenite::protocol::{CloseFrame, Role, WebSocketConfig};
use tokio_tungstenite::tungstenite::{Error, Message};
use transport::relay::{CLIENT_DRAIN_TIMEOUT, drain_and_close};

/// The longest frame or message of a client, as in upstream. Python's client sends a whole file in one.
const MESSAGE_BYTES_MAX: usize = 32 << 20;
/// How many pongs, of up to 127 bytes each, may wait to be written. With fewer, a client that pauses its output would
/// soon have its input paused too.
const PONGS_MAX: usize = 1024;

/// What a client did wrong to end its session.
#[derive(Debug, thiserror::Error)]
pub enum Violation {
    #[error("a WebSocket message is longer than the limit of {} MiB", MESSAGE_BYTES_MAX >> 20)]
    TooLong,
    #[error("a WebSocket text message is not UTF-8")]
    NotUtf8,
    #[error("the WebSocket protocol was violated: {0}")]
    Protocol(ProtocolError),
}

impl Violation {
    /// `None` if the error only says that the client has left.
    fn of(error: &Error) -> Option<Violation> {
        match error {
            Error::Capacity(_) => Some(Violation::TooLong),
            Error::Utf8(_) => Some(Violation::NotUtf8),
            Error::Protocol(ProtocolError::ResetWithoutClosingHandshake) => None,
            Error::Protocol(error) => Some(Violation::Protocol(error.clone())),
            _ => None,
        }
    }

    fn close_frame(&self) -> CloseFrame {
        let code = match self {
            Violation::TooLong => CloseCode::Size,
            Violation::NotUtf8 => CloseCode::Invalid,
            Violation::Protocol(_) => CloseCode::Protocol,
        };
        // A control frame holds 125 bytes, of which the code takes two.
        let reason: String = self.to_string().chars().filter(char::is_ascii).take(123).collect();
        CloseFrame { code, reason: reason.into() }
    }
}

/// A stream of the client's messages, which ends when the client leaves, and a sink for the server's.
///
/// Reading answers pings. If the client does not take the answers, reading pauses until it does. So a caller that
/// awaits each `send` holds one message and 1024 pongs at most.
pub struct Socket<S> {
    inner: WebSocketStream<S>,
    /// The pings that were read since reading last waited for all pongs to be written.
    pings: usize,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Socket<S> {
    /// Takes over a connection after its handshake.
    pub async fn new(connection: S) -> Socket<S> {
        let limit = Some(MESSAGE_BYTES_MAX);
        let config = WebSocketConfig::default().max_frame_size(limit).max_message_size(limit);
        Socket {
            inner: WebSocketStream::from_raw_socket(connection, Role::Server, Some(config)).await,
            pings: 0,
        }
    }

    /// Sends the `last` message and a Close frame that names the violation, if any. Then waits for the client to leave.
    pub async fn finish(mut self, last: Option<Message>, violation: Option<&Violation>) {
        let normal = CloseFrame { code: CloseCode::Normal, reason: "".into() };
        let close = Message::Close(Some(violation.map_or(normal, Violation::close_frame)));

        let farewell = async {
            // These fail if the client has closed first. The flush then sends the library's reply.
            for message in last.into_iter().chain([close]) {
                let _ = self.inner.feed(message).await;
            }
            self.inner.flush().await
        };
        if tokio::time::timeout(CLIENT_DRAIN_TIMEOUT, farewell).await.is_ok() {
            drain_and_close(self.inner.get_mut(), CLIENT_DRAIN_TIMEOUT).await;
        }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> Stream for Socket<S> {
    type Item = Result<Message, Violation>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.pings >= PONGS_MAX {
            if ready!(self.inner.poll_flush_unpin(cx)).is_err() {
                return Poll::Ready(None);
            }
            self.pings = 0;
        }

        Poll::Ready(match ready!(self.inner.poll_next_unpin(cx)) {
            None | Some(Ok(Message::Close(_))) => None,
            Some(Err(error)) => Violation::of(&error).map(Err),
            Some(Ok(message)) => {
                self.pings += usize::from(message.is_ping());
                Some(Ok(message))
            }
        })
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> Sink<Message> for Socket<S> {
    type Error = Error;

    fn poll_ready(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<(), Error>> {
        self.inner.poll_ready_unpin(cx)
    }

    fn start_send(mut self: Pin<&mut Self>, message: Message) -> Result<(), Error> {
        self.inner.start_send_unpin(message)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<(), Error>> {
        self.inner.poll_flush_unpin(cx)
    }

    fn poll_close(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<(), Error>> {
        self.inner.poll_close_unpin(cx)
    }
}
