//! Counts a response in its connection's [`Account`] until the client has read it.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http::Response;
use http_body::{Frame, SizeHint};

use super::body::{Body, BoxError};
use crate::backlog::{Account, Claim, LARGE_BYTES};

/// A response extension with the bytes that a streamed body holds from its start, and frees as it is sent.
#[derive(Clone, Copy)]
pub struct Retained(pub usize);

/// Makes each piece of the body count in `account`, until the HTTP library has written and dropped that piece.
pub(super) fn counted(response: Response<Body>, account: &Arc<Account>) -> Response<Body> {
    let retained = response.extensions().get::<Retained>().map_or(0, |retained| retained.0);
    response.map(|body| match body {
        Body::Empty => Body::Empty,
        Body::Pieces(pieces) => {
            Body::Pieces(pieces.into_iter().map(|piece| claimed(piece, account)).collect())
        }
        body => {
            let claim = account.claim(retained);
            Body::wrap(CountedBody { body, account: account.clone(), retained, _claim: claim })
        }
    })
}

fn claimed(bytes: Bytes, account: &Arc<Account>) -> Bytes {
    let claim = match bytes.len() {
        ..LARGE_BYTES => account.claim(bytes.len()),
        length => account.claim_shared(bytes.as_ptr().addr(), length),
    };
    Bytes::from_owner(ClaimedPiece { _claim: claim, bytes })
}

struct ClaimedPiece {
    _claim: Claim,
    bytes: Bytes,
}

impl AsRef<[u8]> for ClaimedPiece {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

struct CountedBody {
    body: Body,
    account: Arc<Account>,
    /// What is left of the body's [`Retained`] bytes.
    retained: usize,
    /// The claim for `retained`.
    _claim: Claim,
}

impl CountedBody {
    fn count(&mut self, piece: Bytes) -> Bytes {
        if self.retained > 0 {
            self.retained = self.retained.saturating_sub(piece.len());
            self._claim = self.account.claim(self.retained);
        }
        claimed(piece, &self.account)
    }
}

impl http_body::Body for CountedBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        match ready!(Pin::new(&mut self.body).poll_frame(cx)) {
            Some(Ok(frame)) => Poll::Ready(Some(Ok(frame.map_data(|piece| self.count(piece))))),
            end => Poll::Ready(end),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
