//! A request's body on its way to an endpoint, which fails if the client stalls or sends too much.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;
use parking_lot::Mutex;
use tokio::time::{Instant, Sleep};

use crate::confined::limits::STALLED_MAX;
use crate::confined::spool::Replay;

/// How often a timeout looks whether it has begun.
const LOOK_AGAIN: Duration = Duration::from_secs(1);

#[derive(Clone, Copy)]
enum Stage {
    AwaitsClient,
    /// The endpoint has yet to take what was read at that time.
    AwaitsEndpoint(Instant),
    Sent(Instant),
    TooLarge,
}

/// How far a request has got.
pub struct Progress(Mutex<Stage>);

impl Progress {
    /// That of a request without a body.
    pub fn sent() -> Arc<Progress> {
        Arc::new(Progress(Mutex::new(Stage::Sent(Instant::now()))))
    }

    pub fn is_too_large(&self) -> bool {
        matches!(*self.0.lock(), Stage::TooLarge)
    }

    /// Waits until the endpoint has taken nothing for `send`, or has had the whole request for `read`.
    pub async fn overdue(&self, send: Option<Duration>, read: Option<Duration>) {
        loop {
            let deadline = match *self.0.lock() {
                Stage::AwaitsEndpoint(since) => send.map(|limit| since + limit),
                Stage::Sent(since) => read.map(|limit| since + limit),
                Stage::AwaitsClient | Stage::TooLarge => None,
            };
            let left = deadline.map_or(LOOK_AGAIN, |at| at.saturating_duration_since(Instant::now()));
            if left.is_zero() {
                return;
            }
            tokio::time::sleep(left.min(LOOK_AGAIN)).await;
        }
    }
}

pub struct Upload {
    /// The rest of a body that was buffered.
    ahead: Option<Box<Replay>>,
    /// `None` once the body is buffered.
    body: Option<Incoming>,
    /// Streams of gRPC are silent for as long as they like.
    may_stall: bool,
    waiting: Option<Pin<Box<Sleep>>>,
    /// With the bytes that may still come.
    watched: Option<(Arc<Progress>, u64)>,
}

impl Upload {
    pub fn new(body: Incoming, may_stall: bool) -> Upload {
        Upload { ahead: None, body: Some(body), may_stall, waiting: None, watched: None }
    }

    pub fn watch(&mut self, bytes_max: Option<u64>) -> Arc<Progress> {
        let progress = Arc::new(Progress(Mutex::new(Stage::AwaitsEndpoint(Instant::now()))));
        self.watched = Some((progress.clone(), bytes_max.unwrap_or(u64::MAX)));
        progress
    }

    /// Makes the body begin again, after all of it was read.
    pub fn put_back(&mut self, read: Replay) {
        if let Some((_, left)) = &mut self.watched {
            *left = left.saturating_add(read.remaining());
        }
        self.ahead = (read.remaining() > 0).then(|| Box::new(read));
        self.body = None;
    }

    fn poll_source(&mut self, context: &mut Context<'_>) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        if let Some(ahead) = &mut self.ahead {
            let piece = ready!(ahead.poll_piece(context));
            self.ahead.take_if(|ahead| ahead.remaining() == 0);
            return Poll::Ready(Some(piece.map(Frame::data)));
        }

        match &mut self.body {
            Some(body) => Pin::new(body).poll_frame(context).map_err(io::Error::other),
            None => Poll::Ready(None),
        }
    }
}

impl Body for Upload {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let frame = self.poll_source(context);
        let is_last = self.is_end_stream();
        if let Some((progress, left)) = &mut self.watched {
            *progress.0.lock() = match &frame {
                Poll::Pending => Stage::AwaitsClient,
                Poll::Ready(Some(Ok(frame))) => {
                    match left.checked_sub(frame.data_ref().map_or(0, |data| data.len() as u64)) {
                        None => Stage::TooLarge,
                        Some(_) if is_last || frame.is_trailers() => Stage::Sent(Instant::now()),
                        Some(rest) => {
                            *left = rest;
                            Stage::AwaitsEndpoint(Instant::now())
                        }
                    }
                }
                Poll::Ready(_) => Stage::Sent(Instant::now()),
            };
            if progress.is_too_large() {
                return Poll::Ready(Some(Err(io::ErrorKind::FileTooLarge.into())));
            }
        }
        if frame.is_ready() || self.may_stall {
            self.waiting = None;
            return frame;
        }
        let waiting = self.waiting.get_or_insert_with(|| Box::pin(tokio::time::sleep(STALLED_MAX)));
        ready!(waiting.as_mut().poll(context));
        Poll::Ready(Some(Err(io::ErrorKind::TimedOut.into())))
    }

    fn is_end_stream(&self) -> bool {
        self.ahead.is_none() && self.body.as_ref().is_none_or(Incoming::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        let ahead = self.ahead.as_ref().map_or(0, |ahead| ahead.remaining());
        let rest = self.body.as_ref().map_or(Some(0), |body| body.size_hint().exact());
        rest.map_or_else(SizeHint::default, |rest| SizeHint::with_exact(ahead + rest))
    }
}
