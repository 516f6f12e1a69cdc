//! A request's body on its way to an endpoint, which fails if the client stalls.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;
use tokio::time::Sleep;

use crate::limits::STALLED_MAX;

pub struct Upload {
    body: Incoming,
    /// Streams of gRPC are silent for as long as they like.
    may_stall: bool,
    waiting: Option<Pin<Box<Sleep>>>,
}

impl Upload {
    pub fn new(body: Incoming, may_stall: bool) -> Upload {
        Upload { body, may_stall, waiting: None }
    }
}

impl Body for Upload {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let frame = Pin::new(&mut self.body).poll_frame(context);
        if frame.is_ready() || self.may_stall {
            self.waiting = None;
            return frame.map_err(io::Error::other);
        }
        let waiting = self.waiting.get_or_insert_with(|| Box::pin(tokio::time::sleep(STALLED_MAX)));
        ready!(waiting.as_mut().poll(context));
        Poll::Ready(Some(Err(io::ErrorKind::TimedOut.into())))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
