//! Receives a request's body before its handler runs, so that no handler waits for a client while it holds seats.

use std::sync::Arc;

use apimachinery::status::Status;
use bytes::BytesMut;
use futures::{StreamExt as _, stream};
use http_body_util::BodyExt as _;

use super::body::Body;
use super::call::BODY_BYTES_MAX;
use crate::backlog::{Account, Claim};

/// An estimate of the memory that a request takes besides its body.
const REQUEST_BYTES: usize = 16 << 10;

/// A request's body, of which a part may have arrived.
pub(super) struct Upload {
    received: BytesMut,
    rest: Body,
    account: Option<Arc<Account>>,
    _claim: Option<Claim>,
}

impl Upload {
    pub fn new(body: Body) -> Upload {
        Upload { received: BytesMut::new(), rest: body, account: None, _claim: None }
    }

    /// Counts the upload's memory in the account of its connection from now on.
    pub fn count_in(&mut self, account: Arc<Account>) {
        self.account = Some(account);
        self.renew_claim();
    }

    fn renew_claim(&mut self) {
        let bytes = REQUEST_BYTES + self.received.capacity();
        self._claim = self.account.as_ref().map(|account| account.claim(bytes));
    }

    /// Whether the body is longer than any that this server decodes. An extension server may still take it.
    fn is_oversized(&self) -> bool {
        self.received.len() > BODY_BYTES_MAX
    }

    /// Waits until the body is complete or oversized. Nothing is lost if this is cancelled and called again.
    pub async fn receive(&mut self) -> Result<(), Status> {
        while !self.is_oversized() {
            let Some(frame) = self.rest.frame().await else { break };
            if let Ok(data) = frame.map_err(Body::unreadable)?.into_data() {
                self.received.extend_from_slice(&data);
                self.renew_claim();
            }
        }
        Ok(())
    }

    /// The whole body, once [`Upload::receive`] has returned.
    pub fn into_body(self) -> Body {
        if self.is_oversized() {
            Body::stream(stream::iter([Ok(self.received.freeze())]).chain(self.rest.into_data_stream()))
        } else {
            Body::full(self.received.freeze())
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[tokio::test]
    async fn an_oversized_body_is_handed_on_whole_without_being_kept_whole() {
        let piece = Bytes::from(vec![7; BODY_BYTES_MAX]);
        let mut upload = Upload::new(Body::Pieces(vec![piece; 3].into()));

        upload.receive().await.unwrap();

        assert_eq!(upload.received.len(), 2 * BODY_BYTES_MAX);
        assert_eq!(Body::collect(upload.into_body(), usize::MAX).await.unwrap().len(), 3 * BODY_BYTES_MAX);
    }
}
