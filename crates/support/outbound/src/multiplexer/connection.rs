//! One HTTP/2 connection, and a request on it.
//!
//! It uses `h2` without hyper, which can neither send a ping on demand nor tell when a stream has ended.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use h2::client::{Builder, SendRequest};
use h2::{Ping, Reason};
use http::header::CONTENT_LENGTH;
use http::request::Parts;
use http::{Method, Request, Response, Version};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::Instant;

use super::ResponseBody;
use super::activity::{Activity, Observed};
use crate::Error;

/// The most streams on one connection, if the server allows as many.
const STREAMS_MAX: u32 = 1000;
/// The most that is buffered for a response whose reader pauses. It allows 10 MB/s at a round trip of 50 ms.
pub(super) const STREAM_WINDOW: u32 = 512 << 10;
/// Has room for all streams, so that those whose readers pause never hold up the others. It reserves no memory.
const CONNECTION_WINDOW: u32 = (STREAMS_MAX + 1) * STREAM_WINDOW;

/// A connection. When it is dropped, it closes after its last stream.
pub(super) struct Connection {
    sender: SendRequest<Bytes>,
    activity: Arc<Activity>,
}

/// Why a request has no response.
pub(super) enum Failure {
    /// The request was not sent, or the server declares that it has not acted on it.
    Unprocessed,
    /// The server may have acted on the request.
    ConnectionLost,
    /// The server has ended this request alone, and may have acted on it.
    Reset,
}

impl Connection {
    /// Starts HTTP/2 on a stream, and waits up to `limit` for the server's settings.
    pub async fn open(
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        limit: Duration,
    ) -> Result<Connection, Error> {
        let activity = Arc::new(Activity::new());
        let handshake = async {
            let (sender, mut frames) = Builder::new()
                .enable_push(false)
                .initial_window_size(STREAM_WINDOW)
                .initial_connection_window_size(CONNECTION_WINDOW)
                // A pod's watches are cancelled together, and events that are on their way must break no connection.
                .max_concurrent_reset_streams(STREAMS_MAX as usize)
                .max_local_error_reset_streams(None)
                .handshake(Observed { stream, activity: activity.clone() })
                .await?;

            // The settings precede the answer to a ping. Without them, a request might queue behind watches.
            let mut pings = frames.ping_pong().ok_or(Reason::INTERNAL_ERROR)?;
            tokio::select! {
                biased;
                outcome = &mut frames => Err(outcome.err().unwrap_or(Reason::REFUSED_STREAM.into())),
                pong = pings.ping(Ping::opaque()) => pong.map(drop),
            }?;
            Ok((sender, frames, pings))
        };
        let outcome = tokio::time::timeout(limit, handshake).await.map_err(|_| Error::HandshakeTimeout)?;
        let (sender, mut frames, pings) = outcome.map_err(Error::of_http2)?;

        let supervised = activity.clone();
        erased::spawn(async move {
            tokio::select! {
                biased;
                outcome = &mut frames => if let Err(error) = outcome {
                    tracing::debug!(%error, "an outbound connection failed");
                },
                () = supervised.supervise(pings) => {}
            }
            supervised.retire();
        });
        Ok(Connection { sender, activity })
    }

    pub fn is_retired(&self) -> bool {
        self.activity.is_retired()
    }

    pub fn is_stalled(&self, now: Instant) -> bool {
        self.activity.is_stalled(now)
    }

    pub fn note_new_connection(&self) {
        self.activity.note_new_connection();
    }

    /// Reserves a stream, unless the connection is full.
    pub fn reserve(&self) -> Option<Slot> {
        // With a limit of zero, one request waits for the server to raise it. Further dials would be no better.
        let limit = self.sender.current_max_send_streams().clamp(1, STREAMS_MAX as usize);
        self.activity.begin_stream(limit).then(|| Slot {
            sender: self.sender.clone(),
            activity: self.activity.clone(),
            unanswered_since: None,
        })
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.activity.retire();
    }
}

/// One of a connection's streams, from before the request until the end of the response.
pub(super) struct Slot {
    sender: SendRequest<Bytes>,
    activity: Arc<Activity>,
    /// When the request was sent, while it has neither a response nor an error.
    unanswered_since: Option<Instant>,
}

impl Slot {
    pub async fn send(
        mut self,
        head: &Parts,
        body: Bytes,
    ) -> Result<Response<ResponseBody>, (Failure, h2::Error)> {
        let mut request = Request::from_parts(head.clone(), ());
        *request.version_mut() = Version::HTTP_2;
        if !body.is_empty() || matches!(head.method, Method::POST | Method::PUT | Method::PATCH) {
            request.headers_mut().insert(CONTENT_LENGTH, body.len().into());
        }

        let sent = Instant::now();
        let (response, mut upload) = self.sender.send_request(request, body.is_empty()).map_err(|error| {
            // The connection has closed, has got a GOAWAY, or has used up its stream numbers.
            self.activity.retire();
            (Failure::Unprocessed, error)
        })?;
        if !body.is_empty() {
            // If this fails, the response has the reason.
            let _ = upload.send_data(body, true);
        }

        self.unanswered_since = Some(sent);
        let outcome = response.await;
        self.unanswered_since = None;

        match outcome {
            Ok(response) => Ok(response.map(|stream| ResponseBody::http2(stream, self))),
            Err(error) => Err((self.classify(&error), error)),
        }
    }

    fn classify(&self, error: &h2::Error) -> Failure {
        if error.is_reset() {
            let is_refused = error.is_remote() && error.reason() == Some(Reason::REFUSED_STREAM);
            return if is_refused { Failure::Unprocessed } else { Failure::Reset };
        }

        // The server's GOAWAY fails only the streams after the last one that it may have processed.
        self.activity.retire();
        if error.is_go_away() && error.is_remote() { Failure::Unprocessed } else { Failure::ConnectionLost }
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.activity.end_stream(self.unanswered_since);
    }
}
