//! The body of a response, in either version of HTTP.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use h2::RecvStream;
use hyper::body::{Body, Frame, Incoming};

use super::connection::Slot;
use crate::Error;

/// The body of a response to a [`crate::Multiplexer`]. Dropping it before its end cancels the request.
pub struct ResponseBody(Source);

enum Source {
    Http1(Incoming),
    /// The stream is dropped first, so it is reset before another request gets its slot.
    Http2 {
        stream: RecvStream,
        _slot: Slot,
    },
    Ended,
}

impl ResponseBody {
    pub(super) fn http1(body: Incoming) -> ResponseBody {
        ResponseBody(Source::Http1(body))
    }

    pub(super) fn http2(stream: RecvStream, slot: Slot) -> ResponseBody {
        ResponseBody(Source::Http2 { stream, _slot: slot })
    }
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Error>>> {
        let stream = match &mut self.0 {
            Source::Http1(body) => return Pin::new(body).poll_frame(cx).map_err(Error::Http),
            Source::Http2 { stream, .. } => stream,
            Source::Ended => return Poll::Ready(None),
        };

        let data = ready!(stream.poll_data(cx));
        match &data {
            // If this fails, the next read has the reason.
            Some(Ok(data)) => drop(stream.flow_control().release_capacity(data.len())),
            Some(Err(_)) | None => self.0 = Source::Ended,
        }
        Poll::Ready(data.map(|data| data.map(Frame::data).map_err(Error::of_http2)))
    }
}
